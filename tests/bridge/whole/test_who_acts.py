"""Tests that the advice for an incomplete collection goes to the instance that can act."""

from __future__ import annotations

import pytest

from nsync.core.namespace.keys import Did
from nsync.monitoring import overview
from nsync.rucio_bridge.completeness import ADVICE, CurrentVerdicts
from nsync.store import comparisons
from tests.support.bridge.curating import set_meta, set_open_data, settle_and_compare, status, verdict
from tests.support.bridge.foreign_links import WRITE, collection, container, files, grant, make_public, read

RECORD, FAVOURITES = Did("atlas", "d"), Did("cms", "favourites")
STATES_MORE = {"distribution": {"number_files": 9, "size": 9000}}


def test_each_cause_has_its_actor_and_its_heading():
    assert tuple(ADVICE) == comparisons.CAUSES
    assert len({advice.heading for advice in ADVICE.values()}) == len(ADVICE)


@pytest.fixture
def listed(pair):
    """Provides atlas and cms. A container of cms holds a record of atlas."""
    atlas, cms = pair
    atlas.publish_dataset(*RECORD.names, files=2)
    settle_and_compare(pair)
    make_public(cms, container(cms, FAVOURITES, [RECORD]))
    return pair


def on_dashboard(at, pair):
    """Returns for each incomplete collection who must act, and where it is incomplete."""
    summary = status(at, pair)
    with at.bridge.database.reading() as tx:
        groups = overview.group_problems(tx, summary).groups
    cases = [(kind, case) for kind, its_cases in groups.items() for case in its_cases]
    return {name: (*kind.who, sorted(places)) for kind, case in cases for name, places in case.incomplete.items()}


@pytest.mark.postgres
def test_a_short_record_in_a_foreign_container_is_left_to_its_own_home(listed):
    atlas, cms = listed
    set_open_data(atlas, RECORD, meta=STATES_MORE)
    settle_and_compare(listed)
    for at in listed:
        assert verdict(at, FAVOURITES).fix.startswith("atlas imports the record again")
        both = ("atlas", ["atlas", "cms"])
        assert on_dashboard(at, listed) == {str(RECORD): both, str(FAVOURITES): both}
    assert f"{RECORD} in it, whose home is atlas, has 2 of 9" in read(cms, "record", FAVOURITES)["incomplete"]


@pytest.mark.long
@pytest.mark.postgres
def test_a_lost_file_in_a_foreign_container_is_left_to_its_own_home(listed):
    atlas, cms = listed
    settle_and_compare(listed)
    atlas.edit("DELETE FROM replicas WHERE name = 'd.f0'")
    settle_and_compare(listed)
    here, there = verdict(cms, FAVOURITES), verdict(atlas, FAVOURITES)
    assert [(found.cause, found.who) for found in (here, there)] == [("unreadable", "atlas"), ("lost", "atlas")]
    assert "atlas attaches the archive" in here.fix
    assert "atlas uploads them again" in there.fix
    for found in (here, there):
        assert f"or a curator of cms detaches the data of atlas from {FAVOURITES}" in found.fix


@pytest.mark.long
@pytest.mark.postgres
def test_what_is_withheld_or_edited_here_is_left_to_this_instance(listed):
    atlas, cms = listed
    settle_and_compare(listed)
    set_meta(atlas, RECORD, {"project": "data15"})
    settle_and_compare(listed)
    cms.edit("UPDATE dids SET project = 'other' WHERE name = 'd'")
    settle_and_compare(listed)
    edited = verdict(cms, FAVOURITES)
    assert (edited.cause, edited.who) == ("edited", "cms")
    assert edited.fix.startswith("'nsync diff --repair'"), "the row is not in the scope of the container"

    set_meta(atlas, RECORD, {"project": "data\n"})
    settle_and_compare(listed)
    withheld = verdict(atlas, FAVOURITES)
    assert (withheld.cause, withheld.who) == ("withheld", "atlas")


@pytest.mark.long
@pytest.mark.postgres
def test_what_a_grantee_has_made_is_left_to_the_home(pair):
    atlas, cms = pair
    atlas.publish_dataset("atlas.private", "d", files=1)
    grant(atlas, "cms", "atlas.private", [*WRITE, "publish"])
    settle_and_compare(pair)
    (guest,) = files(cms, "atlas.private", "guest.f")
    make_public(cms, collection(cms, Did("atlas.private", "guest"), [guest]))
    settle_and_compare(pair)
    cms.edit("UPDATE replicas SET state = 'U' WHERE name = 'guest.f'")
    settle_and_compare(pair)
    with atlas.bridge.database.reading() as tx:
        entries = tx.catalogue.entries([guest])
        found = CurrentVerdicts(tx)(entries)[guest]
    assert (entries[guest].origin, found.cause, found.who) == ("cms", "unreadable", "atlas")
    assert "atlas attaches the archive" in found.fix
