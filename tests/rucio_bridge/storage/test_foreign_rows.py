"""Checks the rows at foreign RSEs that Rucio's own answers do not show, or only with local help."""

from __future__ import annotations

import pytest
from rucio.common.types import InternalScope
from rucio.core import replica

from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.sums import summing
from tests.support.bridge.curating import compare
from tests.support.bridge.storage import update
from tests.support.databases.instances import Instance, settle
from tests.support.scenarios.daemons import abacus


def counted(at: Instance, name: str = "d") -> list[tuple[object, ...]]:
    compare(at)
    with at.session() as session:
        found = replica.list_dataset_replicas(InternalScope("atlas"), name, session=session)
        return [(one["rse"], one["state"].name, one["available_length"], one["length"]) for one in found]


@pytest.mark.long
@pytest.mark.parametrize("files_max", [pytest.param(10, id="small"), pytest.param(1, id="large")])
def test_dataset_replicas_follow_the_files(
    either_pair: list[Instance], monkeypatch: pytest.MonkeyPatch, files_max: int
) -> None:
    monkeypatch.setattr(summing, "LINKS_MAX", files_max)
    atlas, cms = either_pair
    atlas.publish_dataset("atlas", "d")
    settle([atlas, cms])
    assert counted(cms) == [("ATLAS_DISK", "AVAILABLE", 3, 3)]

    atlas.edit("UPDATE replicas SET state = 'T' WHERE name = 'd.f0'")
    settle([atlas, cms])
    assert counted(cms) == [("ATLAS_DISK", "UNAVAILABLE", 2, 3)]
    abacus(cms)
    assert counted(cms) == [("ATLAS_DISK", "UNAVAILABLE", 2, 3)]

    cms.bridge.hide(Did("atlas", "d"), cms.now_ms)
    assert "d" not in cms.names("atlas")
    cms.bridge.unhide(Did("atlas", "d"))
    cms.bridge.retry_parked(cms.now_ms)
    cms.work()
    assert counted(cms) == [("ATLAS_DISK", "UNAVAILABLE", 2, 3)]

    atlas.delete_did("atlas", "d")
    settle([atlas, cms])
    assert "d" not in cms.names("atlas")
    assert cms.parked() == {}


def test_bytes_beyond_rucios_column_are_told(sqlite_pair, caplog):
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "d", files=2)
    settle([atlas, cms])
    cms.edit(*(f"UPDATE {table} SET bytes = {1 << 62} WHERE name <> 'd'" for table in ("dids", "replicas")))
    assert counted(cms) == [("ATLAS_DISK", "AVAILABLE", 2, 2)]
    assert f"atlas:d has {1 << 63} bytes" in caplog.text


def test_an_own_dataset_of_foreign_files_has_a_dataset_replica(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    cms.publish_dataset("cms", "theirs")
    settle([atlas, cms])
    atlas.add_did("atlas", "d")
    atlas.attach("atlas", "d", [("cms", "theirs.f0")])
    atlas.work()
    assert counted(atlas) == [("CMS_DISK", "AVAILABLE", 1, 1)]


def test_an_rse_that_the_local_operator_closed_stays_closed(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "d")
    settle([atlas, cms])
    update(cms, "ATLAS_DISK", availability_read=False)
    for columns in ({"volatile": True}, {"availability_read": False}, {"availability_read": True}):
        update(atlas, "DISK", **columns)
        settle([atlas, cms])
        assert cms.query("SELECT availability_read, volatile FROM rses WHERE rse = 'ATLAS_DISK'") == [(False, True)]
