"""Tests that "complete" is said of data that were compared, and only of these (R7.9)."""

from __future__ import annotations

import logging
import re

import pytest
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.core import replica, rse, rule
from rucio.db.sqla.constants import BadFilesStatus, DIDType
from sqlalchemy import event

from nsync.core.namespace.keys import Did
from nsync.curation import did_list
from nsync.node import follow_up
from nsync.rucio_bridge.completeness.verdicts import CurrentVerdicts
from nsync.wiring import EXTENSIONS
from tests.support.bridge.curating import (
    PUBLIC,
    causes,
    columns_of,
    compare,
    key,
    says,
    set_meta,
    set_open_data,
    settle_and_compare,
    status,
    verdict,
    withheld_at,
)
from tests.support.databases.instances import ROOT
from tests.support.databases.stored_pairs import stored_pair
from tests.support.fixed_keys import CHARTER
from tests.support.plugins.repetitions import sampled
from tests.support.scenarios.user_actions import undertaker

pytestmark = [pytest.mark.postgres]

D = Did("atlas", "d")
FILE = Did("atlas", "d.f0")
DAY_MS = 86_400_000


@stored_pair()
def whole(pair):
    """Provides atlas and cms with a public dataset that is complete at both."""
    pair[0].publish_dataset("atlas", "d")
    set_meta(pair[0], FILE, {"project": "data15"})
    assert causes(pair, D) == ["", ""]


def listed(at, **wanted):
    with at.bridge.database.reading() as tx:
        found = did_list.dids(tx.connection, CHARTER, did_list.DidFilter(**wanted), CurrentVerdicts(tx))
        return {one.did.name: (one.here, one.cause) for one in found}


def declare_bad(at, name="DISK", did=FILE):
    with at.session() as session:
        bad = [{**key(did), "rse_id": rse.get_rse_id(name, session=session), "rse": name}]
        assert not replica.declare_bad_file_replicas(bad, "disk died", ROOT, BadFilesStatus.BAD, session=session)


def lose(at):
    """Does what the necromancer does with a bad replica that has no other copy."""
    declare_bad(at)
    with at.session() as session:
        rule.update_rules_for_lost_replica(**key(FILE), rse_id=rse.get_rse_id("DISK", session=session), session=session)


def expire(at, did=D):
    set_meta(at, did, {"lifetime": -86_400})
    undertaker(at)


def public_container(at, name, *children):
    at.add_did("atlas", name, DIDType.CONTAINER)
    at.attach("atlas", name, [("atlas", child) for child in children])
    at.set_open("atlas", name, False)
    at.add_open_data("atlas", name)
    set_open_data(at, Did("atlas", name), state=PUBLIC)
    return Did("atlas", name)


def change_rse(at, name, change):
    with at.session() as session:
        change(rse.get_rse_id(name, session=session), session=session)


def switch_off(rse_id, session):
    rse.update_rse(rse_id, {"availability_read": False}, session=session)


def attach_own(at):
    at.add_files("cms", ["own"])
    at.set_open("atlas", "d", True)
    at.attach("atlas", "d", [("cms", "own")])


FAULTS = {
    "a bad replica": (lambda atlas, cms: declare_bad(atlas), "unreadable", "unreadable"),
    "a lost file": (lambda atlas, cms: lose(atlas), "lost", "lost"),
    "a reaped file": (lambda atlas, cms: atlas.delete_replicas("atlas", [FILE.name]), "lost", "lost"),
    "an expired file": (lambda atlas, cms: expire(atlas, FILE), "lost", "lost"),
    "an RSE that is not lent": (
        lambda atlas, cms: change_rse(
            atlas, "DISK", lambda id_, session: rse.del_rse_attribute(id_, "OpenData", session=session)
        ),
        "unreadable",
        "unreadable",
    ),
    "an RSE that is off at the peer": (lambda atlas, cms: change_rse(cms, "ATLAS_DISK", switch_off), "", "unreadable"),
    "a bad replica at the peer": (lambda atlas, cms: declare_bad(cms, "ATLAS_DISK"), "", "unreadable"),
    "the undertaker of the peer": (lambda atlas, cms: expire(cms), "", "removed"),
    "a file detached at the peer": (lambda atlas, cms: cms.detach("atlas", "d", [FILE[1:]]), "", "removed"),
    "a file attached at the peer": (lambda atlas, cms: attach_own(cms), "", "edited"),
    "a value edited at the peer": (lambda atlas, cms: set_meta(cms, FILE, {"project": "other"}), "", "edited"),
    "a checksum edited at the peer": (lambda atlas, cms: set_meta(cms, FILE, {"adler32": "0000beef"}), "", "edited"),
}


