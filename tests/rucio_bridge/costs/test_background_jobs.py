"""Tests that no job of a node makes a small change pay for the catalogue (R7.15). The jobs come
from the node's own list, so a new one gets the strictest bound."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, closing

import pytest

import nsync.instance.open
from nsync.core.namespace.keys import Did
from nsync.instance.config import Settings
from nsync.node import stuck_reaper
from nsync.node.node import Node
from nsync.node.pace import Pace
from nsync.preservation.mirrors import plan
from nsync.preservation.mirrors.tables import Mirror, MirrorChoice
from nsync.store.comparisons import INCOMPLETE
from nsync.wiring import EXTENSIONS
from tests.support.bridge.curating import settle_and_compare, verdict
from tests.support.bridge.taking_back import withdraw
from tests.support.databases import foreign_keys
from tests.support.databases.bulk_rows import load_datasets, load_files
from tests.support.databases.instances import EXPRESSION
from tests.support.databases.prepared import SHARED
from tests.support.databases.read_rows import STATISTICS, TableReads, drop_key_to_replicas, set_statistics
from tests.support.fixed_keys import CHARTER, KEYS

FILES = 4000
RECORDS = FILES // 20
ROWS_MAX = 150
"""How many rows of one table one step may read."""
FOR_EACH_RECORD = {
    "node.comparing.Comparing._step": 4,  # tells peers how many collections are complete
    "preservation.mirrors.job.Mirroring.step": 5,  # plans the whole mirror
    "node.observing.Observing.metrics_job": 15,  # runs all checks, at a fixed interval
    "node.public_route.PublicRoute._step": 4,  # only while no server is known to have loaded nsync
    "node.suspensions.job": 4,  # compares all states, at a fixed interval
}
"""The jobs that may also read so many rows for each public record. None may read its files."""


def node_of(instance, directory, monkeypatch):
    monkeypatch.setattr(nsync.instance.open, "get_engine", lambda: instance.engine)
    settings = Settings(
        me=instance.bridge.me,
        charter=CHARTER,
        key=KEYS[instance.name],
        key_file=directory / f"{instance.name}.key",
        host="127.0.0.1",
        port=0,
        source_address=None,
        shared_scopes=tuple(SHARED[instance.name]),
        scope_map={},
        rse_expression=EXPRESSION,
        polling=None,
        audit_interval_s=0,
        sleep_time_s=0.001,
        gossip_interval_s=5,
        metrics=("127.0.0.1", 0),
        tls=None,
        replica_interval_s=0,
    )
    return Node(settings, EXTENSIONS)


def fill(atlas, cms):
    """Gives atlas many records, a withdrawal and a busy reaper, and cms a mirror without room."""
    load_datasets(atlas, "atlas", "old", FILES)
    atlas.edit(
        "UPDATE dids SET is_open = FALSE WHERE did_type = 'D'",
        "INSERT INTO dids_opendata (scope, name, state, created_at, updated_at)"
        " SELECT scope, name, 'P', now(), now() FROM dids WHERE did_type = 'D'",
    )
    load_files(atlas, "atlas.private", FILES // 4)
    atlas.edit("UPDATE replicas SET state = 'B' WHERE scope = 'atlas.private'")
    foreign_keys.set_action(atlas.engine, foreign_keys.AS_42)
    atlas.publish_dataset("atlas", "withdrawn")
    settle_and_compare([atlas, cms])
    withdraw(atlas, Did("atlas", "withdrawn"))
    settle_and_compare([atlas, cms])
    with cms.bridge.database.writing_rucio() as tx:
        plan.store(tx, plan.plan(tx, Mirror("all", MirrorChoice(), "DISK", budget=1)))


async def read_too_much(atlas, cms, directory, monkeypatch):
    """Changes one replica for each kind of statistics, and lets each job of both nodes make a step.
    Describes the steps that read too many rows."""
    too_much, members = [], []
    with ExitStack() as stack:
        for instance in (atlas, cms):
            reads = stack.enter_context(closing(TableReads(instance)))
            node = node_of(instance, directory, monkeypatch)
            stack.enter_context(node._shutting_down())
            jobs = node._jobs()
            for job in jobs:  # the first step after a start may read everything
                await job.step()
            members.append((instance, jobs, reads))

        for number, statistics in enumerate(STATISTICS):
            atlas.edit(f"UPDATE replicas SET state = 'U' WHERE name = '{number}.old.f'")
            for instance, jobs, reads in members:
                set_statistics(instance, statistics)
                cms.fetch(atlas)
                reads.since_last()
                for job in jobs:
                    await job.step()
                    name = job.step.__module__.removeprefix("nsync.") + "." + job.step.__qualname__.split(".<")[0]
                    for table, rows in reads.since_last().items():
                        if rows > ROWS_MAX + RECORDS * FOR_EACH_RECORD.get(name, 0):
                            too_much.append(f"{name} at {instance.name}: {rows} of {table}; statistics: {statistics}")
                assert verdict(instance, Did("atlas", f"{number}.old")).state == INCOMPLETE, "the jobs have worked"
    return too_much


@pytest.mark.postgres
def test_no_job_reads_the_catalogue_after_a_small_change(prepared_postgresql, tmp_path, monkeypatch):
    monkeypatch.setattr(stuck_reaper, "REPLICAS_MAX", 20)
    for wait in ("wait_s", "busy_s"):  # so that one step does the work
        monkeypatch.setattr(Pace, wait, lambda *_: 0)
    with prepared_postgresql.only("atlas", "cms").copied(tmp_path) as (atlas, cms):
        fill(atlas, cms)
        for instance in (atlas, cms):
            drop_key_to_replicas(instance)
            # Else PostgreSQL would rightly read tables of this size from end to end.
            instance.edit(f"ALTER DATABASE {instance.engine.url.database} SET seq_page_cost = 20")
            instance.engine.dispose()
        too_much = asyncio.run(read_too_much(atlas, cms, tmp_path, monkeypatch))
    assert not too_much, "\n".join(too_much)
