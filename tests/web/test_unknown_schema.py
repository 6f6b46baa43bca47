"""Tests that suspensions pass a member whose Rucio has tables that nsync does not know (R7.7)."""

from __future__ import annotations

import sqlite3
from contextlib import contextmanager

import pytest
from rucio.db.sqla import models
from rucio.db.sqla.constants import OpenDataDIDState
from sqlalchemy import event

from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.rucio_access.host import schema_version
from tests.support.bridge.curating import settle_and_compare
from tests.support.bridge.drift import diff
from tests.support.bridge.foreign_links import suspend
from tests.support.bridge.taking_back import taking, withdraw
from tests.support.databases import foreign_keys
from tests.support.databases.instances import settle
from tests.support.web import doors
from tests.support.web.guest_server import ask, guest_token, serving

MISTAKE, GOOD = Did("atlas.private", "mistake"), Did("atlas.private", "good")


@pytest.fixture
def members(pair):
    for record in (MISTAKE, GOOD):
        pair[0].publish_dataset(*record.names, files=1)
    settle_and_compare(pair)
    return pair


@contextmanager
def renamed(at, table, column=None):
    """Renames a table or a column for a while, as a migration of Rucio could."""

    def rename(old, new):
        with at.engine.begin() as connection:
            connection.exec_driver_sql(
                f"ALTER TABLE {table} RENAME {old} TO {new}" if column else f"ALTER TABLE {old} RENAME TO {new}"
            )

    rename(column or table, "of_a_later_rucio")
    yield
    rename("of_a_later_rucio", column or table)


def state(at, did):
    return at.query("SELECT CAST(state AS text) FROM dids_opendata WHERE name = :name", name=did.name)[0][0]


def set_state(at, did, letter):
    """Rucio's own functions read all columns of `dids`."""
    at.edit("UPDATE dids_opendata SET state = :letter WHERE name = :name", letter=letter, name=did.name)


def recover(members):
    settle(members)
    for member in members:
        member.bridge.retry_parked(member.now_ms)
    settle_and_compare(members)
    assert [(member.parked(), diff(member).drifts) for member in members] == [({}, set())] * 2


def test_a_suspension_arrives_though_other_changes_wait(members):
    atlas, cms = members
    with renamed(cms, "dids_followed"), serving(cms) as client:
        atlas.publish_dataset("atlas.private", "later", files=2)
        atlas.work()
        suspend(atlas, MISTAKE)
        settle(members)
        assert (state(cms, MISTAKE), doors.codes(client, MISTAKE), doors.codes(client, GOOD)) == ("S", {404}, {200})
        assert "later" not in cms.names("atlas.private")
    recover(members)
    assert cms.rows() == atlas.rows()


def test_a_withdrawal_suspends_at_once_and_deletes_the_rows_later(members):
    atlas, cms = members
    with renamed(cms, "dids", "closed_at"):
        withdraw(atlas, MISTAKE)
        settle(members)
        assert (state(cms, MISTAKE), state(cms, GOOD)) == ("S", "P")
    recover(members)
    assert cms.names("atlas.private") == {"good", "good.f0"}


def test_a_suspension_leaves_its_home(members):
    atlas, cms = members
    with renamed(atlas, "dids", "project"):
        set_state(atlas, MISTAKE, "S")
        settle(members)
        assert (state(cms, MISTAKE), state(cms, GOOD)) == ("S", "P")
    recover(members)


@pytest.mark.parametrize("unknown_at", [0, 1], ids=["home", "peer"])
def test_a_suspension_that_is_lifted_meanwhile_does_not_stay(members, unknown_at):
    atlas, cms = members
    with renamed(members[unknown_at], "dids_followed"):
        for letter in "SP":
            atlas.set_open_data(*MISTAKE.names, OpenDataDIDState(letter))
            settle(members)
        assert state(cms, MISTAKE) == "S"
    recover(members)
    assert (state(atlas, MISTAKE), state(cms, MISTAKE)) == ("P", "P")


def test_readers_and_guests_get_503_while_no_suspension_can_be_written(members):
    _, cms = members
    token, path = guest_token("atlas", "cms"), f"/dids/{GOOD.scope}/{GOOD.name}"
    with serving(cms) as client:
        assert ask(client, token, "GET", path).status_code == 200
        with renamed(cms, "dids_opendata", "created_at"):
            assert doors.codes(client, GOOD) | {client.get(door).status_code for door in doors.LISTS} == {503}
            assert ask(client, token, "GET", path).status_code == 503
        assert doors.codes(client, GOOD) == {200}


def test_readers_get_503_while_a_changeset_waits_beside_an_unknown_schema(members):
    atlas, cms = members
    suspend(atlas, MISTAKE)
    atlas.work()
    cms.fetch(atlas)
    with renamed(cms, "dids_followed"), serving(cms) as client:
        assert doors.codes(client, MISTAKE) == {503}


def test_readers_wait_until_the_node_has_applied_what_it_could_not(members):
    atlas, cms = members
    with renamed(cms, "dids_opendata", "state"):
        suspend(atlas, MISTAKE)
        settle(members)
    with serving(cms) as client:
        assert doors.codes(client, MISTAKE) == {503}
        cms.work()
        atlas.add_files("atlas", ["later"])
        atlas.work()
        cms.fetch(atlas)
        assert (doors.codes(client, MISTAKE), doors.codes(client, GOOD)) == ({404}, {200})


def test_a_withdrawal_is_refused_with_the_cause(members):
    atlas, _ = members
    with renamed(atlas, "contents_history", "deleted_at"), pytest.raises(ConfigError, match="deleted_at"):
        taking(atlas, MISTAKE).withdraw("", with_content=True)


def test_suspensions_use_no_other_columns_than_those_that_are_looked_for(sqlite_pair):
    """SQLite reports each column that a statement reads or sets."""
    atlas, cms = sqlite_pair
    for record in (MISTAKE, GOOD):
        atlas.publish_dataset(*record.names, files=1)
    settle_and_compare([atlas, cms])
    of_rucio, named = {table.name for table in models.BASE.metadata.tables.values()}, set()

    def note(action, table, column, _database, trigger):
        if action in (sqlite3.SQLITE_READ, sqlite3.SQLITE_UPDATE) and table in of_rucio and not trigger:
            named.add((table, column))
        return sqlite3.SQLITE_OK

    withdraw(atlas, GOOD)
    suspend(atlas, MISTAKE)
    with renamed(atlas, "dids_followed"), renamed(cms, "dids_followed"), pytest.MonkeyPatch.context() as patch:
        patch.setattr(schema_version, "unknown_schema", lambda _: "unknown")  # it names all columns
        for member in (atlas, cms):
            member.engine.dispose()
            event.listen(member.engine, "connect", lambda connection, _: connection.set_authorizer(note))
        settle([atlas, cms])
    assert (state(cms, MISTAKE), state(cms, GOOD)) == ("S", "S")
    looked_for = {(table, name) for table, names in schema_version.FOR_SUSPENSIONS.items() for name in names.split()}
    of_foreign_keys = {(table, name) for table in foreign_keys.PARENTS for name in ("scope", "name")}  # SQLite's own
    assert {(table, column) for table, column in named if column} - of_foreign_keys == looked_for - of_foreign_keys
