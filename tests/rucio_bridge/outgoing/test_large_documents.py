"""Tests that the bytes of documents bound what a node holds at once, and where it cuts a backlog of
them (R7.1). The limits are scaled down to a few documents."""

from __future__ import annotations

import pytest
from sqlalchemy import text

from nsync.core.log import segment
from nsync.core.namespace.keys import Did
from nsync.rucio_access.tables import rows as rows_module
from nsync.rucio_access.tables.did_rows import DidRows
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.outgoing import backlog
from nsync.rucio_bridge.withdrawal.withdrawing import withdraw
from nsync.store.catalogue import sizes
from nsync.store.catalogue.entries import CatalogueTables
from nsync.store.logs.op_reader import OpReader
from nsync.store.records import index
from nsync.store.records.documents import published_documents
from nsync.store.sql import named_values
from tests.support.bridge.backlogs import library_beside, states
from tests.support.bridge.curating import settle_and_compare
from tests.support.databases.instances import settle

pytestmark = pytest.mark.postgres

SCOPE, DOCUMENT_BYTES = "atlas.private", 1500
NAMES = [f"r{number:02}" for number in range(12)]
_NOW = "now(), now()"


@pytest.fixture
def pair(prepared_postgresql, tmp_path):
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        yield atlas, cms


def publishing(name, document_bytes=DOCUMENT_BYTES):
    row = f"'{SCOPE}', '{name}'"
    return [
        "INSERT INTO dids (scope, name, account, did_type, is_open, availability, created_at, updated_at)"
        f" VALUES ({row}, 'root', 'D', false, 'A', {_NOW})",
        f"INSERT INTO dids_opendata (scope, name, state, created_at, updated_at) VALUES ({row}, 'P', {_NOW})",
        "INSERT INTO dids_opendata_meta (scope, name, meta, created_at, updated_at)"
        f" VALUES ({row}, jsonb_build_object('notes', repeat('x', {document_bytes})), {_NOW})",
    ]


def suspending(name):
    return f"UPDATE dids_opendata SET state = 'S' WHERE name = '{name}'"


def changesets(at):
    """Lets a node work. Returns for each step the records whose state it has published."""
    steps, shown = [], dict(at.query("SELECT name, state FROM nsync_record"))
    while at.query("SELECT 1 FROM nsync_outbox LIMIT 1"):
        at.bridge.work(at.now_ms)
        before, shown = shown, dict(at.query("SELECT name, state FROM nsync_record"))
        if changed := sorted(name for name in shown if shown[name] != before.get(name)):
            steps.append(changed)
    return steps


