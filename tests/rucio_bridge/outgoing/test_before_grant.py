"""Tests that a grant publishes nothing that was done before it (R7.25)."""

from unittest.mock import patch

import pytest
from rucio.db.sqla.constants import OpenDataDIDState
from sqlalchemy import text

from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace.keys import Attachment, Attribute, Did, Scope
from nsync.core.namespace.ops import Assert, Retract
from nsync.rucio_bridge import operations
from nsync.rucio_bridge.diagnosis.drift import new_grants
from nsync.rucio_bridge.node.dry_run import dry_run
from nsync.rucio_bridge.outgoing.before_grant import BeforeGrant
from nsync.store.sql import lock_waits
from tests.support import released
from tests.support.bridge import foreign_links
from tests.support.bridge.curating import set_meta, signed, status, withheld_at
from tests.support.bridge.kept_copies import mirror
from tests.support.bridge.taking_back import change, withdraw
from tests.support.call_counts import calls
from tests.support.databases.instances import settle
from tests.support.databases.polled import ask_for_audit
from tests.support.histories.facts import rows_at
from tests.support.histories.old_node import old_node

SCOPE = "atlas"
RECORD = Did(SCOPE, "d")
ALL = (*VERB_SETS["write"], *VERB_SETS["publish"], "remove")


def run(pair, shared=("cms",)):
    settle(pair)
    pair[1].bridge.update_grants(shared, pair[1].now_ms)
    pair[1].bridge.retry_parked(pair[1].now_ms)
    ask_for_audit(pair[1])
    settle(pair)


def grant(pair, verbs=ALL, prefix="", **more):
    foreign_links.grant(pair[0], "cms", SCOPE, verbs, prefix)
    run(pair, **more)


def release(pair, what):
    with pair[1].bridge.database.writing_rucio() as tx:
        operations.allow_withheld(tx, what)
    settle(pair)


def listed(at):
    return {f"{row.field} {row.fact}".strip() for row in withheld_at(at)}


def campaign(at):
    return at.query("SELECT campaign FROM dids WHERE name = 'd'")[0][0]


def edit(pair):
    """cms changes, makes, attaches, removes and suspends without permission."""
    atlas, cms = pair
    atlas.publish_dataset(SCOPE, "d")
    atlas.publish_dataset(SCOPE, "e", files=1)
    set_meta(atlas, RECORD, {"campaign": "theirs"})
    settle(pair)
    set_meta(cms, RECORD, {"campaign": "local"})
    cms.add_files(SCOPE, ["local.skim"])
    cms.add_files("cms.private", ["local.own"])
    cms.set_open(SCOPE, "d", True)
    cms.attach(SCOPE, "d", [(SCOPE, "local.skim"), ("cms.private", "local.own")])
    cms.set_open(SCOPE, "d", False)
    cms.detach(SCOPE, "d", [(SCOPE, "d.f0")])
    cms.set_open_data(SCOPE, "e", OpenDataDIDState.SUSPENDED)
    return pair


@pytest.fixture
def pair(sqlite_pair):
    return edit(sqlite_pair)


def test_the_past_stays_local_and_delays_nothing(either_pair):
    atlas, cms = pair = edit(either_pair)
    before = rows_at(atlas)
    with cms.bridge.database.writing_rucio() as tx:
        operations.allow(tx, Scope(SCOPE))
    foreign_links.grant(atlas, "cms", SCOPE, ALL)
    cms.fetch(atlas)
    assert not dry_run(cms.bridge, ["cms"], {}, cms.now_ms + 9000).published
    run(pair)
    assert rows_at(atlas) == before
    assert listed(cms) == {
        "campaign atlas:d",
        "opendata atlas:e",
        "atlas:local.skim",
        *(f"{child} in atlas:d" for child in ("atlas:d.f0", "atlas:local.skim", "cms.private:local.own")),
    }
    assert len(withheld_at(cms)) == len(listed(cms))
    assert "before-grant" in {note.code for note in status(cms, pair).notes}
    assert foreign_links.public_files(cms, RECORD) == {Did(SCOPE, "d.f1"), Did(SCOPE, "d.f2")}

    for did in (RECORD, Did(SCOPE, "local.skim")):
        set_meta(cms, did, {"project": "later"})
    run(pair)
    assert atlas.query("SELECT name, campaign FROM dids WHERE project = 'later'") == [("d", "theirs")]
    assert "local." not in signed(atlas)
    assert "project atlas:local.skim" not in listed(cms), "the file is listed as a whole"
    set_meta(cms, RECORD, {"campaign": "anew"})
    settle(pair)
    assert campaign(atlas) == "anew"


