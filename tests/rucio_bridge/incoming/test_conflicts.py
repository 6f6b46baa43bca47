"""Tests of conflicts: all instances show one winner, and the loser keeps its own rows (R3.6, R5.7,
R6.1-R6.7, R7.6).

A conflict or the reason of a parked row says what has happened.
"""

from __future__ import annotations

import pytest
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.core.rse import add_rse
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace.keys import Attachment, Did, Replica, Rse
from tests.support.bridge.foreign_links import collection, container, files, make_public, public_files
from tests.support.bridge.parking import left_by_a_pilot
from tests.support.databases.instances import ROOT, Instance, settle
from tests.support.merge_rules import DOI_RULE
from tests.support.web.guest_server import serving

SHARED = "atlas.shared"


def sizes(instances: list[Instance], name: str, scope: str = SHARED) -> list[list[int]]:
    query = "SELECT bytes FROM dids WHERE scope = :s AND name = :n"
    return [[size for (size,) in instance.query(query, s=scope, n=name)] for instance in instances]


def names_in(instance: Instance, scope: str) -> set[str]:
    return {name for (name,) in instance.query("SELECT name FROM dids WHERE scope = :s", s=scope)}


def dois(instance: Instance) -> dict[str, str]:
    return {name: doi for name, doi in instance.query("SELECT name, doi FROM dids_opendata_doi")}


def shown_dois(instance: Instance) -> dict[str, str | None]:
    return {
        fact.name: entry.doi
        for fact, entry in instance.catalogue().items()
        if isinstance(fact, Did) and isinstance(entry, DidEntry)
    }


# ---- what collections hold (test_invariants.py tests the content of files)


