"""Measures how a new member joins a federation with a long history of small changesets.

The newcomer is `nsync serve` on PostgreSQL. Relays put its database 1 ms and its peer 200 ms away.
The peer is a program on the library. The same content is also published in one changeset.

Of 20 changesets, one makes a public dataset; the others add a file or set a column, in turns. The
relays count the round trips. The CPU is that of the node and its database server, from the start of
the peer until the last record is PUBLIC.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple

import nsync
from benchmarks import clocks, live
from benchmarks.life import rows
from benchmarks.memory import resident_bytes_max
from benchmarks.results import Goal, Row, number, say
from benchmarks.web.relay import LOOPBACK, relay

NAMES = ("age_young_cpu_ms", "age_old_cpu_ms", "age_round_trips", "age_memory_mib")
GOALS = {"age_old_cpu_ms": Goal(most=10), "age_round_trips": Goal(most=10), "age_memory_mib": Goal(most=512)}

DATABASE_S, PEER_S = 0.001, 0.2
ENTRIES_PER_CHANGESET, YOUNG_SHARE = 500, 10
"""Give 20 000 changesets in a whole run, and 2000 for the young federation."""
PUBLIC_EACH = 20
"""Says that of so many changesets one makes a public dataset of one file. The others add a file to
an open dataset, or set a column of a file, in turns."""
RSE, OPEN = "DISK", "atlas:open"
JOIN_S_MAX = 7200


class Joined(NamedTuple):
    """Holds what a newcomer has spent, without its start."""

    wall_s: float
    cpu_s: float
    round_trips: int
    memory_mib: float


def measure(directory: Path, entries: int) -> Iterator[Row]:
    old = entries // ENTRIES_PER_CHANGESET
    with live.server_with_rucio() as (server, template):
        for name, count in (("young", old // YOUNG_SHARE), ("old", old)):
            history = list(map(_change, range(count)))
            say(f"joining after {count} changesets")
            singly = _join(server, template, directory / name, history)
            at_once = _join(server, template, directory / f"{name}-at-once", [history])
            what = (
                f"CPU ms for each of {count:,} small changesets that a new member applies: {number(singly.cpu_s)} CPU s"
                f" and {number(singly.wall_s)} s by the clock; {number(at_once.cpu_s)} and {number(at_once.wall_s)} s for"
                " the same content in one changeset"
            )
            figures = {"units": count, "wall_s": singly.wall_s, "at_once_wall_s": at_once.wall_s}
            yield Row(f"age_{name}_cpu_ms", singly.cpu_s / count * 1000, what, figures)
    yield Row("age_round_trips", singly.round_trips / old, "database round trips of a new member for each changeset")
    yield Row("age_memory_mib", singly.memory_mib, "MiB at most for its node")


def _change(index: int) -> list[Any]:
    file = f"atlas:file{index - index % 2}"
    if index % 2:
        return [nsync.set_metadata(file, "run_number", index)]
    new_file = [nsync.file(file, 1000 + index, f"{index:08x}"), nsync.replica(file, RSE)]
    if index % PUBLIC_EACH:
        return [*new_file, nsync.attach(OPEN, file)]
    dataset = f"atlas:dataset{index}"
    return [*new_file, nsync.dataset(dataset), nsync.attach(dataset, file), nsync.opendata(dataset, "PUBLIC")]


def _join(server: Any, template: str, directory: Path, changesets: Sequence[Any]) -> Joined:
    from tests.support.nodes import Federation, free_ports
    from tests.support.released import ReleaseSite

    class Site(ReleaseSite):
        schema = ""

    directory.mkdir()
    federation = Federation(Path(), directory, ("atlas", "cms"))
    with ExitStack() as opened:
        url = f"sqlite:///{directory}/atlas.db"
        atlas = opened.enter_context(nsync.Namespace.open(url, federation.charter, federation.keys["atlas"]))
        atlas.publish(nsync.rse(RSE, "https://storage.invalid/data"), nsync.dataset(OPEN))
        for statements in changesets:
            atlas.publish(statements)
        public = len(list(atlas.dids(opendata="PUBLIC")))

        cms = Site(federation, opened.enter_context(server.database(template)), "cms", None)
        opened.callback(cms.close)
        user = opened.enter_context(closing(rows.connect(cms.database)))
        database = opened.enter_context(relay(f"{server.plan.directory}/.s.PGSQL.5432", DATABASE_S))
        cms.database = f"postgresql+psycopg://postgres@{LOOPBACK}:{database.port}/{user.info.dbname}?sslmode=disable"
        atlas_port, cms_port = free_ports(2)
        cms.options["listen"] = f"{LOOPBACK}:{cms_port}"
        opened.enter_context(relay(cms_port, PEER_S, federation.ports["cms"]))
        node = cms.start()
        opened.callback(node.kill)
        node.wait_for_ping()
        _wait(user, "SELECT NOT EXISTS (SELECT 1 FROM nsync_audit)")

        def spent() -> tuple[float, float, int]:
            cpu_s = clocks.process_cpu_s(node.pid) + clocks.server_cpu_s(server.plan.directory)
            return time.monotonic(), cpu_s - clocks.process_cpu_s(user.info.backend_pid), database.round_trips()

        opened.enter_context(relay(atlas_port, PEER_S, federation.ports["atlas"]))
        before = spent()
        opened.enter_context(atlas.gossip(f"{LOOPBACK}:{atlas_port}"))
        _wait(user, f"SELECT count(*) = {public} FROM dids_opendata WHERE state = 'P'")
        wall_s, cpu_s, round_trips = (now - then for now, then in zip(spent(), before))
        files = len(list(atlas.dids(did_type="file")))
        assert user.execute("SELECT count(*) FROM replicas").fetchall() == [(files,)], "it has shown PUBLIC too early"
        return Joined(wall_s, cpu_s, int(round_trips), resident_bytes_max(node.pid) / (1 << 20))


def _wait(user: rows.Connection, condition: str) -> None:
    deadline_s = time.monotonic() + JOIN_S_MAX
    while user.execute(condition).fetchall() != [(True,)]:
        assert time.monotonic() < deadline_s, f"timed out: {condition}"
        time.sleep(0.1)
