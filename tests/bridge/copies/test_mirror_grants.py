"""Tests the grants that `[nsync] mirrors` keeps at a home."""

from __future__ import annotations

from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from tests.support.bridge.mirroring import in_force, run_nodes, update_grants
from tests.support.databases.instances import Instance, common_rows


def test_each_scope_with_public_data_is_granted_and_no_other(either: list[Instance]) -> None:
    atlas, cms, _ = either
    atlas.publish_dataset("atlas", "first")
    atlas.add_files("atlas.shared", ["not.public"])
    run_nodes(either)
    assert in_force(atlas) == [], "without the option"

    atlas.bridge.grants.option = ("all",)
    run_nodes(either)
    assert in_force(atlas) == [("belle2", "atlas"), ("cms", "atlas")]

    # The files of a release lie in another scope than its collections.
    atlas.add_files("atlas.private", ["f1", "f2"])
    atlas.add_did("atlas", "dataset")
    atlas.attach("atlas", "dataset", [("atlas.private", "f1"), ("atlas.private", "f2")])
    atlas.add_did("atlas", "release", DIDType.CONTAINER)
    atlas.attach("atlas", "release", [("atlas", "dataset")])
    for name in ("dataset", "release"):
        atlas.set_open("atlas", name, False)
    atlas.add_open_data("atlas", "release")
    atlas.set_open_data("atlas", "release", state=OpenDataDIDState.PUBLIC)
    run_nodes(either)
    expected = [(to, scope) for to in ("belle2", "cms") for scope in ("atlas", "atlas.private")]
    assert in_force(atlas) == expected
    assert common_rows(atlas, cms) and not cms.parked() and not cms.conflicts()

    for name in ("first", "release"):
        atlas.set_open_data("atlas", name, state=OpenDataDIDState.SUSPENDED)
    atlas.work()
    assert update_grants(atlas) == 0, "mirrors must still be able to retract"
    for option, granted in (((), []), (("all",), expected)):
        atlas.bridge.grants.option = option
        update_grants(atlas)
        assert in_force(atlas) == granted