@pytest.mark.parametrize("fault", sampled(["a lost file", "the undertaker of the peer"], FAULTS))
def test_a_dataset_is_incomplete_with_its_cause(whole, fault, caplog):
    atlas, cms = whole
    happen, *expected = FAULTS[fault]
    happen(atlas, cms)
    assert "everywhere" not in says(atlas, whole)
    assert "everywhere" not in says(cms, whole), "not even before it is looked at"
    with caplog.at_level(logging.WARNING):
        assert causes(whole, D) == expected
    assert "atlas:d is incomplete here" in caplog.text
    assert listed(cms) == {"d": ("incomplete", expected[1])}
    acting = atlas if expected[0] else cms
    for at in whole:
        summary = status(at, whole)
        assert summary.exit_code == (4 if at is acting else 0)
        assert "everywhere" not in says(at, whole)
        # One line, also if both members lack the file.
        (line,) = [one for one in (*summary.problems, *summary.notes) if one.code.startswith("incomplete")]
        assert line.code == ("incomplete" if verdict(at, D).cause else "incomplete-at-peer")
        assert "atlas:d" in line.text


def test_a_peer_that_names_no_incomplete_collection_is_reported_without_a_name(whole):
    atlas, cms = whole
    atlas.add_scope("homeless")
    atlas.publish_dataset("homeless", "embargoed")
    settle_and_compare(whole)
    (note,) = [one.text for one in status(cms, whole).notes if one.code == "incomplete-at-peer"]
    assert note.startswith("atlas reports 1 incomplete collection.")


def test_everywhere_needs_the_word_of_each_peer(whole):
    atlas, cms = whole
    assert "1 public dataset, complete everywhere · nothing to do" in says(atlas, whole)
    set_meta(atlas, D, {"campaign": "mc23"})
    assert listed(atlas) == {"d": ("not compared", "due")}
    atlas.work()
    cms.fetch(atlas)
    cms.work()
    compare(cms)
    assert verdict(cms, D).cause == "unstated", "the new rows are not compared with the old inventory"
    compare(atlas)
    for step in (lambda: cms.fetch(atlas), cms.work, lambda: compare(cms)):
        assert "complete here, and cms still catching up" in says(atlas, whole)
        step()
    assert "complete everywhere" in says(atlas, whole)
    assert "complete everywhere" in says(cms, whole)


@pytest.mark.long
def test_the_advice_makes_it_complete_again(whole):
    atlas, cms = whole
    expire(cms)
    assert causes(whole, D) == ["", "removed"]
    cms.bridge.repair_drift("atlas", cms.now_ms)
    assert causes(whole, D) == ["", ""]
    lose(atlas)
    assert causes(whole, D) == ["lost", "lost"]
    atlas.set_open("atlas", "d", True)
    atlas.set_open("atlas", "d", False)
    assert causes(whole, D) == ["", ""]
    atlas.detach("atlas", "d", [("atlas", "d.f1")])  # a curator's decision is no loss
    assert causes(whole, D) == ["", ""]
    assert verdict(cms, D).files == 1


@pytest.mark.parametrize("expired", [FILE, pytest.param(D, marks=pytest.mark.long)], ids=str)
def test_a_loss_to_the_undertaker_stays_until_the_home_accepts_it(whole, expired):
    atlas, _ = whole
    top, holder = public_container(atlas, "top", "d"), "top" if expired == D else "d"
    assert causes(whole, top) == ["", ""]
    expire(atlas, expired)
    assert causes(whole, top) == ["lost", "lost"]
    undertaker(atlas)  # its second round leaves no trace of the lifetime
    set_meta(atlas, top, {"project": "compare again"})
    assert causes(whole, top) == ["lost", "lost"]
    atlas.set_open("atlas", holder, True)
    atlas.set_open("atlas", holder, False)
    assert causes(whole, top) == ["", ""]


@pytest.mark.parametrize("by_undertaker", [True, False])
def test_a_node_that_was_down_tells_the_undertaker_from_a_curator(whole, by_undertaker):
    atlas, _ = whole
    if by_undertaker:
        expire(atlas, FILE)
        undertaker(atlas)
    else:
        atlas.detach(*D.names, [FILE.names])
    assert causes(whole, D) == ["lost" if by_undertaker else ""] * 2


def test_the_reaper_of_one_file_takes_its_whole_dataset_out_of_the_containers(whole):
    atlas, _ = whole
    for name in ("second", "third"):
        atlas.publish_dataset("atlas", name)
    inner = public_container(atlas, "inner", "d", "second", "third")
    public_container(atlas, "beside", "second")
    outer = public_container(atlas, "outer", "inner", "beside")
    atlas.detach("atlas", "inner", [("atlas", "third")])  # a curator's decision is no loss
    assert causes(whole, inner) == causes(whole, outer) == ["", ""]

    atlas.delete_replicas("atlas", [FILE.name])

    assert (atlas.children("atlas", "inner"), atlas.children("atlas", "outer")) == ({"second"}, {"beside"})
    assert causes(whole, inner) == causes(whole, outer) == ["lost", "lost"]
    atlas.set_open("atlas", "inner", True)
    atlas.attach("atlas", "inner", [D[1:]])
    for name, is_open in (("inner", False), ("d", True), ("d", False)):
        atlas.set_open("atlas", name, is_open)
    assert causes(whole, inner) == ["", ""]
    assert causes(whole, outer) == ["lost", "lost"]


