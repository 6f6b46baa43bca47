"""Tests that a restored database shows readers nothing until its node has caught up (R7.30)."""

from __future__ import annotations

import pytest
from sqlalchemy import text

from nsync.core.namespace.keys import Did
from nsync.store import restores
from nsync.store.sql import named_values
from tests.support.bridge.backlogs import announce, lacking_frames, receive
from tests.support.bridge.foreign_links import suspend
from tests.support.databases.instances import settle
from tests.support.web import doors
from tests.support.web.guest_server import serving

pytestmark = pytest.mark.postgres

MISTAKE, GOOD = Did("atlas.private", "mistake"), Did("atlas.private", "good")


@pytest.fixture
def members(prepared_postgresql, tmp_path):
    """Provides atlas and cms, whose database is stamped and lacks a suspension."""
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        for record in (MISTAKE, GOOD):
            atlas.publish_dataset(*record.names, files=1)
        settle([atlas, cms])
        assert not cms.bridge.look_for_restore()
        atlas.add_files("atlas", ["first"])
        atlas.work()
        suspend(atlas, MISTAKE)
        atlas.work()
        yield atlas, cms


def stamp_before_start(at, seconds):
    with at.engine.begin() as connection:
        table, _ = named_values.read(connection, restores._NAME).split()
        started_s = connection.scalar(text("SELECT extract(epoch FROM pg_postmaster_start_time())"))
        named_values.write(connection, restores._NAME, b"%s %d" % (table, started_s - seconds))


def from_a_base_backup(at):
    stamp_before_start(at, 3600)


def from_a_dump(at):
    with at.engine.begin() as connection:
        connection.execute(text("ALTER TABLE nsync_kept RENAME TO old"))
        connection.execute(text("CREATE TABLE nsync_kept (LIKE old INCLUDING ALL)"))
        connection.execute(text("INSERT INTO nsync_kept SELECT * FROM old"))


def all_codes(client):
    return doors.codes(client, MISTAKE) | {client.get(path).status_code for path in doors.LISTS}


@pytest.mark.parametrize("restore", [from_a_base_backup, from_a_dump])
def test_no_door_answers_before_the_node_has_caught_up(members, restore):
    atlas, cms = members
    restore(cms)
    with serving(cms) as client:
        assert all_codes(client) == {503}
        announce(cms, atlas)
        assert cms.bridge.look_for_restore()
        cms.work()
        receive(cms, lacking_frames(cms, atlas)[:1])
        cms.work()
        assert all_codes(client) == {503}
        settle(members)
        assert (doors.codes(client, MISTAKE), doors.codes(client, GOOD)) == ({404}, {200})
        assert not cms.bridge.look_for_restore()


def test_neither_a_restart_nor_a_partition_is_an_outage(members):
    _, cms = members
    with serving(cms) as client:
        stamp_before_start(cms, restores.RENEW_S + 120)
        assert doors.codes(client, GOOD) == {200}
        stamp_before_start(cms, 3600)
        assert cms.bridge.look_for_restore()  # no peer has answered
        cms.work()
        assert doors.codes(client, GOOD) == {200}
