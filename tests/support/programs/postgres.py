"""Starts a PostgreSQL server for tests. It ends with the process that started it.

`serve` runs the server of `nsync.testbed.programs.postgresql` in a new directory. The directory is
removed at the end, also if this process is killed.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Optional

from sqlalchemy import create_engine
from sqlalchemy.pool import NullPool

from nsync.testbed.programs import postgresql
from nsync.testbed.programs.postgresql import NoServer, ServerPlan

SCHEMA = "dev"
"""The schema of Rucio's tables, as in Rucio's own CI."""

MEMORY, MEMORY_BYTES_MIN = "/dev/shm", 6 << 30
"""Each test copies a thousand files for each database. That is several times faster in memory."""

NOT_DURABLE = {"fsync": "off", "full_page_writes": "off", "max_wal_size": "4GB", "checkpoint_timeout": "1h"}
"""Settings that make the server faster. Data then survive the death of any process, but not of the
machine. This is enough for most tests.

PostgreSQL begins no checkpoint by itself. It would write it slowly, and let each DROP DATABASE wait
for its end, some seconds.
"""


class Server:
    """Represents a running server. `database` makes a new database, and `crash` plays a power
    cut."""

    def __init__(self, plan: ServerPlan, keeper: subprocess.Popen[str]) -> None:
        self.plan = plan
        self.keeper = keeper
        self._names = count(1)

    def url(self, database: str = "postgres") -> str:
        return postgresql.url(Path(self.plan.directory), database)

    @contextmanager
    def database(self, template: str = "template1") -> Iterator[str]:
        """Yields the URL of a new database, which is a copy of `template`. It is dropped at the
        end, even if somebody is still connected."""
        name = f"test_{next(self._names)}"
        # From release 15 on, PostgreSQL by default copies through its WAL, which is slower here.
        release = int(Path(self.plan.data, "PG_VERSION").read_text())
        self.execute(f"CREATE DATABASE {name} TEMPLATE {template}{' STRATEGY FILE_COPY' if release >= 15 else ''}")
        try:
            yield self.url(name)
        finally:
            self.execute(f"DROP DATABASE {name} WITH (FORCE)")

    def execute(self, sql: str) -> None:
        """Runs one statement that cannot be part of a transaction, such as CREATE DATABASE."""
        engine = create_engine(self.url(), poolclass=NullPool, isolation_level="AUTOCOMMIT")
        with engine.connect() as connection:
            connection.exec_driver_sql(sql)

    def crash(self) -> None:
        """Ends the server without a checkpoint, as a power cut would, and starts it again. All
        connections are lost."""
        assert self.keeper.stdin is not None
        self.keeper.stdin.write("crash\n")
        self.keeper.stdin.flush()
        _await_ready(self.keeper)


@contextmanager
def serve(durable: bool = False, settings: Optional[Mapping[str, str]] = None) -> Iterator[Server]:
    """Runs a new server until the end of the block. With `durable`, committed data also survive a
    crash of the machine. Raises NoServer."""
    # Two nodes, their commands and the test can need over 40 connections on a busy machine.
    wanted = {"max_connections": "100", **({} if durable else NOT_DURABLE), **(settings or {})}
    plan = postgresql.make_plan(make_directory(in_memory=not durable), wanted, is_temporary=True)
    with running(plan) as server:
        yield server


@contextmanager
def running(plan: ServerPlan, prefix: Sequence[str] = ()) -> Iterator[Server]:
    """Runs the server of a plan until the end of the block. `prefix` is a command that prepares
    something, and then executes its arguments."""
    keeper = subprocess.Popen(
        [*prefix, sys.executable, "-m", "nsync.testbed.programs.postgresql", json.dumps(plan._asdict())],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,  # Ctrl-C must end only the tests; the keeper ends when they do
    )
    with keeper:  # the end of the block closes the pipe, and waits for the keeper
        _await_ready(keeper)
        yield Server(plan, keeper)


def _await_ready(keeper: subprocess.Popen[str]) -> None:
    assert keeper.stdout is not None
    said = keeper.stdout.readline()
    if said != "ready\n":
        raise NoServer(f"{said}{keeper.stdout.read()}")


def make_directory(in_memory: bool = False) -> Path:
    """Makes a new directory in a place that the user of the server can reach. Raises NoServer."""
    user = postgresql.find_user()
    bases = [tempfile.gettempdir(), "/tmp", "/var/tmp"]
    if in_memory and Path(MEMORY).is_dir() and shutil.disk_usage(MEMORY).free >= MEMORY_BYTES_MIN:
        bases.insert(0, MEMORY)
    for base in bases:
        if user.can("/bin/sh", "-c", 'cd "$0"', base):
            return Path(tempfile.mkdtemp(prefix="nsync-pg-", dir=base))
    raise NoServer(f"PostgreSQL's user can use neither {tempfile.gettempdir()} nor /tmp nor /var/tmp; set TMPDIR")
