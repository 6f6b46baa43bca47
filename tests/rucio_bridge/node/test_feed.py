"""Tests the feed of changes beside a Rucio."""

from __future__ import annotations

from nsync import Did, Namespace
from tests.support.bridge.parking import SHARED, accept, park_a_dataset
from tests.support.databases.instances import settle


def told(namespace, cursor):
    changes = list(namespace.changes(cursor))
    assert not any(change.read_all for change in changes)
    return {did.name for change in changes for did, _ in change.dids()}


def test_unparking_is_a_change_and_a_futile_retry_is_none(instances):
    batch, cms = park_a_dataset(instances), instances[1]
    namespace = Namespace(cms.bridge.peer_log)
    namespace._database.rucio_instance = "cms"
    cursor = namespace.cursor()
    cms.bridge.retry_parked(cms.now_ms)
    assert namespace.cursor() == cursor
    assert namespace.in_rucio(f"{SHARED}:d1") is None
    accept(cms, batch)
    assert told(namespace, cursor) >= {"d1", "f2", "f3"}
    assert namespace.in_rucio(f"{SHARED}:d1") == Did(SHARED, "d1")
    assert namespace.in_rucio(f"{SHARED}:f1") is None


def test_runs_are_told_at_both_ends_and_a_rebuild_says_read_all(instances):
    atlas, cms, _ = instances
    names = [f"f{number}" for number in range(40)]
    atlas.add_scope("atlas")
    atlas.add_files("atlas", names)
    settle([atlas, cms])
    namespaces = [Namespace(instance.bridge.peer_log) for instance in (atlas, cms)]
    cursors = [namespace.cursor() for namespace in namespaces]
    atlas.edit("UPDATE dids SET project = 'p' WHERE name <> 'f0'")
    settle([atlas, cms])
    for namespace, cursor in zip(namespaces, cursors):
        assert told(namespace, cursor) == set(names[1:])
        assert any(change._record.run_positions for change in namespace.changes(cursor))
    cursor = namespaces[1].cursor()
    cms.bridge.rebuild(cms.now_ms)
    assert [change.read_all for change in namespaces[1].changes(cursor)] == [True]
