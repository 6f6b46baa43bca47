"""Tests that nsync reuses the rows of an earlier installation, and nobody else's."""

from __future__ import annotations

import pytest
from rucio.common.types import InternalAccount, InternalScope
from rucio.core import account, did, identity, rse, scope
from rucio.db.sqla.constants import AccountType, DIDType, IdentityType

from nsync.core.namespace.keys import Rse
from nsync.rucio_access.tables.distances import connect_rses
from nsync.rucio_bridge.capture import triggers
from nsync.rucio_bridge.operations import BroughtData
from tests.support.bridge.storage import changing
from tests.support.databases.instances import Instance, settle


def add_deleted(at: Instance, name: str, attributes: dict[str, str]) -> None:
    with at.session() as session:
        rse_id = rse.add_rse(name, deterministic=False, session=session)
        for key, value in attributes.items():
            rse.add_rse_attribute(rse_id, key, value, session=session)
        rse.del_rse(rse_id, session=session)


def publish_at_new(at: Instance) -> None:
    at.publish_dataset(at.name, "d1")
    with changing(at, "DISK") as its:
        rse.update_rse(parameters={"name": "NEW"}, **its)


@pytest.mark.parametrize(
    ("name", "marks"),
    [("ATLAS_NEW", {"nsync_origin": "atlas"}), ("CHOSEN", {"nsync_origin": "atlas", "nsync_rse": "NEW"})],
)
def test_a_deleted_rse_with_the_marks_is_restored(
    sqlite_pair: list[Instance], name: str, marks: dict[str, str]
) -> None:
    atlas, cms = sqlite_pair
    add_deleted(cms, name, {**marks, "istape": "True"})
    publish_at_new(atlas)
    settle([atlas, cms])
    assert len(cms.addresses("atlas", "d1")) == 3
    assert cms.query("SELECT rse FROM rses WHERE deleted OR rse = :name AND availability_write", name=name) == []
    assert cms.query("SELECT value FROM rse_attr_map WHERE key = 'istape'") == []


@pytest.mark.parametrize("marks", [{}, {"nsync_origin": "belle2"}, {"nsync_origin": "atlas", "nsync_rse": "OTHER"}])
def test_any_other_deleted_rse_stays_deleted(federation: list[Instance], marks: dict[str, str]) -> None:
    atlas, cms, _ = federation
    add_deleted(cms, "ATLAS_NEW", marks)
    publish_at_new(atlas)
    settle([atlas, cms])
    assert cms.query("SELECT rse FROM rses WHERE deleted") == [("ATLAS_NEW",)]
    reason = cms.parked()[Rse("atlas", "NEW")]
    assert "rename" not in reason
    assert reason.endswith("ATLAS_NEW_NSYNC --key nsync_origin --value atlas'")


def test_an_rse_that_was_deleted_with_its_replicas_is_restored(either_pair: list[Instance]) -> None:
    """Rucio allows that until its abacus has counted them."""
    atlas, cms = either_pair
    atlas.publish_dataset("atlas", "d1")
    settle([atlas, cms])
    with changing(cms, "ATLAS_DISK") as its:
        rse.del_rse(**its)
    atlas.publish_dataset("atlas", "d2")
    settle([atlas, cms])
    assert len(cms.addresses("atlas", "d1") + cms.addresses("atlas", "d2")) == 6
    assert cms.parked() == {}


@pytest.mark.parametrize(
    ("owner", "kind", "local", "is_empty", "is_taken"),
    [
        ("nsync-pilot", AccountType.SERVICE, "atlas.open", True, True),
        ("nsync-pilot", AccountType.SERVICE, "mapped", True, True),
        ("nsync-pilot", AccountType.SERVICE, "atlas.open", False, False),
        ("nsync-fan", AccountType.USER, "atlas.open", True, False),
        ("robot", AccountType.SERVICE, "atlas.open", True, False),
    ],
)
def test_only_an_empty_scope_of_nsync_passes_to_its_new_home(
    sqlite_pair: list[Instance], owner: str, kind: AccountType, local: str, is_empty: bool, is_taken: bool
) -> None:
    atlas, cms = sqlite_pair
    with cms.session() as session:
        account.add_account(InternalAccount(owner), kind, None, session=session)
        scope.add_scope(InternalScope(local), InternalAccount(owner), session=session)
    if not is_empty:
        cms.add_did(local, "old")
    if local != "atlas.open":
        cms.bridge.map_scopes({"atlas.open": local})
    atlas.add_scope("atlas.open")
    atlas.publish_dataset("atlas.open", "d1")
    settle([atlas, cms])
    assert ("d1" in cms.names(local)) is is_taken
    assert bool(cms.parked()) is not is_taken
    owners = cms.query("SELECT account FROM scopes WHERE scope = :scope", scope=local)
    assert owners == [("nsync-atlas" if is_taken else owner,)]


@pytest.mark.parametrize("fts", ["https://new.invalid", None])
def test_the_transfer_settings_of_a_pilot_follow_the_new_options(sqlite_pair: list[Instance], fts: str | None) -> None:
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "d1")
    settle([atlas, cms])
    with cms.session() as session:
        connect_rses(session, "https://pilot.invalid", 1, None)
        connect_rses(session, fts, 7, None)
    assert cms.query("SELECT DISTINCT value FROM rse_attr_map WHERE key = 'fts'") == ([(fts,)] if fts else [])
    assert cms.query("SELECT DISTINCT distance FROM distances") == ([(7,)] if fts else [])


def test_a_removal_takes_the_data_of_a_pilot_and_not_those_of_namesakes(federation: list[Instance]) -> None:
    _, cms, _ = federation
    triggers.remove_live(cms.engine)
    add_deleted(cms, "PILOT_DISK", {"nsync_origin": "pilot"})
    with cms.session() as session:
        for name in ("nsync-pilot", "nsync-robot"):
            account.add_account(InternalAccount(name), AccountType.SERVICE, None, session=session)
        person = InternalAccount("nsync-belle2")
        account.update_account(person, "account_type", AccountType.USER, session=session)
        identity.add_account_identity("somebody", IdentityType.X509, person, "a@b.invalid", session=session)
        for name in ("nsync-pilot", "nsync-robot", "nsync-belle2"):
            did.add_did(InternalScope("belle2"), name, DIDType.DATASET, InternalAccount(name), session=session)
    BroughtData(cms.bridge.database).remove()
    assert cms.names("belle2") == {"nsync-robot", "nsync-belle2"}