def test_a_key_that_a_repair_has_kept_stays_at_home(pair):
    atlas, cms = pair
    set_meta(cms, RECORD, {"project": "note"})
    grant(pair)
    cms.bridge.repair_drift(None, cms.now_ms, keeps_local_keys=True)
    run(pair)
    of_record = "SELECT project, campaign FROM dids WHERE name = 'd'"
    assert [at.query(of_record) for at in (atlas, cms)] == [[(None, "theirs")], [("note", "theirs")]]


def test_the_operator_releases_it_once(pair):
    atlas, cms = pair
    grant(pair)
    release(pair, Scope(SCOPE))
    assert rows_at(atlas) == rows_at(cms)
    assert campaign(atlas) == "local"
    assert not listed(cms)

    foreign_links.revoke(atlas, SCOPE)
    run(pair)
    set_meta(cms, RECORD, {"campaign": "between"})
    grant(pair)
    assert campaign(atlas) == "local"


def test_a_repair_undoes_it_but_erases_no_users_file_and_lifts_no_suspension(pair):
    atlas, cms = pair
    foreign_links.collection(cms, Did(SCOPE, "local.set"), [Did(SCOPE, "local.skim")])
    grant(pair)
    assert "--state public" in cms.bridge.repair_drift(None, cms.now_ms).left[Did(SCOPE, "e")]
    settle(pair)
    assert "opendata atlas:e" in listed(cms)
    assert cms.query("SELECT state FROM dids_opendata WHERE name = 'e'") == [("S",)]
    cms.set_open_data(SCOPE, "e", OpenDataDIDState.PUBLIC)
    settle(pair)
    assert {fact for fact in rows_at(cms) if "local." not in fact.name} == rows_at(atlas)
    assert listed(cms) == {"atlas:local.skim", "atlas:local.set"}
    release(pair, Did(SCOPE, "local.set"))
    assert atlas.children(SCOPE, "local.set") == {"local.skim"}


def test_what_is_public_only_here_keeps_its_later_doi_to_itself(pair):
    atlas, cms = pair
    atlas.add_did(SCOPE, "draft")
    settle(pair)
    foreign_links.make_public(cms, Did(SCOPE, "draft"))
    grant(pair)
    cms.set_open_data(SCOPE, "draft", doi="10.5072/LOCAL.1")
    run(pair)
    assert "LOCAL.1" not in signed(cms)


@pytest.mark.parametrize("is_listed_first", [False, True])
def test_shared_scopes_releases_only_the_dids_that_were_made_here(pair, is_listed_first):
    atlas, cms = pair
    if is_listed_first:
        cms.bridge.share([SCOPE])
        grant(pair, shared=[SCOPE])
    else:
        grant(pair)
        cms.bridge.share(["cms"])
        settle(pair)
        assert "local.skim" not in atlas.names(SCOPE)
        cms.bridge.share([SCOPE])
        settle(pair)
    assert "local.skim" in atlas.names(SCOPE)
    assert (campaign(atlas), atlas.children(SCOPE, "d")) == ("theirs", {"d.f0", "d.f1", "d.f2"})


def test_a_wider_grant_holds_back_nothing_that_was_permitted(pair):
    atlas, cms = pair
    atlas.publish_dataset(SCOPE, "mc", files=2)
    grant(pair, prefix="mc")
    cms.set_open_data(SCOPE, "mc", OpenDataDIDState.SUSPENDED)
    cms.detach(SCOPE, "mc", [(SCOPE, "mc.f0")])
    cms.edit("DELETE FROM nsync_outbox")  # so they are still unpublished when the grant comes
    grant(pair)
    assert atlas.query("SELECT name FROM dids_opendata WHERE state = 'S'") == [("mc",)]
    assert (campaign(atlas), atlas.children(SCOPE, "mc")) == ("theirs", {"mc.f1"})


def test_a_record_in_a_scope_that_is_private_here_waits_too(sqlite_pair):
    atlas, cms = pair = sqlite_pair
    cms.add_scope("atlas.theirs")
    cms.publish_dataset("atlas.theirs", "early")
    foreign_links.grant(atlas, "cms", "atlas.theirs", ALL)
    run(pair)
    assert "early" not in signed(cms)
    release(pair, Did("atlas.theirs", "early"))
    assert "early.f0" in signed(cms)


