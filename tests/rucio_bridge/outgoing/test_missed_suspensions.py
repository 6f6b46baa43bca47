"""Tests that a suspension reaches the peers although no trigger has reported it (R7.1)."""

from __future__ import annotations

import pytest
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.core.namespace.keys import Did
from tests.support.bridge.backlogs import announce, lacking_frames, receive, states
from tests.support.bridge.curating import causes, settle_and_compare, signed
from tests.support.bridge.parking import left_by_a_pilot
from tests.support.bridge.restoring import machines
from tests.support.databases import polled
from tests.support.databases.instances import settle

__all__ = ["machines"]  # a fixture

OWN, GRANTED = "atlas.private", "atlas.shared"
RECORD = Did(OWN, "d")
SUSPEND = "UPDATE dids_opendata SET state = 'S' WHERE name = 'd'"
DELETE_STATE = "DELETE FROM dids_opendata WHERE name = 'd'"
TAKING_BACK = {
    "suspended": [SUSPEND],
    "draft": ["UPDATE dids_opendata SET state = 'D' WHERE name = 'd'"],
    "state deleted": [DELETE_STATE],
    "erased": [DELETE_STATE, "DELETE FROM contents WHERE name = 'd'", "DELETE FROM dids WHERE name = 'd'"],
}


def check(at):
    """Does what the node's job does. Returns the records that it has found."""
    missed = at.bridge.missed_suspensions()
    if missed:
        at.bridge.publish_suspensions(missed, at.now_ms)
    return missed


def with_record(instances, scope=OWN):
    atlas, cms = instances[:2]
    atlas.publish_dataset(scope, "d", files=1)
    settle([atlas, cms])
    assert states(cms) == {"d": "P"}
    return atlas, cms


def publish_container(at):
    at.add_did(OWN, "all", DIDType.CONTAINER)
    at.attach(OWN, "all", [(OWN, "d")])
    at.set_open(OWN, "all", False)
    at.add_open_data(OWN, "all")
    at.set_open_data(OWN, "all", OpenDataDIDState.PUBLIC)


@pytest.mark.parametrize("way", TAKING_BACK)
def test_a_record_that_is_no_longer_public_is_suspended_at_the_peers(either_pair, way):
    atlas, cms = with_record(either_pair)
    atlas.edit(*TAKING_BACK[way], unheard=True)
    rows = atlas.rows()
    settle([atlas, cms])
    assert states(cms) == {"d": "P"}

    assert check(atlas) == [RECORD]
    settle_and_compare([atlas, cms])

    assert states(cms) == {"d": "S"}
    assert atlas.rows() == rows
    assert (check(atlas), check(cms), atlas.parked()) == ([], [], {})


@pytest.mark.postgres
def test_an_unknown_state_counts_as_suspended(prepared_postgresql, tmp_path):
    with prepared_postgresql.copied(tmp_path) as instances:
        atlas, cms = with_record(instances)
        atlas.edit("""ALTER TYPE "DID_OPENDATA_STATE_CHK" ADD VALUE 'E'""")
        atlas.edit("UPDATE dids_opendata SET state = 'E'", unheard=True)
        check(atlas)
        settle([atlas, cms])
        assert (states(atlas), states(cms)) == ({"d": "E"}, {"d": "S"})


def test_nothing_else_is_published_with_it(sqlite_pair):
    atlas, cms = with_record(sqlite_pair)
    atlas.publish_dataset(OWN, "again", files=1)
    atlas.edit("UPDATE dids SET project = 'old' WHERE name = 'd'")
    settle([atlas, cms])
    atlas.set_open_data(OWN, "again", OpenDataDIDState.SUSPENDED)
    atlas.add_did(OWN, "hush.draft")
    atlas.add_open_data(OWN, "hush.draft")
    settle([atlas, cms])
    changes = ("UPDATE dids SET campaign = 'hush', project = NULL", "UPDATE dids_opendata SET state = 'P'")
    atlas.edit(*changes, SUSPEND, unheard=True)

    check(atlas)
    settle_and_compare([atlas, cms])

    assert states(cms) == {"d": "S", "again": "S"}
    assert cms.query("SELECT project FROM dids WHERE name = 'd'") == [("old",)]
    assert "hush" not in signed(atlas)


def test_the_container_agrees_with_its_inventory_and_the_curator_can_publish_again(sqlite_pair):
    atlas, cms = with_record(sqlite_pair)
    publish_container(atlas)
    settle_and_compare([atlas, cms])
    atlas.edit(SUSPEND, unheard=True)

    check(atlas)
    assert atlas.catalogue()[Did(OWN, "all")].inventory is None
    settle_and_compare([atlas, cms])
    assert causes([atlas, cms], Did(OWN, "all")) == ["not-public", "not-public"]

    atlas.set_open_data(OWN, "d", OpenDataDIDState.PUBLIC)
    settle([atlas, cms])
    assert states(cms) == {"all": "P", "d": "P"}


