"""Tests that the operator can take a DID of another organisation out of this Rucio, and that this
concerns nobody else (R5.7)."""

from __future__ import annotations

import pytest

from nsync.core.namespace.keys import Did, Rse
from nsync.errors import ConfigError
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.status import parked
from tests.support.databases.instances import Instance, everything, settle
from tests.support.fixed_keys import AUTHOR

D1 = Did("atlas", "d1")


@pytest.fixture
def pair(instances: list[Instance]) -> list[Instance]:
    """Provides atlas, which has published the datasets d1 and d2, and cms."""
    atlas, cms = instances[:2]
    atlas.add_scope("atlas")
    atlas.publish_dataset("atlas", "d1")
    atlas.publish_dataset("atlas", "d2")
    settle([atlas, cms])
    return [atlas, cms]


def test_a_hidden_did_stays_hidden_until_it_is_shown_again(pair: list[Instance]) -> None:
    atlas, cms = pair
    published = cms.segments(AUTHOR["cms"])
    cms.bridge.hide(D1, cms.now_ms)
    assert "d1" not in cms.names("atlas")
    assert "d2" in cms.names("atlas")
    assert cms.query("SELECT count(*) FROM dids_opendata WHERE name = 'd1'") == [(0,)]
    assert cms.parked()
    assert cms.bridge.count_parked() == 0, "or the alert for parked data would never end"

    atlas.edit("UPDATE dids SET project = 'p' WHERE scope = 'atlas'")
    with cms.engine.begin() as connection:
        audit.request(connection, "by a test")
    settle([atlas, cms])
    cms.bridge.retry_parked(cms.now_ms)
    assert "d1" not in cms.names("atlas")
    assert cms.query("SELECT project FROM dids WHERE scope = 'atlas' AND name = 'd2'") == [("p",)]
    assert cms.segments(AUTHOR["cms"]) == published
    assert "d1" in atlas.names("atlas"), "nobody else is told"

    cms.bridge.unhide(D1)
    cms.bridge.retry_parked(cms.now_ms)
    assert cms.rows() == atlas.rows()
    assert cms.parked() == {}
    assert cms.children("atlas", "d1")


def test_what_is_needed_here_or_is_ones_own_is_not_hidden(pair: list[Instance]) -> None:
    atlas, cms = pair
    cms.add_rule("atlas", "d1")
    before = everything(cms)
    with pytest.raises(ConfigError, match="atlas:d1 stays in this Rucio, since local"):
        cms.bridge.hide(D1, cms.now_ms)
    with pytest.raises(ConfigError, match="belongs to atlas itself"):
        atlas.bridge.hide(D1, atlas.now_ms)
    with pytest.raises(ConfigError, match="has no atlas:none"):
        cms.bridge.hide(Did("atlas", "none"), cms.now_ms)
    with pytest.raises(ConfigError, match="is not hidden here"):
        cms.bridge.unhide(D1)
    assert everything(cms) == before


@pytest.mark.parametrize("is_cut", [False, True], ids=["hidden now", "hidden by 0.7.0"])
def test_of_names_that_begin_alike_only_the_named_one_is_shown_again(pair: list[Instance], is_cut: bool) -> None:
    atlas, cms = pair
    dids = [Did("atlas", "x" * 94 + end) for end in ("-one", "", "-other")]
    for did in dids:
        atlas.publish_dataset(*did.names, files=1)
    settle(pair)
    with pytest.MonkeyPatch.context() as patch:
        if is_cut:
            patch.setattr(parked, "_shortened", lambda name: name[:100])
        for did in dids:
            cms.bridge.hide(did, cms.now_ms)
    assert len(cms.query("SELECT DISTINCT batch FROM nsync_parked")) == (1 if is_cut else 3)
    for count, did in enumerate(dids, 1):
        cms.bridge.unhide(did)
        cms.bridge.retry_parked(cms.now_ms)
        assert [other for other in dids if other.name in cms.names("atlas")] == dids[:count]
        assert cms.children(*did.names) == {f"{did.name}.f0"}
    assert cms.parked() == {}


def test_rses_whose_names_begin_alike_wait_in_batches_of_their_own() -> None:
    names = {parked.batch_of_rse(Rse("atlas", "X" * length)).name for length in range(1, 256)}
    assert len(names) == 255
    assert all(name.startswith("atlas RSE X") and len(name) <= 128 for name in names)
