"""Tests the lists of changed facts, in memory and in their file."""

from __future__ import annotations

import pytest
from sqlalchemy import create_engine

from nsync.core.catalogue.entries import ScopeEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Scope
from nsync.errors import ConfigError
from nsync.store.catalogue import changes
from nsync.store.catalogue.changes import Changes
from nsync.store.sql.stand_alone import create_tables

DIDS = [Did("atlas", name) for name in ("e", "d", "c" * 3000, "b", "a")]


@pytest.fixture
def connection(store_url):
    engine = create_engine(store_url)
    create_tables(engine)
    with engine.begin() as made:
        yield made
    engine.dispose()


@pytest.mark.parametrize(("part_facts", "memory_bytes"), [(100, 1000), (2, 1000), (2, 1)])
def test_each_fact_comes_in_its_order_also_if_it_is_added_meanwhile(connection, monkeypatch, part_facts, memory_bytes):
    monkeypatch.setattr(changes, "PART_FACTS", part_facts)
    monkeypatch.setattr(changes, "MEMORY_BYTES", memory_bytes)
    lists = Changes(connection, lambda _: {}, lambda _: {})
    for _ in range(2):
        lists.add(DIDS[:3], 20)
        lists.forget(20)
        lists.add(DIDS[3:], 20)
        lists.add(DIDS[:3])
        found = []
        for part in lists.parts(fields.DID):
            assert len(part) <= part_facts
            found += part
            lists.add(DIDS[3:] if found == DIDS[:3] else ())
        assert found == DIDS
        assert [list(part) for part in lists.parts(20)] == [DIDS[3:]]
        lists.clear()
        assert not len(lists)


def test_an_entry_is_read_again_after_entries_have_changed(connection):
    shown = {}
    lists = Changes(connection, lambda _: shown, lambda _: {})
    lists.add([Scope("atlas")])
    assert list(lists.parts(fields.SCOPE)) == [{Scope("atlas"): None}]
    shown[Scope("atlas")] = ScopeEntry("atlas")
    lists.put([])
    assert list(lists.parts(fields.SCOPE)) == [shown]


def test_a_temporary_directory_that_takes_no_file_is_named(connection, monkeypatch, tmp_path):
    monkeypatch.setattr(changes, "PART_FACTS", 2)
    monkeypatch.setattr(changes, "MEMORY_BYTES", 1)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    with pytest.raises(ConfigError, match="TMPDIR"):
        Changes(connection, lambda _: {}, lambda _: {}).add(DIDS)
