"""Tests of what users of several instances do at the same time: every instance shows the same in
the end (R3.1-R6.7)."""

from __future__ import annotations

import math
from itertools import permutations, product

import pytest
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy.exc import OperationalError

from nsync.core.catalogue.collections import CLOSED_RULE, CYCLE_RULE
from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace import keys
from nsync.core.namespace.keys import Attachment, Attribute, Did, Identity, Replica, Rse
from nsync.core.namespace.ops import Assert, Retract
from nsync.rucio_bridge.incoming.attempt import Attempt
from nsync.store.catalogue.rules_version import RULES_VERSION
from nsync.store.sql import named_values
from tests.support.bridge.storage import restart
from tests.support.databases.instances import Instance, everything, settle
from tests.support.fixed_keys import Writer
from tests.support.scenarios import bulk_histories as bulk

SHARED = "atlas.shared"
PUBLIC, SUSPENDED = OpenDataDIDState.PUBLIC, OpenDataDIDState.SUSPENDED


def edge(parent: str, child: str) -> Attachment:
    return Attachment(Did(SHARED, parent), Did(SHARED, child))


def content(instance: Instance, name: str, scope: str = SHARED) -> set[str]:
    """Returns the names of what a collection holds in the Rucio of `instance`."""
    return {
        n for (n,) in instance.query("SELECT child_name FROM contents WHERE scope = :s AND name = :n", s=scope, n=name)
    }


def contents_everywhere(instances: list[Instance], name: str) -> list[set[str]]:
    return [content(instance, name) for instance in instances]


def rules(instance: Instance, fact: object) -> list[str]:
    """Returns the rules that the conflicts about `fact` name."""
    return [conflict.rule for conflict in instance.conflicts().get(fact, [])]  # type: ignore[call-overload]


def entry(instance: Instance, name: str) -> DidEntry:
    found = instance.catalogue()[Did(SHARED, name)]
    assert isinstance(found, DidEntry)
    return found


def is_open(instance: Instance, name: str) -> bool:
    ((found,),) = instance.query("SELECT is_open FROM dids WHERE scope = :s AND name = :n", s=SHARED, n=name)
    return bool(found)


def state(instance: Instance, name: str) -> str:
    return "".join(
        s for (s,) in instance.query("SELECT state FROM dids_opendata WHERE scope = :s AND name = :n", s=SHARED, n=name)
    )


def add_dataset(instance: Instance, name: str, files: list[str]) -> None:
    if files:
        instance.add_files(SHARED, files)
    instance.add_did(SHARED, name)
    if files:
        instance.attach(SHARED, name, [(SHARED, f) for f in files])


# ---- attach and close


