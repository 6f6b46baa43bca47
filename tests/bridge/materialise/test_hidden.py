"""Tests that the operator can take a DID of another organisation out of this Rucio, and that this
concerns nobody else (R5.7)."""

from __future__ import annotations

import pytest

from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.rucio_bridge.capture import audit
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
    with pytest.raises(ConfigError, match="shows no atlas:none"):
        cms.bridge.hide(Did("atlas", "none"), cms.now_ms)
    with pytest.raises(ConfigError, match="is not hidden here"):
        cms.bridge.unhide(D1)
    assert everything(cms) == before
