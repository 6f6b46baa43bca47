"""Tests that a change of the shared RSE attributes reaches the rows, in any order of upgrades."""

from __future__ import annotations

from nsync.rucio_access.tables import rse_rows
from nsync.rucio_bridge.storage import attribute_list, foreign_rses
from nsync.store.sql import named_values
from tests.support.bridge.storage import restart, set_attribute
from tests.support.databases.instances import settle

TODAY = rse_rows.SHARED_ATTRIBUTES
WITH_REGION = (*TODAY, "region")


def test_a_peer_that_upgrades_after_the_home_follows_the_list(sqlite_pair, monkeypatch):
    atlas, cms = sqlite_pair

    def run(at, attributes):
        for module in (rse_rows, foreign_rses, attribute_list):
            monkeypatch.setattr(module, "SHARED_ATTRIBUTES", attributes)
        restart(at)
        return at.query("SELECT value FROM rse_attr_map WHERE key = 'region'")

    atlas.publish_dataset("atlas", "d", files=1)
    set_attribute(atlas, "region", "EU", "DISK")
    settle([atlas, cms])
    run(atlas, WITH_REGION)
    cms.fetch(atlas)
    assert run(cms, TODAY) == []
    assert run(cms, WITH_REGION) == [("EU",)]
    assert run(cms, TODAY) == []
    assert run(atlas, TODAY) == [("EU",)], "an own RSE keeps it"


def test_an_rse_that_lacks_nothing_keeps_what_the_operator_has_changed(sqlite_pair):
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "d", files=1)
    settle([atlas, cms])
    with cms.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE rse_protocols SET port = 4711")
        named_values.write(connection, "shared RSE attributes", b"[]")  # as after an upgrade from 0.8.0
    restart(cms)
    assert cms.query("SELECT port FROM rse_protocols") == [(4711,), (4711,)]