def test_a_public_container_that_the_reaper_has_erased_is_noted_for_a_week(whole):
    atlas, _ = whole

    def noted():
        causes(whole, D)
        return [one.text for one in status(atlas, whole).notes if one.code == "erased"]

    public_container(atlas, "top", "d")
    assert noted() == []
    atlas.delete_replicas("atlas", [FILE.name])
    assert "top" not in atlas.names("atlas")
    (text,) = noted()
    assert text.startswith("atlas:top ")
    atlas.now_ms += 6 * DAY_MS
    assert noted()
    atlas.now_ms += DAY_MS
    assert noted() == []


def test_a_file_in_an_archive_can_be_read_only_if_the_archive_is_shared(whole):
    atlas, _ = whole
    zipped, box = Did("atlas", "zipped"), ("atlas.private", "box.zip")
    atlas.add_files("atlas.private", ["box.zip"])
    with atlas.session() as session:
        inside = [{"scope": InternalScope("atlas"), "name": "inside", "bytes": 1, "adler32": "00000001"}]
        core_did.attach_dids(InternalScope(box[0]), box[1], inside, ROOT, session=session)
    for did, child in ((zipped, ("atlas", "inside")), (Did("atlas", "boxes"), box)):
        atlas.add_did(*did[1:])
        atlas.attach(*did[1:], [child])
        atlas.set_open(*did[1:], False)
        atlas.add_open_data(*did[1:])
        set_open_data(atlas, did, state=PUBLIC)
        assert causes(whole, zipped) == ["unreadable" if did == zipped else ""] * 2
        assert did != zipped or all("archive" in verdict(at, zipped).fix for at in whole)
    declare_bad(atlas, did=Did(*box))
    assert causes(whole, zipped) == ["unreadable"] * 2


@pytest.mark.long
def test_the_advice_names_the_side_that_has_switched_off(whole):
    _, cms = whole
    change_rse(cms, "ATLAS_DISK", switch_off)
    assert causes(whole, D) == ["", "unreadable"]
    assert verdict(cms, D).fix.endswith("rucio rse update ATLAS_DISK --key availability_read --value True")


def test_the_advised_repair_keeps_the_keys_of_local_users(whole):
    _, cms = whole
    other = Did("atlas", "d.f1")
    set_meta(cms, FILE, {"project": "edited", "campaign": "ours"})
    set_meta(cms, other, {"campaign": "ours"})
    assert causes(whole, D) == ["", "edited"]
    assert "nsync diff atlas --repair'" in verdict(cms, D).fix
    repaired = cms.bridge.repair_drift("atlas", cms.now_ms, keeps_local_keys=True)
    assert (repaired.written, repaired.left) == ((FILE,), {})
    assert causes(whole, D) == ["", ""]
    assert [columns_of(cms, did)["campaign"] for did in (FILE, other)] == ["ours", "ours"]
    assert cms.bridge.repair_drift("atlas", cms.now_ms).written == (FILE, other)
    assert columns_of(cms, FILE)["campaign"] is None


@pytest.mark.long
def test_a_file_of_an_impossible_size_is_listed_with_advice_that_works(whole):
    atlas, _ = whole
    huge = Did("atlas.private", "huge")
    atlas.publish_dataset(*huge[1:])
    atlas.edit(f"UPDATE dids SET bytes = {2**50 + 1} WHERE name = 'huge.f0'")
    assert causes(whole, huge) == ["withheld", "withheld"]
    ((code, reason),) = {(row.code, row.reason) for row in withheld_at(atlas)}
    assert code == "size"
    assert str(2**50 + 1) in reason
    assert "2^50" in reason
    atlas.detach(*huge[1:], [("atlas.private", "huge.f0")])
    assert causes(whole, huge) == ["", ""]
    assert withheld_at(atlas) == []


@pytest.mark.long
def test_notes_of_the_peer_and_what_it_hides_are_no_fault(whole):
    _, cms = whole
    set_meta(cms, FILE, {"campaign": "ours"})
    assert causes(whole, D) == ["", ""]
    cms.bridge.hide(Did("atlas", "d.f1"), cms.now_ms)
    assert causes(whole, D) == ["", "hidden"]
    assert [status(at, whole).exit_code for at in whole] == [0, 0]
    assert "not compared at cms" in says(whole[0], whole)
    cms.bridge.unhide(Did("atlas", "d.f1"))
    cms.bridge.retry_parked(cms.now_ms)
    assert causes(whole, D) == ["", ""]


