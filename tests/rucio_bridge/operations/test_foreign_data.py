"""Tests that an operator who leaves can remove what nsync brought, and keeps what is used here."""

from __future__ import annotations

import pytest
from rucio.db.sqla.constants import DIDType

from nsync.common.failpoints import watched
from nsync.rucio_bridge.capture import triggers
from nsync.rucio_bridge.operations import foreign_data
from nsync.rucio_bridge.operations.foreign_data import BroughtData
from tests.support.databases.instances import Instance, settle


class Killed(Exception):
    """Ends a removal at some transaction."""


def kill(name: str) -> None:
    if name == "brought-data-removed":
        raise Killed


def test_what_nsync_brought_goes_except_what_is_used_here(
    either_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas, cms = either_pair
    for name in ("d1", "ruled", "used"):
        atlas.publish_dataset("atlas", name)
    cms.publish_dataset("cms", "mine")
    settle([atlas, cms])
    cms.add_rule("atlas", "ruled")
    cms.add_did("cms", "box", DIDType.CONTAINER)
    cms.attach("cms", "box", [("atlas", "used")])
    inside = {name: cms.children("atlas", name) for name in ("ruled", "used")}
    own = cms.names("cms")
    triggers.remove_live(cms.engine)
    for limit in ("COLLECTIONS_MAX", "DIDS_MAX", "LINKS_MAX"):
        monkeypatch.setattr(foreign_data, limit, 2)

    with watched(kill), pytest.raises(Killed):
        BroughtData(cms.bridge.database).remove()
    found = BroughtData(cms.bridge.database).remove()
    assert cms.names("atlas") == {"ruled", "used"}.union(*inside.values())
    assert cms.names("cms") == own
    assert {name: cms.children("atlas", name) for name in inside} == inside
    assert all(inside.values())
    assert found.removed["dids"] == 4
    assert found.left
    again = BroughtData(cms.bridge.database).remove()
    assert not +again.removed
    assert again.left == found.left
