"""Tests nsync beside what a real PostgreSQL has: skewed statistics, old snapshots, and VACUUM."""

from __future__ import annotations

from contextlib import closing, nullcontext

import pytest

from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.capture import outbox_watch
from nsync.rucio_bridge.capture.outbox_watch import LOOK_S, WHOLE_PAUSE_S_MAX, WatchConnection
from nsync.rucio_bridge.status import withdrawal_parts
from nsync.store.sql import direct
from nsync.store.sql.queries import using_indexes
from nsync.store.sql.transactions import reading
from tests.support.databases.bulk_rows import load_files
from tests.support.databases.instances import settle
from tests.support.databases.read_rows import BLOCKS, counting

pytestmark = pytest.mark.postgres


@pytest.fixture
def members(prepared_postgresql, tmp_path):
    with prepared_postgresql.copied(tmp_path) as instances:
        yield instances[:2]


def test_a_release_leaves_no_temporary_table(members):
    members[0].publish_dataset("atlas", "d")
    settle(members)
    for member in members:
        assert member.query("SELECT 1 FROM pg_namespace WHERE starts_with(nspname, 'pg_temp')")
        assert member.query("SELECT relname FROM pg_class WHERE relpersistence = 't'") == []


@pytest.mark.parametrize("datasets", [1, 3])
def test_content_is_read_by_its_index_although_few_datasets_have_all_files(members, datasets):
    atlas, scope = members[0], "atlas.private"
    load_files(atlas, scope, 3000)
    for number in range(datasets):
        atlas.add_did(scope, f"d{number}")
    atlas.edit(
        "INSERT INTO contents (scope, name, child_scope, child_name, did_type, child_type, created_at, updated_at)"
        f" SELECT scope, 'd' || mod(row_number() OVER (), {datasets}), scope, name, 'D', 'F', now(), now()"
        " FROM dids WHERE did_type = 'F'",
        "ANALYZE contents",
    )
    for count in (20, 200):
        files = [Did(scope, f"bulk.{number}") for number in range(count)]
        for settings in (nullcontext, using_indexes):
            with (
                counting(atlas, ["contents"], BLOCKS) as blocks,
                atlas.bridge.database.reading() as tx,
                settings(tx.connection),
            ):
                assert not list(tx.rows.content_of(files))
                assert not tx.rows.links_in(files)
                assert not tx.rows.with_both_types(files)
                assert not withdrawal_parts.is_large(tx.session, files, 10)
                assert not withdrawal_parts.holding_more(tx.session, files, 10)
            assert 0 < max(blocks.values()) <= 4 * count, blocks.most_common(1)


class DatabaseClock:
    """Lets time pass by the blocks that PostgreSQL reads for each statement."""

    def __init__(self, block_s, monkeypatch):
        self.now_s = self.busy_s = 0.0
        send = direct.tuples

        def timed(connection, query):
            schemas = connection.get_execution_options()["schema_translate_map"]
            sql = query.compile(connection, schema_translate_map=schemas, render_schema_translate=True)
            (explained,) = connection.exec_driver_sql(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {sql}").scalar()
            took_s = block_s * (explained["Plan"]["Shared Hit Blocks"] + explained["Plan"]["Shared Read Blocks"])
            self.now_s += took_s
            self.busy_s += took_s
            return send(connection, query)

        monkeypatch.setattr(outbox_watch.direct, "tuples", timed)

    def idle(self, watch, rounds):
        for number in range(rounds):
            assert not (watch.has_changes() if number % 3 else watch.glance().has_captured)
            self.now_s += LOOK_S


CAPTURE = "INSERT INTO nsync_outbox (kind, a, b) SELECT 'D', 'atlas', 'd' FROM generate_series(1, {})"


@pytest.mark.parametrize("dead_rows", [1, 100_000])
def test_the_watch_is_cheap_and_prompt_beside_an_old_snapshot(members, monkeypatch, dead_rows):
    atlas = members[0]
    clock = DatabaseClock(0.0001, monkeypatch)
    with (
        reading(atlas.engine) as dump,
        atlas.engine.connect() as slow_user,
        closing(WatchConnection(atlas.engine, lambda: clock.now_s)) as watch,
    ):
        dump.exec_driver_sql("SELECT 1")
        slow_user.exec_driver_sql(CAPTURE.format(1))
        atlas.edit(CAPTURE.format(dead_rows))
        atlas.edit("DELETE FROM nsync_outbox")
        clock.idle(watch, 100)
        assert clock.busy_s < clock.now_s / 20

        atlas.edit(CAPTURE.format(1))
        assert watch.has_changes()
        assert watch.glance().has_captured
        atlas.edit("DELETE FROM nsync_outbox")
        clock.idle(watch, 2)

        slow_user.commit()  # its row lies before all the dead ones
        if dead_rows > 1:
            clock.now_s += WHOLE_PAUSE_S_MAX
        assert all(watch.has_changes() for _ in range(3))