@pytest.mark.postgres
def test_it_holds_for_a_row_that_is_parked_when_the_grant_comes(prepared_postgresql, tmp_path, monkeypatch):
    monkeypatch.setattr(lock_waits, "LONG_WAIT_S", 0.02)
    with prepared_postgresql.copied(tmp_path) as members:
        atlas, cms = pair = edit(members[:2])
        set_meta(cms, RECORD, {"note": "local.note"})
        set_meta(atlas, RECORD, {"project": "new"})
        with cms.session() as session:
            session.execute(text("UPDATE dids SET accessed_at = now() WHERE name = 'd'"))
            settle(pair)
            foreign_links.grant(atlas, "cms", SCOPE, ALL)
            settle(pair)
            assert RECORD in cms.parked()
        run(pair)
        assert "'local" not in signed(cms).replace("'localhost", "")
        assert "local.note" not in signed(cms)
        assert cms.query("SELECT project, campaign FROM dids WHERE name = 'd'") == [("new", "local")]


@pytest.mark.long
def test_an_upgraded_grantee_withholds_nothing_that_it_was_allowed_to_do(sqlite_pair):
    atlas, cms = pair = sqlite_pair
    atlas.publish_dataset(SCOPE, "d")
    foreign_links.grant(atlas, "cms", SCOPE, VERB_SETS["write"])
    atlas.work()
    cms.fetch(atlas)
    with old_node(next(commit for commit, version in released.RELEASES.items() if version == "0.6.0")) as old:
        old(cms, "run")
        old(cms, "share", "cms", SCOPE)
        set_meta(cms, RECORD, {"campaign": "signed"})
        foreign_links.collection(cms, Did(SCOPE, "made"), foreign_links.files(cms, SCOPE, "signed"))
        old(cms, "run")
    set_meta(cms, RECORD, {"project": "while-off"})
    foreign_links.attach(cms, Did(SCOPE, "made"), foreign_links.files(cms, SCOPE, "while-off"))

    for step in (run, grant):  # the upgrade, and then a wider grant
        step(pair, shared=("cms", SCOPE))
        assert not listed(cms)
        assert atlas.children(SCOPE, "made") == {"signed", "while-off"}
        assert atlas.query("SELECT campaign, project FROM dids WHERE name = 'd'") == [("signed", "while-off")]


def test_a_grant_compares_only_its_scope_and_only_once(sqlite_pair):
    atlas, _ = pair = sqlite_pair
    costs, real = [], new_grants._NewGrants.withhold_changes
    atlas.publish_dataset("atlas.private", "small")
    with patch.object(new_grants._NewGrants, "withhold_changes", lambda self: costs.append(calls(lambda: real(self)))):
        for verb, others in (("meta", 1), ("close", 1), ("attach", 200)):
            atlas.publish_dataset(SCOPE, verb, others)
            settle(pair)
            foreign_links.grant(atlas, "cms", "atlas.private", [verb])
            run(pair)
    _, beside_few, beside_many = costs
    assert beside_many < 1.1 * beside_few


def test_a_dataset_that_was_erased_before_the_grant_keeps_its_values_at_its_home(sqlite_pair):
    atlas, cms = pair = sqlite_pair
    atlas.add_did(*RECORD.names)
    set_meta(atlas, RECORD, {"campaign": "theirs"})
    settle(pair)
    cms.delete_did(*RECORD.names)
    grant(pair)
    assert (campaign(atlas), RECORD in atlas.catalogue()) == ("theirs", True)
    assert str(RECORD) in listed(cms)
    # The row is missing, so each field that the home states later would count as removed too.
    later = [Retract(Attribute(RECORD, "project"))]
    with cms.bridge.database.reading() as tx:
        assert BeforeGrant(tx).left_out_of(later) == []


def test_later_acts_are_published_unless_they_name_what_was_made_before(pair):
    atlas, cms = pair
    grant(pair)
    cms.set_open_data(SCOPE, "e", doi="10.5072/LATER.1")
    atlas.add_did(SCOPE, "open")
    settle(pair)
    foreign_links.attach(cms, Did(SCOPE, "open"), [Did(SCOPE, "local.skim"), Did(SCOPE, "d.f1")])
    run(pair)
    assert ("LATER.1" in signed(cms), atlas.children(SCOPE, "open")) == (True, {"d.f1"})
    assert {text for text in listed(cms) if text.endswith("in atlas:open")} == {"atlas:local.skim in atlas:open"}
    # A large drain has the link and its file in different parts. A retraction shows nothing new.
    link = Attachment(Did(SCOPE, "e"), Did(SCOPE, "local.skim"))
    with cms.bridge.database.reading() as tx:
        assert BeforeGrant(tx).left_out_of([Assert(link, True), Retract(link)]) == [Retract(link)]


