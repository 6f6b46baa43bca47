"""Tests that a node's new key, with which each restore ends, makes readers of its feed read all."""

from __future__ import annotations

from nsync.store import feed
from tests.support.bridge.restoring import adopt, amended
from tests.support.databases.instances import Instance
from tests.support.fixed_keys import charter_document


def reads_all_after(instance: Instance, documents: str) -> bool:
    with instance.engine.connect() as connection:
        cursor = feed.newest(connection)
    instance.bridge.adopt(documents, instance.now_ms)
    with instance.engine.connect() as connection:
        while found := feed.next_after(connection, cursor):
            cursor, record = found
            if record.read_all:
                return True
    return False


def test_only_the_readers_at_the_instance_with_the_new_key_read_all(federation: list[Instance]) -> None:
    adopt(federation, charter_document())
    assert [instance.name for instance in federation if reads_all_after(instance, amended(closes=False))] == ["cms"]
