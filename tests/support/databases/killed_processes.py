"""Kills processes in the middle of a transaction of the bridge, and compares what they leave.

A `KillableInstance` is an instance on SQLite or PostgreSQL. `run_and_kill` starts a process that
opens its database and does a job. The process is killed by SIGKILL at a chosen place: at a
failpoint, at one of the statements that it sends to the database, or before a COMMIT. It is forked
from a process that has imported everything already, so it starts fast.

`everything` returns what a database holds, without the values that differ between two runs of the
same job.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import re
import shutil
import signal
import traceback
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from decimal import Decimal
from pathlib import Path
from typing import Any, Callable, NamedTuple, Optional

import pytest
from sqlalchemy import Engine, event, inspect, make_url, text
from sqlalchemy.orm import sessionmaker

from nsync.common.failpoints import watched
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.rucio_bridge.outgoing import new_files
from nsync.signing import verify
from nsync.store.sql import named_values, running_transactions
from tests.support.databases import instances, rucio_postgres
from tests.support.databases.instances import EXPRESSION, Instance, filled
from tests.support.fixed_keys import CHARTER, KEYS, charter_document
from tests.support.programs.postgres import Server
from tests.support.waiting import wait_until

NOW_MS = 1_700_000_000_000
JOB_S_MAX = 120.0
PROCESS_END_S_MAX = 20.0

Dump = dict[str, list[tuple[Any, ...]]]


class KillableInstance(Instance):
    """Opens the instance `name` on the Rucio database at `url`, as a new process would. Its clock
    stands still."""

    def __init__(self, url: str, name: str) -> None:
        self.url, self.name = url, name
        parsed = make_url(url)
        if parsed.get_backend_name() == "sqlite":
            self.path = Path(str(parsed.database))
            self.engine = instances.engine_of(self.path)
        else:
            self.engine = rucio_postgres.engine_of(url)
        self.sessions = sessionmaker(bind=self.engine)
        self.now_ms = NOW_MS
        self.bridge = self._bridge()

    def _bridge(self) -> Bridge:
        me = CHARTER.by_name(self.name)
        assert me is not None
        return Bridge(self.engine, CHARTER, me, KEYS[self.name].sign, verify, EXPRESSION)

    def join(self, shared: Sequence[str]) -> None:
        """Stores the documents of the federation and shares scopes, as a node does at its first
        start."""
        with self.engine.begin() as connection:
            # This value is random otherwise, and then no two databases are equal.
            named_values.write(connection, "index", bytes(16))
        self.bridge.adopt(charter_document(), self.now_ms)
        self.bridge.share(shared)

    def work(self) -> int:
        """Does all work of the bridge without moving the clock. Returns how many changesets took
        effect."""
        done = 0
        while not (worked := self.bridge.work(self.now_ms)).idle:
            done += len(worked.applied)
        return done

    def log(self) -> list[bytes]:
        """Returns its own log, as peers get it."""
        return [segment.frame for segment in self.bridge.peer_log.segments_after({self.bridge.me.author: []}, 1 << 30)]

    def quiet(self) -> None:
        """Waits until no other connection is busy. A PostgreSQL server may still run the last
        statement of a process that is dead."""
        if self.engine.dialect.name != "postgresql":
            return
        busy = (
            "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() AND state <>"
            " 'idle'"
        )
        with self.engine.connect() as connection:

            def is_quiet() -> bool:
                connection.rollback()  # a transaction sees the activity of one moment
                return connection.execute(text(busy)).first() is None

            wait_until(is_quiet, "no other connection is busy", pause_s=0.005)


def ignore_other_transactions(patch: pytest.MonkeyPatch) -> None:
    """Lets audits begin without waiting for the transactions that run.

    Nobody else writes these databases. But autovacuum has transactions too, and a twin that waits
    for one would not pass through the same states as the survivor.
    """
    patch.setattr(running_transactions, "sees_all_before", lambda connection, number: True)


class DatabaseCopier:
    """Makes instances on new databases, which are SQLite files or on one PostgreSQL server."""

    def __init__(self, template: str, directory: Path, server: Optional[Server] = None) -> None:
        """`template` is the URL of a Rucio database with nsync's tables and triggers."""
        self._template, self._directory, self._server = template, directory, server
        self._stack = ExitStack()
        self._count = 0

    def instance(self, name: str, source: Optional[KillableInstance] = None) -> KillableInstance:
        """Makes a new instance, or a copy of `source`. Nobody may have the copied database open."""
        url = self._template if source is None else source.url
        if source is not None:
            source.engine.dispose()
        self._count += 1
        if self._server is None:
            path = self._directory / f"{self._count}-{name}.db"
            shutil.copyfile(str(make_url(url).database), path)
            copied = f"sqlite+nsync:///{path}"
        else:
            copied = self._stack.enter_context(self._server.database(template=str(make_url(url).database)))
        made = KillableInstance(copied, name)
        made.now_ms = NOW_MS if source is None else source.now_ms
        self._stack.callback(made.engine.dispose)
        return made

    def close(self) -> None:
        self._stack.close()


