"""Tests that the advice for an incomplete collection goes to the instance that can act."""

from __future__ import annotations

import pytest

from nsync.core.charter.amendments import leaving
from nsync.core.charter.charter import Place
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.completeness import ADVICE, CurrentVerdicts
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import verify
from nsync.store import comparisons
from tests.support.bridge.curating import set_meta, set_open_data, settle_and_compare, status, verdict
from tests.support.bridge.foreign_links import WRITE, collection, container, files, grant, make_public, read, suspend
from tests.support.bridge.importing import ImportSite
from tests.support.bridge.restoring import adopt
from tests.support.bridge.storage import FORGET_REPAIRS
from tests.support.charters import after
from tests.support.databases.instances import EXPRESSION
from tests.support.fixed_keys import KEYS, ROOTS, charter_document, known
from tests.support.plugins.repetitions import sampled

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


def lines(at, pair):
    """Returns the problems and the notes about incomplete collections."""
    summary = status(at, pair)
    return [[one for one in kind if one.code.startswith("incomplete")] for kind in (summary.problems, summary.notes)]


def counts(pair):
    """Returns for each member how many collections each of these problems and notes is about."""
    return [[[one.things for one in kind] for kind in lines(at, pair)] for at in pair]


ONE_PROBLEM, ONE_NOTE = [[2], []], [[], [2]]
"""One line for both the record and the container that holds it."""


@pytest.mark.postgres
def test_a_short_record_in_a_foreign_container_is_left_to_its_own_home(listed):
    atlas, cms = listed
    set_open_data(atlas, RECORD, meta=STATES_MORE)
    settle_and_compare(listed)
    for at in listed:
        assert verdict(at, FAVOURITES).fix.startswith("atlas attaches the missing files")
    assert counts(listed) == [ONE_PROBLEM, ONE_NOTE]
    assert f"{RECORD} in it, whose owner is atlas, has 2 of 9" in read(cms, "record", FAVOURITES)["incomplete"]

    set_open_data(atlas, RECORD, meta={"distribution": {**STATES_MORE["distribution"], "availability": "ondemand"}})
    settle_and_compare(listed)
    assert counts(listed) == [ONE_NOTE, ONE_NOTE]
    assert "only on demand" in read(cms, "record", RECORD)["incomplete"]

    atlas.edit("UPDATE rses SET availability_read = false WHERE rse = 'DISK'")
    settle_and_compare(listed)
    assert counts(listed) == [ONE_PROBLEM, ONE_NOTE], "the note does not hide a problem of the same record"


@pytest.mark.postgres
def test_no_advice_speaks_of_a_loss_while_the_files_are_intact(listed):
    atlas, _ = listed
    of_disk = "rse_id IN (SELECT id FROM rses WHERE rse = 'DISK')"
    changes = [
        ("UPDATE rses SET availability_read = {} WHERE rse = 'DISK'", "false", "true", "--value True"),
        (f"UPDATE replicas SET state = '{{}}' WHERE {of_disk}", "T", "A", "temporarily unavailable"),
        (f"UPDATE rse_attr_map SET value = '{{}}' WHERE key = 'OpenData' AND {of_disk}", "false", "true", "not shared"),
    ]
    for change, wrong, right, advice in changes:
        atlas.edit(change.format(wrong))
        settle_and_compare(listed)
        (line,) = [one for kind in lines(atlas, listed) for one in kind if one.code == "incomplete"]
        assert (advice in line.text, "detach" in line.text) == (True, False), line.text
        atlas.edit(change.format(right))
    settle_and_compare(listed)
    assert counts(listed) == [[[], []], [[], []]]


@pytest.mark.postgres
def test_a_suspended_record_that_a_peer_has_made_public_is_a_problem_at_both(pair):
    atlas, cms = pair
    atlas.publish_dataset(*RECORD.names, files=1)
    suspend(atlas, RECORD)
    settle_and_compare(pair)
    cms.edit("UPDATE dids_opendata SET state = 'P'")
    settle_and_compare(pair)
    assert counts(pair) == [[[1], []], [[1], []]]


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
        assert f"a curator of cms detaches the data of atlas from {FAVOURITES}" in found.fix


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


def leave(atlas, cms):
    """Lets atlas leave the federation, and cms compare again."""
    author, before = atlas.bridge.me.author, KnownDocuments.read(charter_document(), verify)
    ends = [Place(head.seq, head.hash) for head in atlas.bridge.peer_log.heads() if head.author == author]
    last = before.document(before.charter_chain()[-1])
    adopt([cms], known([after(last, leaving(before, "atlas", {author: ends}), by=ROOTS.values())], before).text())
    settle_and_compare([cms])


FAULTS = {
    "lost": lambda atlas: atlas.edit("DELETE FROM contents WHERE child_name = 'd.f0'"),
    "short": lambda atlas: set_open_data(atlas, RECORD, meta=STATES_MORE),
    "unreadable": lambda atlas: None,  # its storage leaves with it
}


@pytest.mark.postgres
@pytest.mark.parametrize("cause", sampled(["lost"], list(FAULTS)))
def test_nobody_must_act_for_a_home_that_has_left(listed, cause):
    atlas, cms = listed
    settle_and_compare(listed)
    FAULTS[cause](atlas)
    settle_and_compare(listed)
    leave(atlas, cms)
    found = verdict(cms, RECORD)
    assert (found.cause, found.who) == (cause, "")
    assert "nothing is left to do" in found.fix
    assert verdict(cms, FAVOURITES).who == "cms", "it can change its own container"


@pytest.mark.long
@pytest.mark.postgres
def test_an_imported_record_is_left_to_the_member_that_has_imported_it(pair):
    site = ImportSite(*pair, "atlas")
    site.write(site.dataset("d", site.at_disk("f")))
    settle_and_compare(pair)
    set_open_data(site.home, RECORD, meta=STATES_MORE)
    make_public(site.peer, container(site.peer, FAVOURITES, [RECORD]))
    settle_and_compare(pair)
    assert counts(pair) == [ONE_PROBLEM, ONE_NOTE]


@pytest.mark.postgres
def test_an_upgraded_node_renews_the_results_of_the_last_release(listed):
    atlas, cms = listed
    set_open_data(atlas, RECORD, meta=STATES_MORE)
    settle_and_compare(listed)
    cms.edit("UPDATE nsync_comparison SET state = 'complete', cause = '', example = '', fix = ''")
    cms.edit(FORGET_REPAIRS)
    cms.bridge = Bridge(cms.engine, cms.bridge.charter, cms.bridge.me, KEYS["cms"].sign, verify, EXPRESSION)
    settle_and_compare(listed)
    found = verdict(cms, FAVOURITES)
    assert (found.who, found.fix.split()[0]) == ("atlas", "atlas")