def test_an_attachment_that_the_close_had_not_seen_is_hidden_and_listed(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    add_dataset(atlas, "d1", ["f1"])
    cms.add_files(SHARED, ["f2"])
    settle(federation)
    atlas.set_open(SHARED, "d1", False)
    cms.attach(SHARED, "d1", [(SHARED, "f2")])
    settle(federation)
    assert contents_everywhere(federation, "d1") == [{"f1"}] * 3
    assert [rules(instance, edge("d1", "f2")) for instance in federation] == [[CLOSED_RULE]] * 3
    assert atlas.rows() == cms.rows() == belle2.rows()


def test_a_file_that_is_added_to_a_closed_dataset_with_new_metadata_shows(federation: list[Instance]) -> None:
    atlas = federation[0]
    add_dataset(atlas, "d1", ["f1"])
    atlas.set_open(SHARED, "d1", False)
    settle(federation)
    atlas.set_open(SHARED, "d1", True)
    atlas.add_files(SHARED, ["f2"])
    atlas.attach(SHARED, "d1", [(SHARED, "f2")])
    atlas.edit("UPDATE dids SET version = '2' WHERE name = 'd1'")
    atlas.set_open(SHARED, "d1", False)
    settle(federation)
    assert contents_everywhere(federation, "d1") == [{"f1", "f2"}] * 3


def test_what_the_home_attaches_and_closes_again_shows(federation: list[Instance]) -> None:
    test_an_attachment_that_the_close_had_not_seen_is_hidden_and_listed(federation)
    atlas, cms, belle2 = federation
    atlas.set_open(SHARED, "d1", True)
    atlas.attach(SHARED, "d1", [(SHARED, "f2")])
    atlas.set_open(SHARED, "d1", False)
    settle(federation)
    assert contents_everywhere(federation, "d1") == [{"f1", "f2"}] * 3
    assert [rules(instance, edge("d1", "f2")) for instance in federation] == [[]] * 3
    assert [i.query("SELECT bytes, length, is_open FROM dids WHERE name = 'd1'") for i in federation] == [
        [(20, 2, 0)]
    ] * 3
    assert atlas.rows() == cms.rows() == belle2.rows()


def test_an_attachment_that_the_close_had_seen_stays(federation: list[Instance]) -> None:
    atlas, cms, _ = federation
    add_dataset(atlas, "d1", ["f1"])
    settle(federation)
    cms.add_files(SHARED, ["f2"])
    cms.attach(SHARED, "d1", [(SHARED, "f2")])
    settle(federation)
    atlas.set_open(SHARED, "d1", False)
    settle(federation)
    assert contents_everywhere(federation, "d1") == [{"f1", "f2"}] * 3
    assert [is_open(instance, "d1") for instance in federation] == [False] * 3


def test_after_a_reopen_grantees_attach_again(federation: list[Instance]) -> None:
    atlas, cms, _ = federation
    add_dataset(atlas, "d1", ["f1"])
    atlas.set_open(SHARED, "d1", False)
    settle(federation)
    atlas.set_open(SHARED, "d1", True)
    settle(federation)
    assert [is_open(instance, "d1") for instance in federation] == [True] * 3
    cms.add_files(SHARED, ["f2"])
    cms.attach(SHARED, "d1", [(SHARED, "f2")])
    settle(federation)
    assert contents_everywhere(federation, "d1") == [{"f1", "f2"}] * 3


def test_the_home_reopens_what_a_grantee_closed(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    add_dataset(atlas, "d1", ["f1"])
    settle(federation)
    cms.set_open(SHARED, "d1", False)
    settle(federation)
    assert [is_open(instance, "d1") for instance in federation] == [False] * 3
    atlas.set_open(SHARED, "d1", True)
    settle(federation)
    assert [is_open(instance, "d1") for instance in federation] == [True] * 3
    belle2.add_files(SHARED, ["f2"])
    belle2.attach(SHARED, "d1", [(SHARED, "f2")])
    settle(federation)
    assert contents_everywhere(federation, "d1") == [{"f1", "f2"}] * 3
    atlas.set_open(SHARED, "d1", False)
    settle(federation)
    cms.set_open(SHARED, "d1", True)
    settle(federation)
    assert [is_open(instance, "d1") for instance in federation] == [True] * 3


def test_what_the_closer_saw_through_a_third_instance_it_saw(federation: list[Instance]) -> None:
    """atlas gets the attachment of cms from belle2, and then closes the dataset. So the close has
    seen the attachment."""
    atlas, cms, belle2 = federation
    add_dataset(atlas, "d1", ["f1"])
    settle(federation)
    cms.add_files(SHARED, ["f2"])
    cms.attach(SHARED, "d1", [(SHARED, "f2")])
    cms.work()
    belle2.fetch(cms)
    belle2.work()
    belle2.add_did("belle2", "anything")
    belle2.work()
    atlas.fetch(belle2)
    atlas.work()
    atlas.set_open(SHARED, "d1", False)
    settle(federation)
    assert contents_everywhere(federation, "d1") == [{"f1", "f2"}] * 3


def test_a_reopen_is_ignored_while_the_data_are_public(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    atlas.publish_dataset(SHARED, "d1")
    settle(federation)
    atlas.set_open(SHARED, "d1", True)
    settle(federation)
    assert [entry(instance, "d1").closed for instance in federation] == [True] * 3
    # the open row of atlas is drift, which nsync only reports
    assert [is_open(instance, "d1") for instance in federation] == [True, False, False]
    assert cms.rows() == belle2.rows()


def test_what_is_attached_to_reopened_open_data_shows_once_they_are_closed_again(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    atlas.publish_dataset(SHARED, "d1")
    atlas.add_files(SHARED, ["late"])
    settle(federation)
    before = content(cms, "d1")
    atlas.set_open(SHARED, "d1", True)
    settle(federation)
    atlas.attach(SHARED, "d1", [(SHARED, "late")])
    settle(federation)
    assert contents_everywhere([cms, belle2], "d1") == [before] * 2
    assert [rules(instance, edge("d1", "late")) for instance in federation] == [[]] * 3
    assert atlas.query("SELECT code FROM nsync_withheld") == [("reopened",)]
    atlas.set_open(SHARED, "d1", False)
    settle(federation)
    assert contents_everywhere(federation, "d1") == [before | {"late"}] * 3
    assert [instance.conflicts() for instance in federation] == [{}] * 3
    assert atlas.rows() == cms.rows() == belle2.rows()


def test_closing_open_data_again_accepts_what_a_grantee_has_attached(federation: list[Instance]) -> None:
    """The home attaches nothing itself, and the catalogue shows the record as closed all the
    time."""
    atlas, cms, belle2 = federation
    atlas.publish_dataset(SHARED, "d1")
    atlas.add_files(SHARED, ["late"])
    settle(federation)
    atlas.set_open(SHARED, "d1", True)
    settle(federation)
    cms.publish(Assert(edge("d1", "late"), True))
    settle(federation)
    assert "late" not in content(belle2, "d1")
    atlas.set_open(SHARED, "d1", False)
    settle(federation)
    assert "late" in content(belle2, "d1")


# ---- add and remove


def test_of_an_attachment_added_and_removed_at_once_the_add_wins(federation: list[Instance]) -> None:
    atlas, cms, _ = federation
    add_dataset(atlas, "d1", [])
    atlas.add_files(SHARED, ["f1"])
    settle(federation)
    atlas.attach(SHARED, "d1", [(SHARED, "f1")])
    atlas.work()
    cms.attach(SHARED, "d1", [(SHARED, "f1")])
    cms.work()
    atlas.detach(SHARED, "d1", [(SHARED, "f1")])
    settle(federation)
    assert contents_everywhere(federation, "d1") == [{"f1"}] * 3
    atlas.detach(SHARED, "d1", [(SHARED, "f1")])  # atlas has now seen the attachment of cms
    settle(federation)
    assert contents_everywhere(federation, "d1") == [set()] * 3


def test_of_a_did_added_and_removed_at_once_the_add_wins(federation: list[Instance]) -> None:
    atlas, cms, _ = federation
    atlas.add_did(SHARED, "d1")
    atlas.work()
    cms.add_did(SHARED, "d1")
    cms.work()
    atlas.delete_did(SHARED, "d1")
    settle(federation)
    assert [instance.query("SELECT name FROM dids WHERE name = 'd1'") for instance in federation] == [[("d1",)]] * 3
    atlas.delete_did(SHARED, "d1")
    settle(federation)
    assert [instance.query("SELECT name FROM dids WHERE name = 'd1'") for instance in federation] == [[]] * 3


def test_what_was_detached_can_be_attached_again(federation: list[Instance]) -> None:
    atlas, cms, _ = federation
    add_dataset(atlas, "d1", ["f1"])
    settle(federation)
    for _ in range(2):
        atlas.detach(SHARED, "d1", [(SHARED, "f1")])
        settle(federation)
        assert contents_everywhere(federation, "d1") == [set()] * 3
        atlas.attach(SHARED, "d1", [(SHARED, "f1")])
        settle(federation)
        assert contents_everywhere(federation, "d1") == [{"f1"}] * 3
    assert cms.conflicts() == {}


def test_a_did_that_was_deleted_can_be_made_again(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    add_dataset(atlas, "d1", ["f1"])
    settle(federation)
    atlas.delete_did(SHARED, "d1")
    settle(federation)
    assert [instance.query("SELECT name FROM dids WHERE name = 'd1'") for instance in federation] == [[]] * 3
    atlas.add_did(SHARED, "d1")
    atlas.attach(SHARED, "d1", [(SHARED, "f1")])
    settle(federation)
    assert contents_everywhere(federation, "d1") == [{"f1"}] * 3
    assert atlas.rows() == cms.rows() == belle2.rows()


def test_an_attachment_shows_when_its_child_arrives(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    cms.add_did("cms", "c1", DIDType.CONTAINER)
    settle(federation)
    cms.publish(Assert(Attachment(Did("cms", "c1"), Did("belle2", "d1")), True))
    settle(federation)
    assert content(atlas, "c1", "cms") == set()
    assert atlas.parked() == {}
    belle2.add_did("belle2", "d1")
    settle(federation)
    assert [content(instance, "c1", "cms") for instance in federation] == [{"d1"}] * 3


def test_a_file_that_went_with_its_last_replica_is_not_counted_anywhere(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    cms.add_files(SHARED, ["f2"])
    settle(federation)
    atlas.add_files(SHARED, ["f1"])
    atlas.add_did(SHARED, "d1")
    atlas.attach(SHARED, "d1", [(SHARED, "f1"), (SHARED, "f2")])
    atlas.set_open(SHARED, "d1", False)
    settle(federation)
    cms.delete_replicas(SHARED, ["f2"])  # Rucio deletes the file and its attachment, and keeps the size of the dataset
    settle(federation)
    assert [i.query("SELECT bytes, length FROM dids WHERE name = 'd1'") for i in federation] == [[(10, 1)]] * 3
    assert atlas.rows() == cms.rows() == belle2.rows()


def test_the_attachment_of_a_dataset_has_no_size_as_rucios_own_has_none(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    atlas.publish_dataset("atlas", "d1")
    atlas.add_did("atlas", "c1", DIDType.CONTAINER)
    atlas.attach("atlas", "c1", [("atlas", "d1")])
    settle(federation)
    assert [instance.query("SELECT bytes FROM contents WHERE name = 'c1'") for instance in federation] == [
        [(None,)]
    ] * 3
    assert atlas.rows() == cms.rows() == belle2.rows()


# ---- values


def doi_of(instance: Instance, name: str) -> list[str]:
    return [
        doi
        for (doi,) in instance.query(
            "SELECT doi FROM dids_opendata_doi WHERE scope = :s AND name = :n", s=SHARED, n=name
        )
    ]


def test_of_two_values_said_at_once_the_newer_shows(federation: list[Instance]) -> None:
    atlas, cms, _ = federation
    for name in ("d1", "d2", "d3"):
        atlas.publish_dataset(SHARED, name)
    settle(federation)
    cms.now_ms = atlas.now_ms + 30_000
    atlas.set_open_data(SHARED, "d1", doi="10.5072/ATLAS.1")
    atlas.work()
    cms.set_open_data(SHARED, "d1", doi="10.5072/ATLAS.2")
    cms.work()
    settle(federation)
    assert [doi_of(instance, "d1") for instance in federation] == [["10.5072/ATLAS.2"]] * 3


def test_what_users_did_is_said_before_what_came_in_is_written(federation: list[Instance]) -> None:
    """cms has stored another DOI from atlas, and has not applied it yet. The DOI that its own users
    set is published first, so it is not lost."""
    atlas, cms, _ = federation
    atlas.publish_dataset(SHARED, "d1")
    settle(federation)
    cms.now_ms = atlas.now_ms + 30_000
    atlas.set_open_data(SHARED, "d1", doi="10.5072/ATLAS.1")
    atlas.work()
    cms.fetch(atlas)
    cms.set_open_data(SHARED, "d1", doi="10.5072/ATLAS.2")
    cms.work()
    settle(federation)
    assert [doi_of(instance, "d1") for instance in federation] == [["10.5072/ATLAS.2"]] * 3


# ---- one transaction


def test_a_changeset_whose_rows_fail_is_not_applied_either(
    federation: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas, cms, belle2 = federation
    add_dataset(atlas, "d1", ["f1"])
    atlas.work()
    cms.fetch(atlas)
    before = everything(cms)

    def fail(*_: object) -> None:
        raise OperationalError("INSERT", {}, Exception("disk I/O error"))

    with monkeypatch.context() as patch, pytest.raises(OperationalError):
        patch.setattr(Attempt, "_write", fail)
        cms.work()
    assert everything(cms) == before
    settle(federation)
    assert atlas.rows() == cms.rows() == belle2.rows()


def test_what_the_bridge_writes_is_not_captured(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "d1")
    atlas.work()
    cms.fetch(atlas)
    cms.bridge.work(cms.now_ms)
    assert content(cms, "d1", "atlas") != set()
    for instance in (atlas, cms):
        assert instance.query("SELECT * FROM nsync_outbox") == []


# ---- grantees and the home


def test_a_grantees_retract_silences_only_its_own(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    add_dataset(atlas, "d1", ["f1"])
    cms.add_files(SHARED, ["f2"])
    settle(federation)
    cms.attach(SHARED, "d1", [(SHARED, "f2")])
    settle(federation)
    cms.detach(SHARED, "d1", [(SHARED, "f1"), (SHARED, "f2")])
    settle(federation)
    assert contents_everywhere(federation, "d1") == [{"f1"}, set(), {"f1"}]  # that f1 is missing at cms is drift
    assert edge("d1", "f1") in cms.catalogue()
    cms.publish(Retract(edge("d1", "f1")))
    belle2.delete_did(SHARED, "d1")
    settle(federation)
    assert content(atlas, "d1") == {"f1"}
    assert edge("d1", "f1") in atlas.catalogue()


def test_a_grantees_retract_waits_for_the_home(federation: list[Instance]) -> None:
    _atlas, cms, belle2 = federation
    add_dataset(cms, "d1", ["f1"])
    settle(federation)
    cms.detach(SHARED, "d1", [(SHARED, "f1")])
    settle([cms, belle2])
    assert content(belle2, "d1") == {"f1"}
    settle(federation)
    assert contents_everywhere(federation, "d1") == [set()] * 3


def test_the_homes_retract_silences_everyone(federation: list[Instance]) -> None:
    atlas, cms, _ = federation
    add_dataset(cms, "d1", ["f1"])
    settle(federation)
    atlas.detach(SHARED, "d1", [(SHARED, "f1")])
    settle(federation)
    assert contents_everywhere(federation, "d1") == [set()] * 3


def test_a_grantees_close_takes_effect_once_the_home_acknowledged_it(federation: list[Instance]) -> None:
    _atlas, cms, belle2 = federation
    add_dataset(cms, "d1", ["f1"])
    settle(federation)
    cms.set_open(SHARED, "d1", False)
    settle([cms, belle2])
    assert is_open(belle2, "d1")
    assert not is_open(cms, "d1")
    assert [entry(instance, "d1").closed for instance in (cms, belle2)] == [False] * 2
    settle(federation)
    assert [is_open(instance, "d1") for instance in federation] == [False] * 3


def test_a_grantees_close_finds_room_beside_a_full_changeset(
    federation: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas, cms, _ = federation
    add_dataset(cms, "d1", ["f1"])
    settle(federation)
    cms.set_open(SHARED, "d1", False)
    cms.work()
    atlas.fetch(cms)
    with monkeypatch.context() as patch:
        patch.setattr("nsync.core.log.segment.OPS_BYTES_MAX", 1)
        patch.setattr("nsync.core.log.segment.CHANGESET_SEGMENTS_MAX", 1)
        atlas.work()
    settle(federation)
    assert [is_open(instance, "d1") for instance in federation] == [False] * 3


def test_a_grantees_publication_takes_effect_once_the_home_acknowledged_it(federation: list[Instance]) -> None:
    _atlas, cms, belle2 = federation
    cms.publish_dataset(SHARED, "d1")
    settle([cms, belle2])
    assert state(belle2, "d1") == ""
    settle(federation)
    assert [state(instance, "d1") for instance in federation] == ["P"] * 3


def test_what_a_grantee_closed_stays_closed_at_the_grantee_while_the_home_is_silent(
    federation: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    # the home answers after it has applied everything, even on a slow machine
    monkeypatch.setattr("nsync.rucio_bridge.node.worker.HOLD_MS_MAX", math.inf)
    _, cms, belle2 = federation
    cms.publish_dataset(SHARED, "d1")
    settle([cms, belle2])
    assert not is_open(cms, "d1")
    assert state(cms, "d1") == "P"
    belle2.add_files(SHARED, ["f9"])
    belle2.attach(SHARED, "d1", [(SHARED, "f9")])
    settle([cms, belle2])
    assert not is_open(cms, "d1")
    assert state(cms, "d1") == "P"
    settle(federation)
    assert [is_open(instance, "d1") for instance in federation] == [False] * 3
    assert contents_everywhere(federation, "d1") == [content(cms, "d1")] * 3
    assert "f9" in content(cms, "d1"), "the home has closed the dataset with all that it has seen"


def test_what_a_grantee_closed_has_its_size_whatever_came_before_the_home_answered(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    add_dataset(atlas, "d1", ["f1", "f2"])
    atlas.work()
    add_dataset(cms, "d1", ["f2", "f3"])
    cms.set_open(SHARED, "d1", False)
    cms.work()
    cms.fetch(atlas)
    cms.work()
    atlas.detach(SHARED, "d1", [(SHARED, "f1")])
    atlas.work()
    cms.fetch(atlas)
    cms.work()
    settle(federation)
    assert contents_everywhere(federation, "d1") == [{"f2", "f3"}] * 3
    assert [i.query("SELECT bytes, length, is_open FROM dids WHERE name = 'd1'") for i in federation] == [
        [(20, 2, 0)]
    ] * 3
    assert atlas.rows() == cms.rows() == belle2.rows()


def test_a_grantees_suspension_takes_effect_at_once(federation: list[Instance]) -> None:
    _atlas, cms, belle2 = federation
    cms.publish_dataset(SHARED, "d1")
    settle(federation)
    cms.set_open_data(SHARED, "d1", state=SUSPENDED)
    settle([cms, belle2])
    assert state(belle2, "d1") == "S"
    settle(federation)
    assert [state(instance, "d1") for instance in federation] == ["S"] * 3


def test_suspended_wins_over_a_concurrent_publication(federation: list[Instance]) -> None:
    """Home and grantee each publish, with the later stamp and with the earlier one."""
    atlas, cms, _ = federation
    for number, ((publisher, suspender), later) in enumerate(product(permutations((atlas, cms)), (atlas, cms))):
        name = f"d{number}"
        atlas.publish_dataset(SHARED, name)
        atlas.set_open_data(SHARED, name, state=SUSPENDED)
        settle(federation)
        suspender.set_open_data(SHARED, name, state=PUBLIC)  # Rucio suspends only what is PUBLIC
        suspender.work()
        for instance in federation:
            instance.now_ms = max(one.now_ms for one in federation)
        later.now_ms += 20_000
        publisher.set_open_data(SHARED, name, state=PUBLIC)
        suspender.set_open_data(SHARED, name, state=SUSPENDED)
        assert publisher.work() == suspender.work() == 1
        settle(federation)
        assert [state(instance, name) for instance in federation] == ["S"] * 3
        (conflict,) = atlas.conflicts()[Did(SHARED, name)]
        suspended_at, published_at = (part.split()[1] for part in conflict.stamps.split(", "))
        assert (published_at > suspended_at) == (later is publisher), "the stamps are in the intended order"


def make_again_what_a_grantee_published(federation: list[Instance]) -> None:
    atlas, cms, _ = federation
    add_dataset(atlas, "d1", [])
    settle(federation)
    cms.set_open(SHARED, "d1", False)
    cms.add_open_data(SHARED, "d1")
    cms.set_open_data(SHARED, "d1", state=PUBLIC)
    settle(federation)
    assert state(atlas, "d1") == "P"
    atlas.edit("DELETE FROM dids_opendata WHERE name = 'd1'")  # Rucio erases no DID that has this row
    atlas.delete_did(SHARED, "d1")
    settle(federation)
    add_dataset(atlas, "d1", [])
    settle(federation)


def test_a_new_dataset_is_not_public_because_a_grantee_had_published_its_name(federation: list[Instance]) -> None:
    make_again_what_a_grantee_published(federation)
    assert [(state(instance, "d1"), is_open(instance, "d1")) for instance in federation] == [("", True)] * 3


def test_an_upgrade_takes_an_inherited_state_out_of_the_catalogue(federation: list[Instance]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SlotReader, "current", lambda self, key, slots: self.maximal(slots))
        make_again_what_a_grantee_published(federation)
    assert [state(instance, "d1") for instance in federation] == ["", "P", "P"]
    for instance in federation:
        with instance.session() as session:
            named_values.write(session.connection(), RULES_VERSION, b"5")
        restart(instance)
    settle(federation)
    assert [entry(instance, "d1").opendata for instance in federation] == [None] * 3
    assert "P" not in [state(instance, "d1") for instance in federation]


def test_a_row_is_not_public_after_its_did_was_made_again_in_one_changeset(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    atlas.publish_dataset(SHARED, "d1")
    settle(sqlite_pair)
    d1 = Did(SHARED, "d1")
    atlas.publish(Assert(d1, Identity("D")), Retract(Attribute(d1, "opendata")), Retract(Attribute(d1, "closed")))
    cms.fetch(atlas)
    cms.work()
    assert entry(cms, "d1").opendata is None
    assert state(cms, "d1") != "P"


def test_a_grantee_takes_back_a_close_that_the_home_has_not_acknowledged(federation: list[Instance]) -> None:
    _atlas, cms, _ = federation
    add_dataset(cms, "d1", ["f1"])
    settle(federation)
    cms.set_open(SHARED, "d1", False)
    cms.work()
    cms.set_open(SHARED, "d1", True)
    settle(federation)
    assert [is_open(instance, "d1") for instance in federation] == [True] * 3


def test_a_grantee_takes_back_a_retract_that_the_home_has_not_acknowledged(federation: list[Instance]) -> None:
    _atlas, cms, _ = federation
    add_dataset(cms, "d1", ["f1"])
    settle(federation)
    cms.detach(SHARED, "d1", [(SHARED, "f1")])
    cms.work()
    cms.attach(SHARED, "d1", [(SHARED, "f1")])
    settle(federation)
    assert contents_everywhere(federation, "d1") == [{"f1"}] * 3


def test_a_grantee_that_says_the_same_twice_publishes_once(sqlite_pair: list[Instance]) -> None:
    _atlas, cms = sqlite_pair
    add_dataset(cms, "d1", ["f1"])
    settle(sqlite_pair)
    cms.set_open(SHARED, "d1", False)
    cms.work()
    cms.set_open(SHARED, "d1", True)
    cms.set_open(SHARED, "d1", False)
    assert cms.work() == 0


def test_an_instance_without_a_grant_changes_nothing_in_a_scope(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    cms.add_did("cms", "d1")
    settle(federation)
    belle2.publish(Assert(Did("cms", "d2"), Identity(keys.DATASET)), Retract(Did("cms", "d1")))
    settle(federation)
    for instance in federation:
        assert instance.query("SELECT name FROM dids WHERE scope = 'cms'") == [("d1",)]
        assert Did("cms", "d2") not in instance.catalogue()
    assert atlas.rows() == cms.rows() == belle2.rows()


# ---- cycles


def test_of_a_cycle_the_younger_attachment_hides_everywhere(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    for name in ("c1", "c2"):
        atlas.add_did(SHARED, name, DIDType.CONTAINER)
    settle(federation)
    cms.attach(SHARED, "c1", [(SHARED, "c2")])
    cms.work()
    belle2.now_ms = cms.now_ms + 5000
    belle2.attach(SHARED, "c2", [(SHARED, "c1")])
    settle(federation)
    assert contents_everywhere(federation, "c1") == [{"c2"}] * 3
    assert contents_everywhere(federation, "c2") == [set()] * 3
    assert [rules(instance, edge("c2", "c1")) for instance in federation] == [[CYCLE_RULE]] * 3
    assert atlas.rows() == cms.rows() == belle2.rows()


def test_the_hidden_attachment_of_a_cycle_shows_when_the_cycle_is_gone(federation: list[Instance]) -> None:
    test_of_a_cycle_the_younger_attachment_hides_everywhere(federation)
    atlas, *_ = federation
    atlas.detach(SHARED, "c1", [(SHARED, "c2")])
    settle(federation)
    assert contents_everywhere(federation, "c1") == [set()] * 3
    assert contents_everywhere(federation, "c2") == [{"c1"}] * 3
    assert [instance.conflicts() for instance in federation] == [{}] * 3


def test_a_silent_home_still_decides_between_two_grantees_claims(federation: list[Instance]) -> None:
    """Two grantees register different contents under one name. The home has nothing to publish, but
    acknowledges them, so that the order in its log decides. Without that a stamp would decide, and
    the winner could change later (R3.6)."""
    atlas, cms, belle2 = federation
    f1 = Did(SHARED, "f1")
    cms.add_files(SHARED, ["f1"], 1, "00000001")
    belle2.add_files(SHARED, ["f1"], 2, "00000002")
    belle2.work()
    cms.work()
    before = atlas.segments(atlas.bridge.me.author)
    atlas.fetch(cms)
    atlas.work()
    atlas.fetch(belle2)
    atlas.work()
    assert atlas.segments(atlas.bridge.me.author) > before
    settle(federation)
    assert len({instance.catalogue()[f1].identity for instance in federation}) == 1
    count = atlas.query("SELECT count(*) FROM nsync_segment")
    settle(federation)
    assert atlas.query("SELECT count(*) FROM nsync_segment") == count, "the home acknowledges only once"


def test_audits_leave_a_conflict_about_content_until_the_loser_has_corrected_it(federation: list[Instance]) -> None:
    """The home has nothing new to say about its file. If it repeated itself, the conflict would end
    at each of its audits, and come back at each audit of cms (R3.6)."""
    atlas, cms, _ = federation
    atlas.add_files(SHARED, ["f1"], 1, "00000001")
    settle(federation)
    bulk.set_column(cms, "adler32", "00000002", SHARED, ["f1"])
    settle(federation)
    segments = atlas.query("SELECT count(*) FROM nsync_segment")
    for instance in (atlas, cms):
        bulk.request_audit(instance)
        settle(federation)
        assert list(atlas.conflicts()) == [Did(SHARED, "f1")]
    assert atlas.query("SELECT count(*) FROM nsync_segment") == segments

    bulk.set_column(cms, "adler32", "00000001", SHARED, ["f1"])
    settle(federation)
    assert not atlas.conflicts()


def test_a_grantee_takes_back_nothing_but_its_own() -> None:
    """A grantee cannot take back that the home has closed the data and made them PUBLIC (R3.4)."""
    atlas, cms = Writer("atlas"), Writer("cms")
    d1 = Did(SHARED, "d1")
    closed, opened = Attribute(d1, keys.CLOSED), Attribute(d1, keys.OPENDATA)
    atlas.say(Assert(d1, Identity(keys.DATASET)), Assert(closed, True), Assert(opened, keys.PUBLIC))
    cms.receive(atlas.log)
    cms.say(Retract(closed), Retract(opened))
    atlas.receive(cms.log)
    atlas.say(Assert(Did("atlas", "news"), Identity(keys.DATASET)))
    entry = atlas.state.catalogue[d1]
    assert (entry.closed, entry.opendata) == (True, keys.PUBLIC)  # type: ignore[union-attr]


def test_a_replica_of_other_bytes_hides_in_any_order() -> None:
    atlas, cms = Writer("atlas"), Writer("cms")
    f1, disk = Did(SHARED, "f1"), Rse("cms", "DISK")
    atlas.say(Assert(f1, Identity(keys.FILE, 1)))
    cms.say(Assert(disk, True), Assert(Replica(f1, disk), "p/f1"))
    cms.say(Assert(f1, Identity(keys.FILE, 2)))
    readers = [Writer("belle2"), Writer("belle2")]
    readers[0].receive([*atlas.log, *cms.log])
    readers[1].receive([*cms.log, *atlas.log])
    for reader in readers:
        assert reader.state.catalogue == reader.state.recomputed()[0] == readers[0].state.catalogue
        assert Replica(f1, disk) not in reader.state.catalogue


def test_a_cycle_is_broken_when_a_container_of_it_goes() -> None:
    atlas = Writer("atlas")
    a, b, c = (Did("atlas", name) for name in "abc")
    atlas.say(*(Assert(did, Identity(keys.CONTAINER)) for did in (a, b, c)))
    for parent, child in ((a, b), (b, c), (c, a)):
        atlas.say(Assert(Attachment(parent, child), True))
    assert Attachment(c, a) not in atlas.state.catalogue
    atlas.say(Retract(b))
    assert Attachment(c, a) in atlas.state.catalogue
    assert atlas.state.catalogue == atlas.state.recomputed()[0]