# ---- places


class Place(NamedTuple):
    """Names the place at which a process is killed: a failpoint, a statement, or a COMMIT. The
    process is killed just before it, when it comes there for the `times`-th time."""

    kind: str
    name: str = ""
    times: int = 1

    def __str__(self) -> str:
        return f"{self.name or self.kind}:{self.times}"


def failpoint(name: str, times: int = 1) -> Place:
    return Place("failpoint", name, times)


def statement(times: int) -> Place:
    return Place("statement", times=times)


def commit(times: int = 1) -> Place:
    return Place("commit", times=times)


@contextmanager
def at(engine: Engine, place: Place, reached: Callable[[], object]) -> Iterator[None]:
    """Calls `reached` when this process comes to `place` within the block."""
    left = [place.times]

    def passed(*_: Any) -> None:
        left[0] -= 1
        if left[0] == 0:
            reached()

    if place.kind == "failpoint":
        with watched(lambda name: passed() if name == place.name else None):
            yield
    else:
        with _listening(engine, {"statement": "before_cursor_execute", "commit": "commit"}[place.kind], passed):
            yield


@contextmanager
def _listening(engine: Engine, name: str, listener: Callable[..., None]) -> Iterator[None]:
    event.listen(engine, name, listener)
    try:
        yield
    finally:
        event.remove(engine, name, listener)


# ---- processes

Job = Callable[..., Any]
"""A function at the top level of a module. Its arguments are a KillableInstance and what else it
needs."""

_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(["pytest", "tests.conftest", "tests.support.databases.killed_processes"])


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def run(instance: KillableInstance, job: Job, *arguments: Any) -> Any:
    """Does the job in a new process, on the database of `instance`, and returns its result. Nobody
    else may have this database open."""
    code, (result, failure) = _process(instance, None, job, arguments)
    assert code == 0, failure
    return result


def run_and_kill(instance: KillableInstance, place: Place, job: Job, *arguments: Any) -> None:
    """Does the job in a new process, and checks that it is killed at `place`."""
    code, (_, failure) = _process(instance, place, job, arguments)
    assert code == -signal.SIGKILL, f"the process should have been killed at {place}, but ended with {code}: {failure}"
    instance.quiet()


@contextmanager
def started(instance: KillableInstance, job: Job, *arguments: Any) -> Iterator[Any]:
    """Starts a process that does an endless job, and kills it at the end of the block."""
    ours, process = _spawn(instance, None, job, arguments, is_alone=False)
    try:
        yield process
        assert not ours.poll(0), f"the process has ended by itself: {ours.recv()}"
    finally:
        process.kill()
        process.join()
        process.close()
        ours.close()
    instance.quiet()


def _spawn(
    instance: KillableInstance, place: Optional[Place], job: Job, arguments: tuple[Any, ...], is_alone: bool = True
) -> tuple[Any, Any]:
    instance.engine.dispose()
    ours, theirs = _CONTEXT.Pipe(duplex=False)
    process = _CONTEXT.Process(
        target=_run_job,
        args=(
            theirs,
            new_files.FILES_MIN,
            is_alone,
            instance.url,
            instance.name,
            instance.now_ms,
            place,
            job,
            arguments,
        ),
    )
    process.start()
    theirs.close()
    return ours, process


def _process(
    instance: KillableInstance, place: Optional[Place], job: Job, arguments: tuple[Any, ...]
) -> tuple[Optional[int], tuple[Any, str]]:
    ours, process = _spawn(instance, place, job, arguments)
    try:
        said = ours.recv() if ours.poll(JOB_S_MAX) else (None, "it takes too long")
    except EOFError:  # the process is dead
        said = (None, "it said nothing")
    ours.close()
    process.join(PROCESS_END_S_MAX)
    if process.exitcode is None:
        process.kill()
        process.join()
    code = process.exitcode
    process.close()
    return code, said


def _run_job(
    tell: Any,
    sheet_files_min: int,
    is_alone: bool,
    url: str,
    name: str,
    now_ms: int,
    place: Optional[Place],
    job: Job,
    arguments: tuple[Any, ...],
) -> None:
    new_files.FILES_MIN = sheet_files_min
    if is_alone:
        ignore_other_transactions(pytest.MonkeyPatch())
    instance = KillableInstance(url, name)
    instance.now_ms = now_ms
    try:
        with nullcontext() if place is None else at(instance.engine, place, die):
            result = job(instance, *arguments)
    except BaseException:
        tell.send((None, traceback.format_exc()))
        raise
    instance.engine.dispose()
    tell.send((result, ""))


