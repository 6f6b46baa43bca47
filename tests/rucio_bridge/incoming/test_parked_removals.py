"""Tests that what leaves the namespace while a changeset is parked leaves this Rucio too, and that
no suspension waits (R5.7, R7.6)."""

from __future__ import annotations

import pytest
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.diagnosis.drift.compare import Comparison
from nsync.rucio_bridge.incoming.materialise import Materialise
from nsync.rucio_bridge.incoming.parking import Parking
from nsync.store.catalogue import changes
from tests.support.bridge import taking_back
from tests.support.bridge.curating import causes, set_meta, settle_and_compare
from tests.support.bridge.parking import accept, batches
from tests.support.databases.instances import settle

SCOPE, SHARED, DOI = "atlas.private", "atlas.shared", "10.1234/rep"
R1, F0 = Did(SCOPE, "r1"), Did(SCOPE, "r1.f0")
BEARER = ("bearer.private", "bearer")
PUBLIC, SUSPENDED = OpenDataDIDState.PUBLIC, OpenDataDIDState.SUSPENDED


def with_r1(instances):
    """Returns atlas and cms, which has r1 of atlas, and a local DID with the DOI."""
    pair = atlas, cms = instances[:2]
    atlas.publish_dataset(*R1[1:], files=2)
    atlas.publish_dataset(SCOPE, "r2", files=1)
    bear(cms)
    settle_and_compare(pair)
    return pair


@pytest.fixture
def pair(federation):
    return with_r1(federation)


def bear(at):
    at.add_scope(BEARER[0])
    at.add_did(*BEARER)
    at.add_open_data(*BEARER)
    at.set_open_data(*BEARER, doi=DOI)


def clash(pair):
    """Publishes all that was done at atlas with a DOI that does not fit at cms."""
    pair[0].set_open_data(SCOPE, "r2", doi=DOI)
    settle(pair)
    assert Did(SCOPE, "r2") in pair[1].parked()


def resolve(pair, at):
    at.set_open_data(*BEARER, doi="10.1234/other")
    for _ in range(2):
        at.bridge.retry_parked(at.now_ms)
    settle(pair)


def assert_equal_to_catalogue(at):
    with at.bridge.database.reading() as tx:
        assert list(Comparison(tx).differences()) == []
        assert at.parked() == {}


def state(at, did=R1):
    rows = at.query("SELECT state FROM dids_opendata WHERE scope = :scope AND name = :name", scope=did[1], name=did[2])
    return rows[0][0] if rows else None


def withdraw(at, did=R1, undo=False):
    taking_back.withdraw(at, did, undo)


def break_writing(patch):
    """Lets changes be parked without reading a row."""
    patch.setattr(Materialise, "run", lambda self, *_: 1 / 0 if len(self.catalogue.changes) else True)


def detach(at):
    at.set_open(*R1[1:], True)
    at.detach(*R1[1:], [F0[1:]])
    at.set_open(*R1[1:], False)


def test_a_suspension_and_a_later_withdrawal_do_not_wait_for_another_did(either):
    pair = atlas, cms = with_r1(either)
    atlas.set_open_data(*R1[1:], state=SUSPENDED)
    clash(pair)
    assert state(cms) == "S"
    assert R1 not in cms.parked()
    withdraw(atlas)
    settle(pair)
    assert cms.names(SCOPE) == {"r2", "r2.f0"}
    resolve(pair, cms)
    assert_equal_to_catalogue(cms)


@pytest.mark.parametrize(
    ("remove", "left"),
    [
        (lambda at: at.delete_did(*R1[1:]), set()),
        (lambda at: at.delete_replicas(SCOPE, [F0.name]), {"r1", "r1.f1"}),
        (detach, {"r1", "r1.f1"}),
    ],
    ids=["erased", "reaped", "detached"],
)
def test_a_removal_in_a_parked_changeset_is_made_with_it(pair, remove, left):
    atlas, cms = pair
    remove(atlas)
    clash(pair)
    resolve(pair, cms)
    assert cms.names(SCOPE) == {"r2", "r2.f0", *left}
    assert cms.children(*R1[1:]) == left - {"r1"}
    assert_equal_to_catalogue(cms)