def test_a_backlog_is_cut_between_transactions_and_a_suspension_goes_first(pair, monkeypatch):
    atlas, _ = pair
    atlas.edit(*publishing("old"))
    atlas.work()
    monkeypatch.setattr(backlog, "DRAIN_BYTES", DOCUMENT_BYTES * 3 // 2)
    monkeypatch.setattr(backlog, "FEW_DIDS", 0)

    atlas.edit(*publishing("a1"), *publishing("a2"))
    with atlas.sessions.begin() as session:
        for name in ("b1", "b2"):
            with session.begin_nested():
                for statement in publishing(name):
                    session.execute(text(statement))
    atlas.edit(*publishing("c1"))
    atlas.edit(*publishing("d"))
    atlas.edit("UPDATE dids_opendata_meta SET meta = meta || '{\"a\": 1}' WHERE name = 'c1'", *publishing("c2"))
    atlas.edit(suspending("old"), *publishing("successor", 1))

    assert changesets(atlas) == [["old", "successor"], ["a1", "a2"], ["b1", "b2"], ["c1", "c2"], ["d"]]


def test_a_suspension_goes_ahead_of_a_transaction_with_many_documents(pair, monkeypatch):
    atlas, _ = pair
    atlas.edit(*publishing("old"))
    atlas.work()
    monkeypatch.setattr(backlog, "DRAIN_BYTES", 3 * DOCUMENT_BYTES)

    atlas.edit(*(statement for name in NAMES for statement in publishing(name)), suspending("old"))

    assert changesets(atlas) == [["old"], NAMES]


def test_what_is_taken_back_during_a_backlog_reaches_a_peer_before_the_rest(pair, monkeypatch):
    atlas, cms = pair
    atlas.edit(*publishing("old"), *publishing("secret"))
    settle([atlas, cms])
    monkeypatch.setattr(backlog, "DRAIN_BYTES", DOCUMENT_BYTES * 3 // 2)
    monkeypatch.setattr(backlog, "FEW_DIDS", 0)
    for name in "abcd":
        atlas.edit(*publishing(name))
    atlas.bridge.work(atlas.now_ms)

    atlas.edit(suspending("old"))
    atlas.bridge.work(atlas.now_ms)
    withdraw(atlas.bridge.database, atlas.bridge.publisher, [Did(SCOPE, "secret")], {}, atlas.now_ms, print, "")
    cms.pull(atlas.bridge.peer_log.heads(), atlas)
    cms.work()

    assert states(cms) == {"old": "S", "a": "P", "b": "P", "c": "P"}
    assert changesets(atlas) == [["d"]]


def test_the_audit_after_a_publication_goes_in_parts_and_misses_nothing(pair, monkeypatch):
    atlas, _ = pair
    atlas.edit(*(statement for name in NAMES for statement in publishing(name)))
    settle([atlas])
    monkeypatch.setattr(sizes, "PART_BYTES", 4 * DOCUMENT_BYTES)
    monkeypatch.setattr(audit, "MEASURED_AT_ONCE", 2)
    with atlas.bridge.database.writing() as tx:
        audit.request_for_dids(tx.connection, [Did(SCOPE, name) for name in NAMES])

    parts = []
    while atlas.query("SELECT 1 FROM nsync_audit"):
        with atlas.bridge.database.writing() as tx:
            if audit.fill_outbox(tx, atlas.now_ms, audit.ROWS_MAX, ()):
                parts.append(sorted(tx.connection.execute(text("DELETE FROM nsync_outbox RETURNING b")).scalars()))

    assert parts == [NAMES[:4], NAMES[4:8], NAMES[8:]]


def test_neither_side_holds_all_documents_of_one_transaction(pair, monkeypatch):
    atlas, cms = pair
    monkeypatch.setattr(sizes, "PART_BYTES", 2 * DOCUMENT_BYTES)
    monkeypatch.setattr(sizes, "FEW_DIDS", 1)
    monkeypatch.setattr(segment, "OPS_BYTES_MAX", 2 * DOCUMENT_BYTES)
    held, read_entries, read_rows = [], CatalogueTables._read, DidRows.entries

    def entries(self, facts):
        found = read_entries(self, facts)
        held.append(sum(map(sizes.value_bytes, found.values())))
        return found

    def rows(self, given):
        found = list(read_rows(self, given))
        held.append(sum(sizes.value_bytes(entry) for _, _, entry in found))
        return iter(found)

    caches, cache_op = set(), OpReader._cache

    def cache(self, position, op):
        caches.add(self)
        cache_op(self, position, op)

    monkeypatch.setattr(OpReader, "_cache", cache)
    monkeypatch.setattr(CatalogueTables, "_read", entries)
    monkeypatch.setattr(DidRows, "entries", rows)
    monkeypatch.setattr(rows_module, "FEW_ROWS", 0)

    atlas.edit(*(statement for name in NAMES for statement in publishing(name)))
    settle_and_compare([atlas, cms])
    assert states(cms) == dict.fromkeys(NAMES, "P")
    atlas.edit("UPDATE dids_opendata_meta SET meta = meta || '{\"a\": 1}'", *map(suspending, NAMES))
    settle([atlas, cms])

    assert states(cms) == dict.fromkeys(NAMES, "S")
    assert cms.query("SELECT count(*) FROM dids_opendata_meta WHERE meta ->> 'a' = '1'") == [(len(NAMES),)]
    assert caches
    assert not any(reader._ops for reader in caches), "an ended transaction holds documents"
    with cms.bridge.database.writing() as tx:
        index.clear(tx.connection)
        named_values.write(tx.connection, "unindexed", b"")
        index.catch_up(tx.catalogue)
    assert dict(cms.query("SELECT name, state FROM nsync_record")) == dict.fromkeys(NAMES, "SUSPENDED")
    dids, library = [Did(SCOPE, name) for name in NAMES], library_beside(cms)
    with cms.bridge.database.reading() as tx:
        assert [did for did, _ in published_documents(tx.catalogue, dids)] == dids
    assert [did for did, _ in library.dids(SCOPE)] == list(map(str, dids))
    assert {did for change in library.changes() for did, _ in change.dids()} >= set(map(str, dids))
    assert DOCUMENT_BYTES < max(held) < 5 * DOCUMENT_BYTES