def test_a_container_holds_datasets_or_containers_and_not_both(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    atlas.add_did(SHARED, "c", DIDType.CONTAINER)
    settle(federation)
    cms.add_did(SHARED, "d")
    cms.attach(SHARED, "c", [(SHARED, "d")])
    belle2.add_did(SHARED, "e", DIDType.CONTAINER)
    belle2.attach(SHARED, "c", [(SHARED, "e")])
    settle(federation)
    assert len(atlas.children(SHARED, "c")) == 1
    assert atlas.rows() == cms.rows() == belle2.rows()


def test_a_replica_of_another_size_than_its_file_is_not_shared(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    atlas.add_files(SHARED, ["f1"], 1, "00000001")
    settle(sqlite_pair)
    cms.add_files(SHARED, ["f1"], 2, "00000002")  # Rucio accepts this replica, though the file has one byte
    settle(sqlite_pair)
    assert Replica(Did(SHARED, "f1"), Rse("cms", "DISK")) not in atlas.catalogue()


# ---- DOIs


def test_of_two_dids_with_one_doi_the_one_that_its_delegate_saw_first_bears_it(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    doi = "10.5072/CMS.1"
    belle2.publish_dataset("belle2", "late", doi=doi)
    belle2.work()
    atlas.now_ms += 3_600_000
    for instance in federation:
        instance.now_ms = max(instance.now_ms, atlas.now_ms)
    atlas.publish_dataset("atlas", "seen", doi=doi)
    atlas.work()
    cms.fetch(atlas)
    cms.work()
    cms.add_files("cms", ["acknowledgement"])
    cms.work()
    settle(federation)
    for instance in federation:
        assert {name: doi for name, doi in shown_dois(instance).items() if doi} == {"seen": doi}
        assert [c.rule for c in instance.conflicts()[Did("belle2", "late")]] == [DOI_RULE]


def test_a_doi_that_its_bearer_gives_up_goes_to_the_next(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    doi = "10.5072/CMS.1"
    cms.publish_dataset("cms", "d1", doi=doi)
    belle2.publish_dataset("belle2", "d2", doi=doi)
    settle(federation)
    winner = {name for name, found in shown_dois(atlas).items() if found == doi}
    assert winner == {"d1"}  # cms owns the prefix, and published this before it saw d2
    assert [{n for n, d in shown_dois(instance).items() if d} for instance in federation] == [winner] * 3
    assert [[c.rule for c in instance.conflicts()[Did("belle2", "d2")]] for instance in federation] == [[DOI_RULE]] * 3
    assert dois(atlas) == dois(cms) == {"d1": doi}
    assert dois(belle2) == {"d2": doi}  # a local row is not overwritten
    assert f"give {Did('belle2', 'd2')} another DOI" in belle2.parked()[Did("cms", "d1")]
    cms.set_open_data("cms", "d1", doi="10.5072/CMS.2")
    settle(federation)
    for instance in federation:
        instance.bridge.retry_parked(instance.now_ms)
    settle(federation)
    assert [dois(instance) for instance in federation] == [{"d1": "10.5072/CMS.2", "d2": doi}] * 3
    assert [instance.conflicts() for instance in federation] == [{}] * 3
    assert belle2.parked() == {}
    assert atlas.rows() == cms.rows() == belle2.rows()


# ---- what does not fit is parked


def test_a_private_scope_of_the_same_name_parks_the_whole_changeset_and_nothing_else(
    federation: list[Instance],
) -> None:
    atlas, cms, belle2 = federation
    cms.add_files("cms", ["before-it"])
    settle(federation)
    belle2.add_scope("cms.new")  # a private scope of belle2
    belle2.add_files("cms.new", ["mine"])
    cms.bridge.share(["cms", "cms.new", SHARED])
    cms.add_scope("cms.new")
    cms.add_files("cms.new", ["f1"])
    cms.add_did("cms.new", "d1")
    cms.attach("cms.new", "d1", [("cms.new", "f1")])
    cms.add_files("cms", ["with-it"])
    settle(federation)
    cms.add_files("cms", ["after-it"])
    settle(federation)
    assert names_in(atlas, "cms.new") == {"f1", "d1"}
    assert names_in(belle2, "cms.new") == {"mine"}
    assert names_in(belle2, "cms") == {"before-it", "after-it"}
    waiting = belle2.parked()
    assert Did("cms.new", "d1") in waiting
    assert "cms publishes in the scope cms.new, but" in waiting[Did("cms.new", "d1")]
    assert {Did("cms.new", "f1"), Did("cms.new", "d1"), Did("cms", "with-it")} <= waiting.keys()
    assert Did("cms", "after-it") not in waiting
    assert all(waiting.values())
    # the operator gives the scope to the account of its home
    belle2.delete_replicas("cms.new", ["mine"])
    with belle2.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE scopes SET account = 'nsync-cms' WHERE scope = 'cms.new'")
    assert belle2.bridge.retry_parked(belle2.now_ms).unparked > 0
    assert belle2.parked() == {}
    settle(federation)
    assert atlas.rows() == cms.rows() == belle2.rows()


def test_what_hangs_on_a_parked_did_waits_with_it(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    cms.add_scope("belle2.new")
    cms.add_files("belle2.new", ["mine"])
    belle2.bridge.share(["belle2", "belle2.new", SHARED])
    belle2.add_scope("belle2.new")
    belle2.add_did("belle2.new", "d1")
    settle(federation)
    belle2.add_files("belle2", ["f1"])
    belle2.attach("belle2.new", "d1", [("belle2", "f1")])
    settle(federation)
    assert Attachment(Did("belle2.new", "d1"), Did("belle2", "f1")) in cms.parked()
    assert names_in(atlas, "belle2") >= {"f1"}


def test_a_parked_changeset_stays_whole_when_a_part_of_it_changes(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    cms.add_files("atlas", ["f1"], 7, "00000007")
    left_by_a_pilot(cms, "f1")
    atlas.add_files("atlas", ["f1", "f2"], 1, "00000001")
    atlas.add_did("atlas", "d1")
    atlas.attach("atlas", "d1", [("atlas", "f1"), ("atlas", "f2")])
    settle(federation)
    atlas.set_open("atlas", "d1", False)  # this change fits, but it needs the parked dataset
    settle(federation)
    assert names_in(cms, "atlas") == {"f1"}
    cms.delete_replicas("atlas", ["f1"])
    assert cms.bridge.retry_parked(cms.now_ms).unparked == 1
    assert atlas.rows() == cms.rows() == belle2.rows()


def test_an_rse_of_the_same_name_parks_what_stands_at_it(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    with belle2.session() as session:
        add_rse("CMS_DISK", session=session)
    cms.add_files("cms", ["f1"])
    settle(federation)
    assert "an RSE called 'CMS_DISK' exists here" in belle2.parked()[Rse("cms", "DISK")]
    assert len(belle2.parked()) == 2, "the RSE and the replica"
    assert names_in(atlas, "cms") == names_in(belle2, "cms") == {"f1"}
    with belle2.session() as session:
        session.connection().exec_driver_sql("UPDATE rses SET rse = 'TAPE' WHERE rse = 'CMS_DISK'")
    assert belle2.bridge.retry_parked(belle2.now_ms).unparked > 0
    assert belle2.parked() == {}
    assert atlas.rows() == cms.rows() == belle2.rows()


def test_a_private_did_of_the_same_name_parks_the_shared_one_until_it_is_erased(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    cms.add_files("atlas", ["f1"], 7, "00000007")
    atlas.add_files("atlas", ["f1"], 1, "00000001")
    atlas.add_did("atlas", "d1")
    atlas.attach("atlas", "d1", [("atlas", "f1")])
    settle(federation)
    assert "exists here as a private file of 7 bytes" in cms.parked()[Did("atlas", "f1")]
    assert names_in(cms, "atlas") == {"f1", "d1"}
    assert cms.children("atlas", "d1") == set()
    assert sizes(federation, "f1", "atlas") == [[1], [7], [1]]
    cms.delete_replicas("atlas", ["f1"])
    assert cms.bridge.retry_parked(cms.now_ms).unparked == 1
    assert cms.parked() == {}
    assert atlas.rows() == cms.rows() == belle2.rows()


@pytest.mark.usefixtures("untimed_turns")  # belle2 must apply both changesets in one turn
def test_a_conflict_of_types_ends_when_the_loser_erases_its_did(federation: list[Instance]) -> None:
    atlas, cms, _ = federation
    atlas.add_did(SHARED, "clash")
    cms.add_did(SHARED, "clash", DIDType.CONTAINER)
    settle(federation)
    assert cms.conflicts()
    assert cms.parked()
    cms.delete_did(SHARED, "clash")
    cms.work()
    cms.bridge.retry_parked(cms.now_ms)
    settle(federation)
    for instance in federation:
        assert instance.query("SELECT did_type FROM dids WHERE name = 'clash'") == [("D",)]
        assert not instance.conflicts()
        assert not instance.parked()


def test_a_third_member_that_wrote_the_loser_first_shows_neither_until_it_erases_the_row(federation):
    atlas, cms, belle2 = federation
    clash = Did(SHARED, "clash")
    make_public(atlas, collection(atlas, clash, files(atlas, "atlas", "won")))
    atlas.work()
    cms.publish_dataset("cms", "lost", 1)
    container(cms, clash, [Did("cms", "lost")])
    settle([cms, belle2])
    settle(federation)
    assert belle2.query("SELECT did_type FROM dids WHERE name = 'clash'") == [("C",)]
    assert "or erase it" in belle2.parked()[clash]
    with serving(belle2) as client:
        assert client.get(f"/nsync/public/record?scope={SHARED}&name=clash").status_code == 503
    belle2.delete_did(SHARED, "clash")
    belle2.work()
    belle2.bridge.retry_parked(belle2.now_ms)
    settle(federation)
    assert not belle2.parked()
    assert public_files(belle2, clash) == public_files(atlas, clash) == {Did("atlas", "won")}


# ---- what local users depend on


def locks(instance: Instance) -> list[tuple[object, ...]]:
    return sorted(instance.query("SELECT scope, name, rule_id, state FROM locks"))


def with_a_rule(federation: list[Instance]) -> str:
    """Gives belle2 a rule on dataset d1 of cms, and the replicas that the rule asks for. Returns
    the id of the rule."""
    _, cms, belle2 = federation
    cms.add_files("cms", ["f1", "f2"])
    cms.add_did("cms", "d1")
    cms.attach("cms", "d1", [("cms", "f1"), ("cms", "f2")])
    settle(federation)
    belle2.add_files("cms", ["f1", "f2"])  # the copies that its conveyor makes
    belle2.work()
    rule = belle2.add_rule("cms", "d1")
    belle2.work()
    assert len(locks(belle2)) == 2
    return rule


def test_a_local_rule_survives_that_its_data_are_detached(federation: list[Instance]) -> None:
    _, cms, belle2 = federation
    rule = with_a_rule(federation)
    held = locks(belle2)
    cms.detach("cms", "d1", [("cms", "f1")])
    settle(federation)
    assert locks(belle2) == held
    assert belle2.query("SELECT id FROM rules") == [(rule,)]
    assert belle2.children("cms", "d1") == {"f2"}
    # Rucio's judge evaluates the rule, as after a local detach
    assert belle2.query("SELECT count(*) FROM updated_dids WHERE name = 'd1'") != [(0,)]


def test_a_local_rule_survives_that_its_data_are_removed(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    rule = with_a_rule(federation)
    held = locks(belle2)
    cms.delete_did("cms", "d1")
    cms.delete_replicas("cms", ["f1", "f2"])
    settle(federation)
    assert names_in(cms, "cms") == names_in(atlas, "cms") == set()
    assert locks(belle2) == held
    assert belle2.query("SELECT id FROM rules") == [(rule,)]
    assert names_in(belle2, "cms") == {"d1", "f1", "f2"}
    assert (
        len(
            belle2.query(
                "SELECT name FROM replicas r JOIN rses s ON s.id = r.rse_id WHERE s.rse = 'DISK' AND r.scope = 'cms'"
            )
        )
        == 2
    )
    # nsync lists what stays, with the reason
    assert belle2.parked().keys() == {Did("cms", name) for name in ("d1", "f1", "f2")}
    belle2.set_open("cms", "d1", False)  # what only stays here is never published again
    settle(federation)
    assert names_in(atlas, "cms") == set()


def test_what_a_local_user_follows_stays_for_them(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    cms.publish_dataset("cms", "d1")
    settle(federation)
    with belle2.session() as session:
        core_did.add_did_to_followed(InternalScope("cms"), "d1", ROOT, session=session)
    cms.delete_did("cms", "d1")
    settle(federation)
    assert "d1" not in names_in(atlas, "cms")
    assert "d1" in names_in(belle2, "cms")
    assert "local followers hold it" in belle2.parked()[Did("cms", "d1")]
    assert belle2.query("SELECT state FROM dids_opendata WHERE name = 'd1'") == [("S",)]


def test_a_local_rule_covers_what_is_attached_later(federation: list[Instance]) -> None:
    _, cms, belle2 = federation
    with_a_rule(federation)
    belle2.query("SELECT 1")
    with belle2.engine.begin() as connection:
        connection.exec_driver_sql("DELETE FROM updated_dids")
    cms.add_files("cms", ["f3"])
    cms.attach("cms", "d1", [("cms", "f3")])
    settle(federation)
    assert belle2.query("SELECT name, rule_evaluation_action FROM updated_dids") == [("d1", "A")]
    assert belle2.query("SELECT child_name FROM contents WHERE child_name = 'f3' AND rule_evaluation") == [("f3",)]


# ---- removal


def test_what_a_grantee_made_and_removed_leaves_the_home_too(federation: list[Instance]) -> None:
    cms = federation[1]
    cms.add_did(SHARED, "d1")
    settle(federation)
    assert ["d1" in names_in(instance, SHARED) for instance in federation] == [True] * 3
    cms.delete_did(SHARED, "d1")
    settle(federation)
    assert ["d1" in names_in(instance, SHARED) for instance in federation] == [False] * 3


def test_what_a_grantee_removed_does_not_take_the_homes_own_row_along(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    atlas.bridge.share(["atlas"])  # atlas owns atlas.shared, and does not share it
    atlas.add_did(SHARED, "d1")
    settle(sqlite_pair)
    cms.add_did(SHARED, "d1")
    settle(sqlite_pair)
    cms.delete_did(SHARED, "d1")
    settle(sqlite_pair)
    assert atlas.query("SELECT account FROM dids WHERE name = 'd1'") == [("root",)]


def test_a_suspended_dataset_is_published_again(federation: list[Instance]) -> None:
    cms = federation[1]
    cms.publish_dataset("cms", "d1")
    settle(federation)
    for state in (OpenDataDIDState.SUSPENDED, OpenDataDIDState.PUBLIC):
        cms.set_open_data("cms", "d1", state=state)
        settle(federation)
        assert [instance.query("SELECT state FROM dids_opendata") for instance in federation] == [[(state.value,)]] * 3