@pytest.mark.parametrize("then", ["nothing", "accepted", "hidden", "marked by an earlier nsync"])
def test_a_parked_did_that_is_withdrawn_is_suspended_at_once_and_goes_later(pair, then):
    atlas, cms = pair
    set_meta(atlas, R1, {"project": "parked"})
    clash(pair)
    withdraw(atlas)
    assert causes(pair, R1)[1] is None
    assert state(cms) == "S"
    if then == "accepted":
        accept(cms, *batches(cms))
        assert cms.names(SCOPE) == {"r2", "r2.f0"}
    elif then == "hidden":
        cms.bridge.hide(Did(SCOPE, "r2"), cms.now_ms)
        cms.bridge.retry_parked(cms.now_ms)
        cms.bridge.unhide(Did(SCOPE, "r2"))
    elif then != "nothing":
        cms.edit("UPDATE nsync_parked SET had_row = false")
    resolve(pair, cms)
    assert cms.names(SCOPE) == {"r2", "r2.f0"}
    assert_equal_to_catalogue(cms)


def test_a_withdrawal_that_is_undone_while_it_is_parked_loses_no_field(pair):
    atlas, cms = pair
    set_meta(atlas, R1, {"project": "parked"})
    clash(pair)
    withdraw(atlas)
    settle(pair)
    set_meta(atlas, R1, {"campaign": "meanwhile"})
    withdraw(atlas, undo=True)
    settle(pair)
    resolve(pair, cms)
    assert state(cms) == "P"
    assert causes(pair, R1) == ["", ""]
    assert_equal_to_catalogue(cms)


def test_a_did_that_waits_alone_is_suspended_and_public_again(pair):
    atlas, cms = pair
    r2 = Did(SCOPE, "r2")
    clash(pair)
    accept(cms, *batches(cms))
    atlas.set_open_data(*r2[1:], state=SUSPENDED)
    settle(pair)
    assert state(cms, r2) == "S"
    atlas.set_open_data(*r2[1:], state=PUBLIC)
    settle(pair)
    resolve(pair, cms)
    assert state(cms, r2) == "P"
    assert_equal_to_catalogue(cms)


def test_what_a_local_rule_holds_stays_when_the_parked_removal_is_made(pair):
    atlas, cms = pair
    cms.add_rule(*R1[1:])
    atlas.delete_did(*R1[1:])
    clash(pair)
    resolve(pair, cms)
    assert state(cms) == "S"
    assert "local rules hold it" in cms.parked()[R1]


@pytest.mark.parametrize("how", ["parked", "in small parts", "unread"])
def test_a_local_did_of_the_same_name_is_neither_suspended_nor_removed(pair, monkeypatch, how):
    atlas, cms = pair
    did = Did(SHARED, "x")
    cms.bridge.share([])
    cms.add_did(*did[1:])
    atlas.add_did(*did[1:], DIDType.CONTAINER)
    clash(pair)
    cms.add_open_data(*did[1:])
    cms.edit("UPDATE dids_opendata SET state = 'P' WHERE name = 'x'", unheard=True)
    atlas.delete_did(*did[1:])
    if how == "in small parts":
        monkeypatch.setattr(changes, "PART_FACTS", 1)
        cms.set_open_data(*BEARER, doi="10.1234/free")
    with monkeypatch.context() as patch:
        if how == "unread":
            atlas.work()
            break_writing(patch)
        settle(pair)
    resolve(pair, cms)
    assert state(cms, did) == "P"
    assert cms.parked() == {}


def test_who_withdraws_what_is_parked_at_its_home_keeps_the_rows(sqlite_pair):
    pair = atlas, cms = sqlite_pair
    dataset = Did(SHARED, "d")
    bear(atlas)
    atlas.publish_dataset(*dataset[1:])
    cms.publish_dataset("cms", "c", files=1)
    settle(pair)
    set_meta(cms, dataset, {"project": "parked"})
    cms.set_open_data("cms", "c", doi=DOI)
    settle(pair)
    assert dataset in atlas.parked()
    withdraw(atlas, dataset)
    resolve(pair, atlas)
    assert len(atlas.children(*dataset[1:])) == 3
    assert state(atlas, dataset) == "P"
    assert atlas.parked() == {}


def test_a_repair_removes_a_dataset_that_was_left_behind_with_its_files(pair, monkeypatch):
    atlas, cms = pair
    withdraw(atlas)
    with monkeypatch.context() as patch:
        patch.setattr(Parking, "were_here", lambda *_: [])
        settle(pair)
    assert state(cms) == "P"
    assert cms.bridge.repair_drift(None, cms.now_ms).left == {}
    assert cms.names(SCOPE) == {"r2", "r2.f0"}
    assert_equal_to_catalogue(cms)


def test_a_public_row_whose_suspension_could_not_be_written_is_parked_and_not_edited(pair, monkeypatch):
    atlas, cms = pair
    atlas.set_open_data(*R1[1:], state=SUSPENDED)
    atlas.work()
    break_writing(monkeypatch)
    assert causes(pair, R1)[1] == "parked"
    assert state(cms) == "P"