EARLIER_CHANGES = {
    "a field is set": "UPDATE dids SET campaign = 'local' WHERE name = 'f'",
    "a field is unset": "UPDATE dids SET campaign = NULL WHERE name = 'f'",
    "another size": "UPDATE dids SET bytes = 11 WHERE name = 'f'",
}


@pytest.mark.parametrize("earlier", EARLIER_CHANGES)
def test_one_earlier_change_holds_back_no_later_publication(sqlite_pair, earlier):
    atlas, cms = pair = sqlite_pair
    (file,) = foreign_links.files(atlas, SCOPE, "f")
    set_meta(atlas, file, {"campaign": "theirs"})
    settle(pair)
    cms.edit(EARLIER_CHANGES[earlier])
    grant(pair)
    foreign_links.make_public(cms, file)
    cms.set_open_data(*file.names, doi="10.5072/LATER.1")
    cms.bridge.work(cms.now_ms)  # one changeset, so that no reader gets the record without its DOI
    atlas.fetch(cms)
    atlas.work()
    assert atlas.query("SELECT campaign, bytes FROM dids WHERE name = 'f'") == [("theirs", 10)]
    assert atlas.query("SELECT doi FROM dids_opendata_doi") == [("10.5072/LATER.1",)]


def test_a_leftover_keeps_only_its_earlier_values_to_itself_when_it_returns(sqlite_pair):
    atlas, cms = pair = sqlite_pair
    atlas.publish_dataset(*RECORD.names, files=1)
    settle(pair)
    mirror(cms, RECORD)
    withdraw(atlas, RECORD)
    settle(pair)
    set_meta(cms, RECORD, {"campaign": "local"})
    grant(pair)
    cms.bridge.share([SCOPE])  # this releases only what was made here
    withdraw(atlas, RECORD, undo=True)
    settle(pair)
    set_meta(cms, RECORD, {"project": "later"})
    run(pair)
    assert atlas.query("SELECT campaign, project FROM dids WHERE name = 'd'") == [(None, "later")]


def test_the_values_of_a_file_stay_local_when_the_home_shares_the_same_file(pair):
    atlas, cms = pair
    set_meta(cms, Did(SCOPE, "local.skim"), {"campaign": "local"})
    grant(pair)
    atlas.add_files(SCOPE, ["local.skim"])
    run(pair)
    assert atlas.query("SELECT campaign FROM dids WHERE name = 'local.skim'") == [(None,)]
    assert "campaign atlas:local.skim" in listed(cms)


def test_the_erasure_of_a_private_twin_is_not_listed_and_lets_the_shared_did_in(sqlite_pair):
    atlas, cms = pair = sqlite_pair
    cms.add_did(*RECORD.names)
    atlas.add_did(*RECORD.names)
    set_meta(atlas, RECORD, {"campaign": "theirs"})
    grant(pair)
    cms.delete_did(*RECORD.names)
    settle(pair)
    assert str(RECORD) not in listed(cms)
    run(pair)
    assert (campaign(atlas), campaign(cms), listed(cms)) == ("theirs", "theirs", set())


def test_a_private_twin_stays_local_when_the_shared_did_has_gone(sqlite_pair):
    atlas, cms = pair = sqlite_pair
    foreign_links.collection(cms, RECORD, foreign_links.files(cms, "cms.private", "local.own"))
    set_meta(cms, RECORD, {"campaign": "local"})
    atlas.add_did(*RECORD.names)
    grant(pair)
    atlas.delete_did(*RECORD.names)
    run(pair)
    assert (atlas.names(SCOPE), "local" in signed(cms).replace("localhost", "")) == (set(), False)


def test_an_own_file_that_was_detached_between_two_grants_stays_at_the_home(sqlite_pair):
    atlas, cms = pair = sqlite_pair
    atlas.publish_dataset(*RECORD.names, files=1)
    grant(pair)
    change(cms, RECORD, attach=(own := foreign_links.files(cms, "cms.private", "own")))
    settle(pair)
    foreign_links.revoke(atlas, SCOPE)
    run(pair)
    change(cms, RECORD, detach=own)
    grant(pair)
    change(cms, RECORD)
    run(pair)
    assert atlas.children(*RECORD.names) == {"d.f0", "own"}


def test_a_dataset_is_released_with_its_links_to_shared_files(pair):
    atlas, cms = pair
    made = foreign_links.collection(cms, Did(SCOPE, "local.set"), [Did(SCOPE, "d.f1")])
    grant(pair)
    release(pair, made)
    assert atlas.children(*made.names) == {"d.f1"}