def test_a_change_that_no_trigger_has_reported_is_found_by_the_peer(whole):
    atlas, cms = whole
    atlas.edit("UPDATE dids SET campaign = 'unseen' WHERE name = 'd.f1'", unheard=True)
    set_meta(atlas, Did("atlas", "d.f0"), {"project": "seen"})  # in the same range
    assert causes(whole, D) == ["", "differs"]
    assert "nsync bridge audit" in verdict(cms, D).fix
    assert [["nsync bridge audit" in one.text for one in status(at, whole).problems] for at in whole] == [[True], []]


@pytest.mark.long
def test_a_conflict_is_named_before_the_home_has_heard_of_it(whole):
    atlas, cms = whole
    for one in whole:
        one.publish_dataset(one.name, "paper", doi="10.5072/BOTH")
        one.work()
        compare(one)
    atlas.pull(cms.bridge.peer_log.heads(), cms)
    atlas.work()
    compare(atlas)
    found = verdict(atlas, Did("cms", "paper"))
    assert (found.cause, found.fix) == ("conflict", "give cms:paper a DOI of its own")


def test_a_change_during_the_comparison_voids_its_result(whole):
    atlas, _ = whole
    set_meta(atlas, D, {"project": "one"})
    atlas.work()
    results = follow_up.read(atlas.bridge, EXTENSIONS)
    declare_bad(atlas)
    follow_up.record(atlas.bridge, EXTENSIONS, results, atlas.now_ms)
    assert verdict(atlas, D).cause == "due"
    assert atlas.catalogue()[D].inventory is None


@pytest.mark.long
def test_a_container_is_compared_at_any_depth_with_foreign_data_and_archives(whole):
    atlas, cms = whole
    top = Did("cms", "top")
    cms.add_files("cms", ["box.zip"])
    cms.add_did("cms", "zips")
    cms.attach("cms", "zips", [("cms", "box.zip")])
    with cms.session() as session:
        inside = [{"scope": InternalScope("cms"), "name": "inside", "bytes": 1, "adler32": "00000001"}]
        core_did.attach_dids(InternalScope("cms"), "box.zip", inside, ROOT, session=session)
    for name, children in (("middle", [("cms", "zips"), ("atlas", "d")]), ("top", [("cms", "middle")])):
        cms.add_did("cms", name, DIDType.CONTAINER)
        cms.attach("cms", name, children)
    cms.set_open("cms", "top", False)
    cms.add_open_data("cms", "top")
    set_open_data(cms, top, state=PUBLIC)
    set_meta(cms, FILE, {"campaign": "a note of cms"})
    assert causes(whole, top) == ["", ""]
    assert verdict(atlas, top).files == 5
    assert listed(atlas, scope="cms", everything=True)["inside"] == ("complete", "")
    declare_bad(atlas)
    assert causes(whole, top) == ["unreadable", "unreadable"]
    files = listed(cms, scope="atlas", everything=True)
    assert (files["d.f0"], files["d.f1"]) == (("incomplete", "unreadable"), ("complete", ""))


@pytest.mark.long
def test_a_rucio_without_json_is_not_complete(prepared_mixed, tmp_path):
    with prepared_mixed.copied(tmp_path) as made:
        made[0].publish_dataset("atlas", "d")
        assert causes(made, D) == ["", "", ""]
        set_open_data(made[0], D, meta={"title": "t"})
        assert causes(made, D) == ["", "", "no-json"]


@pytest.mark.long
def test_status_reads_no_row_of_a_file(whole):
    atlas, _ = whole
    asked = []
    event.listen(atlas.engine, "before_cursor_execute", lambda *given: asked.append(given[2]))
    status(atlas, whole)
    of_files = re.compile(r"(FROM|JOIN) (\w+\.)?(contents|replicas|did_meta|nsync_did|nsync_about)\b")
    assert len(asked) > 10
    assert [
        sql for sql in asked if of_files.search(sql) and "WHERE FALSE" not in sql and "nsync_returned" not in sql
    ] == []


@pytest.mark.long
def test_what_only_the_lan_of_the_home_can_read_is_incomplete_there(pair):
    atlas, _ = pair
    atlas.publish_dataset("atlas", "lan")
    assert causes(pair, Did("atlas", "lan")) == ["", ""]
    atlas.edit("UPDATE rse_protocols SET read_wan = NULL, read_lan = 1, third_party_copy_read = NULL")
    assert causes(pair, Did("atlas", "lan")) == ["unreadable", "unreadable"]