@pytest.mark.parametrize("is_open", [False, True])
def test_a_part_without_a_state_of_its_own_is_suspended_and_keeps_its_files(either_pair, is_open):
    atlas, cms = either_pair
    atlas.add_files(OWN, ["f"])
    atlas.add_did(OWN, "d")
    atlas.attach(OWN, "d", [(OWN, "f")])
    if not is_open:
        atlas.set_open(OWN, "d", False)
    atlas.add_open_data(OWN, "d")
    publish_container(atlas)
    settle([atlas, cms])
    assert check(atlas) == []
    atlas.edit(SUSPEND, unheard=True)
    rows = atlas.rows()

    assert check(atlas) == [RECORD]
    settle([atlas, cms])

    assert (states(cms), cms.children(OWN, "d")) == ({"all": "P", "d": "S"}, {"f"})
    assert (check(atlas), atlas.rows()) == ([], rows)


def test_what_a_trigger_has_reported_is_left_to_the_drain(sqlite_pair):
    atlas, cms = with_record(sqlite_pair)
    atlas.edit(*TAKING_BACK["erased"])
    check(atlas)
    settle([atlas, cms])
    assert cms.names(OWN) == set()
    assert "SUSPENDED" not in signed(atlas)


def test_with_polling_it_comes_before_the_audit_that_finds_a_deletion(sqlite_pair):
    atlas, cms = with_record(sqlite_pair)
    polled.work(polled.poll(atlas))
    atlas.edit(DELETE_STATE)
    check(atlas)
    cms.fetch(atlas)
    polled.work(cms)
    assert states(cms) == {"d": "S"}

    polled.work_with_audit(atlas)
    cms.fetch(atlas)
    polled.work(cms)
    assert cms.names(OWN) == set()


def test_a_member_without_a_grant_suspends_nothing(sqlite_pair):
    _, cms = with_record(sqlite_pair)
    cms.edit(SUSPEND, unheard=True)
    assert check(cms) == []


@pytest.mark.parametrize(("way", "at_home"), [("suspended", "S"), ("state deleted", "P"), ("erased", "P")])
def test_a_grantee_states_a_suspension_once_and_no_deletion(sqlite_pair, way, at_home):
    atlas, cms = with_record(sqlite_pair, GRANTED)
    cms.edit(*TAKING_BACK[way], unheard=True)
    check(cms)
    assert check(cms) == []
    settle([atlas, cms])
    assert states(atlas) == {"d": at_home}


def test_a_postponed_state_is_no_suspension(sqlite_pair):
    atlas, cms = with_record(sqlite_pair, GRANTED)
    cms.set_open_data(GRANTED, "d", OpenDataDIDState.SUSPENDED)
    settle([atlas, cms])
    atlas.set_open_data(GRANTED, "d", OpenDataDIDState.PUBLIC)
    atlas.work()
    first = lacking_frames(cms, atlas)
    atlas.add_files(GRANTED, ["later"])
    atlas.work()
    announce(cms, atlas)
    receive(cms, first)
    assert check(cms) == []
    cms.work()
    assert (states(cms), cms.catalogue()[Did(GRANTED, "d")].opendata) == ({"d": "S"}, "PUBLIC")

    assert check(cms) == []
    settle([atlas, cms])
    assert states(atlas) == states(cms) == {"d": "P"}


def test_a_restored_database_suspends_nothing_that_it_gets_back(federation, machines):
    atlas, cms, _ = federation
    backup = machines.back_up(atlas)
    with_record(federation)
    restored = machines.start(backup, atlas)
    first = lacking_frames(restored, atlas)
    atlas.add_files("atlas", ["later"])
    settle([atlas, cms])
    announce(restored, cms)
    receive(restored, first)
    restored.work()
    assert (states(restored), restored.catalogue()[RECORD].opendata) == ({"d": "S"}, "PUBLIC")

    assert check(restored) == []
    settle([restored, cms])
    assert states(restored) == states(cms) == {"d": "P"}

    restored.edit(DELETE_STATE, unheard=True)
    assert check(restored) == [RECORD]


@pytest.mark.parametrize("private_name", ["d", "d.f0"], ids=["twin", "parked"])
def test_a_record_that_has_no_row_yet_is_not_suspended(sqlite_pair, private_name):
    atlas, cms = sqlite_pair
    atlas.bridge.share(["atlas"])
    atlas.add_files(GRANTED, [private_name], 7, "00000007")
    if private_name != "d":
        left_by_a_pilot(atlas, private_name)
    cms.publish_dataset(GRANTED, "d", files=1)
    settle([atlas, cms])
    assert atlas.catalogue()[Did(GRANTED, "d")].opendata == "PUBLIC"
    assert Did(GRANTED, "d") in atlas.parked()

    assert check(atlas) == []


def test_a_record_is_suspended_although_another_change_of_it_is_parked(sqlite_pair):
    atlas, cms = sqlite_pair
    atlas.bridge.share(["atlas"])
    with_record(sqlite_pair, GRANTED)
    atlas.add_files(GRANTED, ["f"], 7, "00000007")
    left_by_a_pilot(atlas, "f")
    cms.add_files(GRANTED, ["f"])
    cms.edit("UPDATE dids SET campaign = 'new' WHERE name = 'd'")
    settle([atlas, cms])
    assert Did(GRANTED, "d") in atlas.parked()
    atlas.edit(SUSPEND, unheard=True)

    check(atlas)
    settle([atlas, cms])

    assert states(cms) == {"d": "S"}
    assert cms.query("SELECT campaign FROM dids WHERE name = 'd'") == [("new",)]