class Observed(NamedTuple):
    """Holds what a process did that was not killed."""

    states: list[Dump]
    """What `everything` returned before the job, and after each transaction in which the bridge
    wrote."""
    passed: Counter[str]
    """How often the process came to each failpoint."""
    statements: int


def observed(instance: KillableInstance, job: Job, *arguments: Any) -> Observed:
    """Does `job`, and notes what the database holds after each transaction. This function can be a
    job itself."""
    found = Observed([everything(instance)], Counter(), 0)
    counting, statements = [True], [0]

    def look() -> None:
        counting[0] = False
        found.states.append(everything(instance))
        counting[0] = True

    def count(*_: Any) -> None:
        statements[0] += counting[0]

    with watched(lambda name: found.passed.update([name])), _listening(instance.engine, "before_cursor_execute", count):
        begins = (
            (instance.bridge.database, "writing_rucio"),
            (instance.bridge.database, "writing"),
            (instance.bridge.peer_log, "_writing"),
        )
        for which, name in begins:
            setattr(which, name, _followed_by(getattr(which, name), look))
        try:
            job(instance, *arguments)
        finally:
            for which, name in begins:
                delattr(which, name)
    return found._replace(statements=statements[0])


def _followed_by(transaction: Callable[..., Any], then: Callable[[], None]) -> Callable[..., Any]:
    """Returns a function that does the same as `transaction`, and then calls `then`."""

    @contextmanager
    def followed(*arguments: Any, **options: Any) -> Iterator[Any]:
        with transaction(*arguments, **options) as session:
            yield session
        then()

    return followed


# ---- what a database holds

_SURROGATES = {"id", "arrival"}
_MEASURED = {"nsync_peer", "nsync_node"}
_GUID = re.compile(r"[0-9a-f]{32}|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def everything(instance: KillableInstance) -> Dump:
    """Returns all rows of all tables that are not empty. It leaves out times and generated ids.
    RSEs appear by name, because other tables refer to their ids."""
    found: Dump = {}
    tables = _tables(instance.engine)
    with_rows = filled(instance.engine, tables)
    with instance.engine.connect() as connection:
        rses = {_plain(row[0]): f"RSE {row[1]}" for row in connection.execute(text("SELECT id, rse FROM rses"))}
        for table, columns in tables.items():
            if table in with_rows:
                rows = connection.execute(text(f"SELECT {', '.join(columns)} FROM {table}"))
                plain = (tuple(rses.get(value, value) for value in map(_plain, row)) for row in rows)
                found[table] = sorted(plain, key=repr)
    if "nsync_kept" in found:  # these have ids and a time
        found["nsync_kept"] = [row for row in found["nsync_kept"] if row[0] not in ("readable RSEs", "twins since")]
    return found


_COLUMNS: dict[str, dict[str, list[str]]] = {}


def _tables(engine: Engine) -> dict[str, list[str]]:
    known = _COLUMNS.get(engine.dialect.name)
    if known is None:
        known = {}
        for (_, table), columns in sorted(inspect(engine).get_multi_columns().items(), key=lambda item: item[0][1]):
            if table not in _MEASURED and not table.startswith("nsync_words_"):  # SQLite's own
                names = [column["name"] for column in columns]
                known[table] = [
                    f'"{name}"' for name in names if name not in _SURROGATES and not name.endswith("_at")
                ] or ["1"]
        _COLUMNS[engine.dialect.name] = known
    return known


def _plain(value: Any) -> Any:
    """Returns a value in one form, whichever driver it comes from."""
    if isinstance(value, dict):
        return json.dumps(value, sort_keys=True)
    if isinstance(value, memoryview):
        return bytes(value)
    if isinstance(value, Decimal):
        return int(value) if value == value.to_integral_value() else float(value)
    if hasattr(value, "hex") and not isinstance(value, (bytes, float)):
        return str(value.hex)  # a UUID
    return value


def difference(one: Dump, other: Dump) -> dict[str, Any]:
    """Returns the rows in which two databases differ, for the text of a failure."""
    found = {}
    for table in sorted(set(one) | set(other)):
        left, right = one.get(table, []), other.get(table, [])
        if left != right:
            found[table] = (
                [row for row in left if row not in right],
                [row for row in right if row not in left],
                len(left),
                len(right),
            )
    return found
