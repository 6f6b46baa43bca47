"""Runs the workloads of `life` through the library, on SQLite and PostgreSQL, in turn with nodes.

Where the nodes make one changeset, the program calls `publish` once. Neither side compares or
counts afterwards. After each workload, every namespace must show what the nodes' Rucio has.

The CPU is that of both members and the server, with the making of the statements, and without
triggers. Single changesets are the median of nine; all else runs once.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple, Optional, Union

from tests.support.programs.postgres import Server, serve

import nsync
from benchmarks.clocks import server_cpu_s
from benchmarks.life import rows, statements
from benchmarks.life.lab import SETTINGS, write
from benchmarks.life.nodes import FIRST, SECOND, SHARED, UNSHARED, Federation, exchange
from benchmarks.life.workloads import SINGLE, WORKLOADS, Change, Writer
from benchmarks.results import Goal, Row, number, say
from nsync.library import duties

NAMES = tuple(f"library_life_{name}" for name in WORKLOADS)
GOALS = dict.fromkeys(NAMES, Goal(most=2))
NODES, DATABASES = "nodes", ("sqlite", "postgresql")
FILES_MIN, CHANGESETS = 500, 9
KEYS = {name: nsync.SigningKey.generate() for name in ("atlas", "cms", "belle2")}


class Shown(NamedTuple):
    """Holds how many DIDs a member has, and what it has of one file."""

    dids: int
    public: int
    replicas: int
    parents: int
    datatype: Optional[str]


class Nodes:
    """Holds two nodes, each with its Rucio."""

    def __init__(self, stack: ExitStack, server: Server, files: int) -> None:
        self._federation = Federation(stack, server, "nodes")
        self._atlas, self._cms = self._federation.atlas, self._federation.cms
        for node in (self._atlas, self._cms):
            rows.stage(node.user, files)
        self._atlas.call("grant_replicas", self._cms.name, SHARED)

    def change_s(self, transactions: Sequence[str], at_mirror: bool) -> float:
        """Makes one changeset, and returns the CPU seconds of both members."""
        sender, receiver = (self._cms, self._atlas) if at_mirror else (self._atlas, self._cms)
        self._cms.call("follow_grants")
        write(sender.user, transactions)
        return exchange(sender, receiver).cpu_s

    def new_member_s(self) -> float:
        """Returns the CPU seconds in which a third member catches up."""
        _, cpu_s, _ = self._federation.join("belle2").work(self._cms)
        return cpu_s

    def shown(self, name: str) -> Shown:
        sql = """SELECT (SELECT count(*) FROM dids), (SELECT count(*) FROM dids_opendata),
            (SELECT count(*) FROM replicas WHERE name = %(name)s),
            (SELECT count(*) FROM contents WHERE child_name = %(name)s),
            (SELECT datatype FROM dids WHERE name = %(name)s)"""
        return Shown(*self._cms.user.execute(sql, {"name": name}).fetchall()[0])


class Programs:
    """Holds two namespaces in this process. `new_url` makes the database of one."""

    def __init__(self, stack: ExitStack, server: Server, new_url: Callable[[str], str]) -> None:
        self._stack, self._server, self._new_url = stack, server, new_url
        self._atlas, self._cms = self._open("atlas"), self._open("cms")
        self._atlas.publish(nsync.rse(rse, f"https://atlas.invalid/{rse}/") for rse in (FIRST, SECOND))
        self._atlas.publish(nsync.grant("cms", SHARED, "replica"))
        self._cms.publish(nsync.rse(FIRST, "https://cms.invalid/"))
        self._atlas.pull(self._cms)

    def _open(self, name: str) -> nsync.Namespace:
        opened = nsync.Namespace.open(self._new_url(name), nsync.trial_charter(KEYS), KEYS[name])
        return self._stack.enter_context(opened)

    def _clock_s(self) -> float:
        return server_cpu_s(self._server.plan.directory) + time.process_time()

    def change_s(self, said: Sequence[nsync.Said], at_mirror: bool) -> float:
        """Publishes and pulls one changeset, and returns the CPU seconds."""
        sender, receiver = (self._cms, self._atlas) if at_mirror else (self._atlas, self._cms)
        before = self._clock_s()
        sender.publish(said)
        receiver.pull(sender)
        if at_mirror:  # as the gossip of the home does
            duties.answer_grantees(receiver._database)
            sender.pull(receiver)
        return self._clock_s() - before

    def new_member_s(self) -> float:
        """Returns the CPU seconds in which a third member catches up."""
        belle2 = self._open("belle2")
        before = self._clock_s()
        belle2.pull(self._cms)
        spent_s = self._clock_s() - before
        assert belle2.progress().applied == self._cms.progress().applied
        return spent_s

    def shown(self, name: str) -> Shown:
        cms = self._cms
        (did,) = (did for did in (f"{SHARED}:{name}", f"{UNSHARED}:{name}") if did in cms)
        listed = (cms.dids(), cms.dids(opendata="PUBLIC"), cms.replicas(did), cms.parents(did))
        return Shown(*(len(list(found)) for found in listed), cms[did].metadata.get("datatype"))


Pair = Union[Nodes, Programs]


class Cost(NamedTuple):
    """Holds the CPU seconds of one workload, at the nodes and on each database of the library."""

    units: int
    cpu_s: Mapping[str, float]

    def ratio(self, database: str) -> float:
        return self.cpu_s[database] / self.cpu_s[NODES]


def measure(directory: Path, entries: int) -> Iterator[Row]:
    files = max(FILES_MIN, entries // 500)
    tenth, whole = _life(directory, files // 10), _life(directory, files)
    for name, workload in WORKLOADS.items():
        ratios = {database: whole[name].ratio(database) for database in DATABASES}
        ratios |= {f"{database}_tenth": tenth[name].ratio(database) for database in DATABASES}
        each = ", ".join(f"{case} {number(ratio)}" for case, ratio in ratios.items())
        what = f"times the CPU of the nodes through the library, at worst: {workload.title}; {each}"
        units = whole[name].units
        figures = {**ratios, "units": units, "rival": whole[name].cpu_s[NODES] / units * 1e6}
        yield Row(f"library_life_{name}", max(ratios.values()), what, figures)


def _life(directory: Path, files: int) -> dict[str, Cost]:
    counting = Writer()
    names = [change.name for change in _changes(counting, files)]
    statements.stage(counting.used)
    writers = {NODES: Writer(), **{database: Writer(statements) for database in DATABASES}}
    changes = {kind: _changes(writer, files) for kind, writer in writers.items()}
    costs: dict[str, Cost] = {}
    with ExitStack() as stack:
        server = stack.enter_context(serve(durable=True, settings=SETTINGS))

        def new_database(name: str) -> str:
            server.execute(f"CREATE DATABASE {name}")
            return server.url(name)

        pairs: dict[str, Pair] = {
            NODES: Nodes(stack, server, counting.used),
            "sqlite": Programs(stack, server, lambda name: f"sqlite:///{tempfile.mkdtemp(dir=directory)}/{name}.db"),
            "postgresql": Programs(stack, server, new_database),
        }
        databases = ("nodes_atlas", "nodes_cms", "atlas", "cms")
        users = [stack.enter_context(rows.connect(server.url(database))) for database in databases]
        for name in names:
            for user in users:
                write(user, ["VACUUM ANALYZE", "CHECKPOINT"])
            turn = {kind: next(changes[kind]) for kind in pairs}
            cost = Cost(turn[NODES].units, {kind: _spent_s(pair, turn[kind]) for kind, pair in pairs.items()})
            say(f"{name}: " + ", ".join(f"{kind} {number(cpu_s)} s" for kind, cpu_s in cost.cpu_s.items()))
            costs.setdefault(name, cost)  # the second release only precedes the attachments
            shown = {kind: pair.shown(rows.file_name(writers[NODES].used - 1)) for kind, pair in pairs.items()}
            assert len(set(shown.values())) == 1, shown
    return costs


def _changes(writer: Writer, files: int) -> Iterator[Change]:
    yield writer.warm_up()
    before = writer.used
    yield from writer.bulk(files)
    yield Change("new_member", writer.used - before, ())
    yield from writer.attachments(files // 4)
    yield from writer.single(CHANGESETS)


def _spent_s(pair: Pair, change: Change) -> float:
    """Returns the CPU seconds of a workload. Of single changesets the median counts."""
    if change.name == "new_member":
        return pair.new_member_s()
    if change.name in SINGLE:
        return change.units * statistics.median(pair.change_s([one], at_mirror=False) for one in change.transactions)
    return pair.change_s(change.at_mirror or change.transactions, at_mirror=bool(change.at_mirror))
