"""Makes each change with nsync, with logical replication and as bare rows, and takes their CPU.

| database      | server | is written by                    |
|---------------|--------|----------------------------------|
| atlas, cms    | main   | a user, and the nodes            |
| three floors  | main   | a user; they have no triggers    |
| source        | other  | a user; it has a publication     |
| target        | main   | logical replication              |

Only one of them works at a time, so the CPU of a whole server belongs to it. Autovacuum is off, and
VACUUM ANALYZE runs between the changes. After each change all databases must have equal rows.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from tests.support.programs.postgres import serve

from benchmarks.clocks import process_cpu_s, server_cpu_s
from benchmarks.life import rows
from benchmarks.life.logical import Publication, copy_database
from benchmarks.life.nodes import SHARED, Federation, Node, Work, exchange
from benchmarks.life.rows import TABLES, Connection
from benchmarks.life.workloads import Change

SETTINGS = {
    "max_connections": "80",
    "max_wal_size": "4GB",
    "checkpoint_timeout": "1h",
    "shared_buffers": "256MB",
    "autovacuum": "off",
}
FLOORS = 3
"""Says how often the bare rows are written. That is short, so its time varies most."""


class Cost(NamedTuple):
    """Holds the CPU seconds of one workload."""

    units: int
    nsync: Work
    floors_s: Sequence[float]
    logical_s: float
    writer_s: float = 0.0
    """Is spent while the user writes, with the triggers; 0 if no user writes."""
    checks_s: float = 0.0
    """Is spent afterwards to compare public collections and to count their copies."""

    @property
    def floor_s(self) -> float:
        return statistics.median(self.floors_s)


class Disk(NamedTuple):
    """Holds the bytes of tables with their indexes and dead rows."""

    nsync: int
    rucio: int


def write(user: Connection, transactions: Sequence[str]) -> None:
    for sql in transactions:
        user.execute(sql)


def _backend_s(user: Connection) -> float:
    return process_cpu_s(user.info.backend_pid)


class Lab:
    """Holds the servers, databases and nodes until `stack` ends. Users can write `files` files."""

    def __init__(self, stack: ExitStack, files: int, warm_up: Change) -> None:
        self._stack = stack
        self.main = stack.enter_context(serve(durable=True, settings=SETTINGS))
        self._other = stack.enter_context(serve(durable=True, settings={**SETTINGS, "wal_level": "logical"}))
        self.federation = Federation(stack, self.main, "present")
        self.atlas, self.cms = self.federation.atlas, self.federation.cms
        self.nodes = [self.atlas, self.cms]
        copy_database(self.main.plan.directory, self.atlas.database, self.main, "bare")
        self._source = stack.enter_context(rows.connect(copy_database(self.main.plan.directory, "bare", self._other)))
        self._target, self._floors = self._bare("target"), [self._bare(f"floor{n}") for n in range(FLOORS)]
        for user in (self.atlas.user, self.cms.user, self._source, *self._floors):
            rows.stage(user, files)
        self._publication = Publication(self._source)
        self._publication.subscribe(self._target, "target")
        self.atlas.call("grant_replicas", self.cms.name, SHARED)
        self.measure(warm_up)
        self.cms.call("follow_grants")
        exchange(self.cms, self.atlas)
        self.check()

    def _bare(self, name: str) -> Connection:
        self.main.execute(f"CREATE DATABASE {name} TEMPLATE bare")
        return self._stack.enter_context(rows.connect(self.main.url(name)))

    # ---- a change

    def measure(self, change: Change) -> Cost:
        """Lets the nodes wake up after all transactions of `change`."""
        sender, receiver = (self.cms, self.atlas) if change.at_mirror else (self.atlas, self.cms)

        def with_nsync() -> tuple[float, Work]:
            return self.write_s(sender.user, change.at_mirror or change.transactions), exchange(sender, receiver)

        return self.beside_rivals(change, with_nsync)

    def beside_rivals(self, change: Change, with_nsync: Callable[[], tuple[float, Work]]) -> Cost:
        """Makes `change` in all databases. `with_nsync` returns what the user and the nodes spent.
        The bare rows are written before and after it, since the speed of a machine drifts."""
        first, *others = self._floors
        floors_s = [self._main_s(partial(write, first, change.transactions))]
        self._publication.wait(self._target)
        logical_s = self._logical_s(self._target, lambda: self._replicate(change))
        self._checkpoint()
        writer_s, work = with_nsync()
        floors_s += [self._main_s(partial(write, user, change.transactions)) for user in others]
        self.require_equal([self._source, self._target, *others], self.nodes)
        return Cost(change.units, work, floors_s, logical_s, writer_s)

    def write_s(self, user: Connection, transactions: Sequence[str]) -> float:
        """Runs each statement as a transaction at the main server. Returns its CPU seconds."""
        before = server_cpu_s(self.main.plan.directory)
        write(user, transactions)
        return server_cpu_s(self.main.plan.directory) - before

    def _replicate(self, change: Change) -> None:
        write(self._source, change.transactions)
        self._publication.wait(self._target)

    def _checkpoint(self) -> None:
        """Lets nobody pay for pages that others wrote. A new connection would blur the clock when
        it ends."""
        for user in (self._target, self._source):
            user.execute("CHECKPOINT")

    def _main_s(self, work: Callable[[], object]) -> float:
        self._checkpoint()
        before = server_cpu_s(self.main.plan.directory)
        work()
        return server_cpu_s(self.main.plan.directory) - before

    def _logical_s(self, target: Connection, work: Callable[[], object]) -> float:
        """Returns the CPU seconds of both servers, without the backends that write and wait."""

        def clock() -> float:
            servers_s = sum(server_cpu_s(server.plan.directory) for server in (self.main, self._other))
            return servers_s - _backend_s(self._source) - _backend_s(target)

        self._checkpoint()
        before = clock()
        work()
        return clock() - before

    def require_equal(self, users: Sequence[Connection], nodes: Sequence[Node]) -> None:
        """Fails unless these databases have the rows of the first floor, and nothing is parked."""
        for node in nodes:
            assert not node.user.execute("SELECT * FROM nsync_parked LIMIT 3").fetchall(), f"{node.name} has parked"
        wanted = rows.digest(self._floors[0])
        for user in (*users, *(node.user for node in nodes)):
            assert (found := rows.digest(user)) == wanted, f"{user.info.dbname} has {found}, and not {wanted}"

    # ---- between changes

    def vacuum(self) -> None:
        """Does what autovacuum would have done by the next change."""
        for node in self.nodes:
            node.user.execute("VACUUM ANALYZE")
        for user in (self._source, self._target, *self._floors):
            user.execute(f"VACUUM ANALYZE {', '.join(TABLES)}")

    def check(self) -> float:
        """Lets both nodes compare and count, with the inventories of atlas. Returns their CPU."""
        return self.atlas.check() + exchange(self.atlas, self.cms).cpu_s + self.cms.check()

    def disk(self) -> Disk:
        """Returns the size of nsync's tables at cms, and that of Rucio's TABLES."""
        sql = "SELECT sum(pg_total_relation_size(oid)) FROM pg_class WHERE relname ~ %s AND relkind = 'r' AND relpersistence <> 't'"
        patterns = ("^nsync_", f"^({'|'.join(TABLES)})$")
        return Disk(*(int(self.cms.user.execute(sql, [pattern]).fetchall()[0][0]) for pattern in patterns))

    # ---- a new member

    def new_member(self) -> Node:
        self.nodes.append(self.federation.join("belle2"))
        return self.nodes[-1]

    def catch_up(self, node: Node) -> Cost:
        """Lets `node` get the whole history from cms. The rivals copy only the present rows."""
        copies = [self._bare(f"copy{n}") for n in range(FLOORS)]
        late, present = self._bare("late"), {table: _exported(self._floors[0], table) for table in TABLES}
        floors_s = [self._main_s(partial(_load, copies[0], present))]
        logical_s = self._logical_s(late, lambda: self._publication.subscribe(late, "late", with_old_rows=True))
        self._checkpoint()
        _, cpu_s, statements = node.work(self.cms)
        floors_s += [self._main_s(partial(_load, user, present)) for user in copies[1:]]
        self.require_equal([late, *copies], [node])
        files = late.execute("SELECT count(*) FROM dids WHERE did_type = 'F'").fetchall()[0][0]
        return Cost(files, Work(0.0, cpu_s, statements), floors_s, logical_s)


def _exported(user: Connection, table: str) -> bytes:
    with user.cursor().copy(f"COPY {table} TO STDOUT (FORMAT BINARY)") as copy:
        return b"".join(map(bytes, copy))


def _load(user: Connection, tables: dict[str, bytes]) -> None:
    with user.transaction():
        for table, data in tables.items():
            with user.cursor().copy(f"COPY {table} FROM STDIN (FORMAT BINARY)") as copy:
                copy.write(data)
