"""Plays two faults that a database must survive: a full disk and a killed process.

After each of them, everything that was acknowledged must be there, and nothing else.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Callable, NamedTuple

from sqlalchemy import Engine, event

from nsync.store.sql.stand_alone import open_store

ROOT = Path(__file__).parents[3]
PROGRAM_S_MAX = 60.0


@contextmanager
def disk_full(engine: Engine) -> Iterator[None]:
    """Lets no file of `engine`'s database grow within the block. No connection may be in use when
    the block begins or ends.

    On SQLite, `max_page_count` keeps the database file at its size. On PostgreSQL, the operating
    system lets the server process write no file that is longer than a file of the write-ahead log
    (1 MiB here). So tables above this size are full, while the log goes on. The server takes this
    for a full disk, and rolls back. The role must be a superuser.

    On a disk that is really full, two things are different. The driver raises OperationalError, and
    not InternalError. And a full write-ahead log stops the whole server, which is not tested here.
    """
    limit, lift = _FULL[engine.dialect.name]
    events: list[tuple[str, Callable[..., None]]] = [
        ("checkout", lambda driver, record, proxy: limit(driver)),
        ("checkin", lambda driver, record: lift(driver) if driver is not None else None),
    ]
    for name, listener in events:
        event.listen(engine, name, listener)
    try:
        yield
    finally:
        for name, listener in events:
            event.remove(engine, name, listener)


def _pragma(value: int) -> Callable[[Any], None]:
    return lambda driver: driver.execute(f"PRAGMA max_page_count = {value}").close()


def _file_size(bytes_max: str) -> Callable[[Any], None]:
    """Returns a function that limits the size of files for the server process of a connection. COPY
    starts a shell, and the parent of this shell is that server process."""

    def set_limit(driver: Any) -> None:
        command = f"'prlimit --pid $PPID --fsize=' || {bytes_max} || ':'"
        driver.execute(f"DO $$ BEGIN EXECUTE format('COPY (SELECT WHERE false) TO PROGRAM %L', {command}); END $$")
        driver.commit()

    return set_limit


_FULL = {
    "sqlite": (_pragma(1), _pragma(1 << 30)),  # SQLite takes the present size if it is larger
    "postgresql": (_file_size("pg_size_bytes(current_setting('wal_segment_size'))"), _file_size("'unlimited'")),
}


class Crash(NamedTuple):
    """Holds what a killed program has left."""

    engine: Engine
    """The database, opened again."""
    said: list[str]
    """The lines that the program had printed. It prints a line, with flush=True, when something is
    acknowledged."""
    was_killed: bool
    """False if the program ended before it reached the failpoint."""


@contextmanager
def killed_at(place: str, times: int, program: str, url: str) -> Iterator[Crash]:
    """Runs the Python text `program` with `url` as its argument. Kills it when it reaches the
    failpoint `place` for the `times`-th time."""
    done = subprocess.run(
        [sys.executable, "-c", program, url],
        cwd=ROOT,
        env={**os.environ, "NSYNC_FAILPOINT": f"{place}:{times}"},
        capture_output=True,
        text=True,
        timeout=PROGRAM_S_MAX,
    )
    assert done.returncode in (0, -signal.SIGKILL), f"the program failed by itself:\n{done.stdout}{done.stderr}"
    engine = open_store(url)
    try:
        yield Crash(engine, done.stdout.splitlines(), done.returncode != 0)
    finally:
        engine.dispose()
