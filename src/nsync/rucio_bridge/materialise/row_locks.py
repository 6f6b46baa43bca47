"""Locks the rows of Rucio that a batch will change, before any of them is read (R7.3).

A transaction without a snapshot sees what Rucio commits meanwhile. With these locks, a row stays as
it was read until it is written, and nothing new can refer to a row that is about to go.

Rucio's transactions lock several rows too, in any order. In a deadlock, PostgreSQL would end either
theirs or the whole changeset. So all locks are taken in one step. If it has to wait, it releases
them and begins again, which repeats no other work.

An import keeps its rows for minutes, and for ever if it is stopped. Nothing waits for that.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain
from typing import Optional

from sqlalchemy.exc import OperationalError

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did, Fact, Replica
from nsync.rucio_bridge.capture.captured_tables import CAPTURED, DID
from nsync.rucio_bridge.changed_fields import different_fields, has_same_row
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.failures import RowsInUse
from nsync.rucio_bridge.materialise.inserts import AT_REPLICA, EDGE, edge_rows
from nsync.rucio_bridge.tables.lookup import Names, internal, names_of
from nsync.store.sql.bound_rows import BoundQuery, same
from nsync.store.sql.transactions import is_lock_timeout, waiting_at_most

WAITS_MS = (50,) * 20 + (200,) * 20 + (500,) * 20
"""How long each try waits for one row. All are below PostgreSQL's usual `deadlock_timeout` of 1 s.
Together they are 15 s, half of the time that others wait for nsync's write lock."""
BESIDE_IMPORT_MS_MAX = 1000
"""How long the tries take together while an import is at work."""

_Locks = tuple[BoundQuery, Sequence[Names]]


def lock_changed(tx: RucioTransaction) -> bool:
    """Locks the rows of the catalogue's changes until the transaction ends. Returns False, and
    locks nothing, if an import may be holding them. Raises RowsInUse if others do."""
    if tx.has_snapshot:
        return True
    for wait_ms, waited_ms in zip(WAITS_MS, accumulate(WAITS_MS)):
        try:
            _try(tx, wait_ms)
            return True
        except OperationalError as error:
            if not is_lock_timeout(error):
                raise
        if waited_ms >= BESIDE_IMPORT_MS_MAX and tx.is_beside_import():
            return False
    raise RowsInUse(
        f"other transactions have locked the rows of a changeset for {sum(WAITS_MS) / 1000:g} s; pg_stat_activity"
        " shows them"
    )


def lock_facts(tx: RucioTransaction, facts: Iterable[Fact]) -> None:
    """Does the same for an operator's command, which changes rows and not the catalogue. Raises
    RowsInUse."""
    tx.catalogue.changes.add(facts)
    if not lock_changed(tx):
        raise RowsInUse("an import is at work, and these rows are locked; run this again when it has ended")
    tx.catalogue.changes.clear()


def _try(tx: RucioTransaction, wait_ms: int) -> None:
    wanted = ((statement, rows) for statement, rows in _wanted(tx) if rows)
    first = next(wanted, None)
    if first is None:
        return
    with waiting_at_most(tx.connection, wait_ms):
        for statement, rows in chain([first], wanted):
            ((locked,),) = statement.rows(tx.connection, rows)
            if locked and statement is _DIDS:
                _OF_DIDS.rows(tx.connection, rows)


def _wanted(tx: RucioTransaction) -> Iterator[_Locks]:
    """Yields the locks in the order of Rucio's daemons: collections, rules, replicas, files."""
    changes = tx.catalogue.changes
    for part in changes.parts(fields.ATTACHMENT):
        links = [link for link in part if isinstance(link, Attachment)]
        detached = [link for link in links if part[link] is None]
        emptied = {link.parent for link in detached}
        yield _PARENTS, sorted(map(names_of, emptied))
        yield _COLUMNS, sorted(map(names_of, {link.parent for link in links} - emptied))
        # The judge must add no lock after `keeping` has read which copies these rules protect.
        yield _RULES, sorted(map(names_of, emptied.union(tx.rows.held_by(emptied))))
        yield _CONTENTS, edge_rows(detached)
    for part in changes.parts(fields.REPLICA):
        yield _REPLICAS, _foreign_replicas(tx, part)
    for run in changes.runs:
        if run.topic.rse is not None:
            gone = [name for name, path in zip(*run.columns()) if path is None]
            yield _REPLICAS, _foreign_replicas(tx, run.topic.facts(gone))
    for part in changes.parts(fields.DID):
        whole, columns = [], []
        for did, entry in part.items():
            assert isinstance(did, Did)
            was = part.before.get(did)
            if not _keeps_all_but_columns(was, entry):
                whole.append(names_of(did))
            elif not has_same_row(was, entry):
                columns.append(names_of(did))
        yield _DIDS, whole
        yield _COLUMNS, columns
    for run in changes.runs:
        if run.topic.column is not None:
            scope = internal(run.topic.scope)
            yield _DIDS if run.topic.is_json else _COLUMNS, [(scope, name) for name in run.columns()[0]]


def _keeps_all_but_columns(was: Optional[Entry], entry: Optional[Entry]) -> bool:
    if not isinstance(was, DidEntry) or not isinstance(entry, DidEntry):
        return False
    return different_fields(was, entry).issubset(fields.METADATA)


def _foreign_replicas(tx: RucioTransaction, facts: Iterable[Fact]) -> list[Names]:
    """Returns the keys of their rows. No changeset changes or deletes an own replica."""
    rows: list[Names] = []
    for replica in facts:
        assert isinstance(replica, Replica)
        rse = replica.rse
        if rse.instance != tx.me.name and (local := tx.rows.rse_of(rse)) is not None:
            rows.append((*names_of(replica.did), local.id))
    return rows


_DID = ("scope", "name")
_AT_DID = same("t", *_DID)
_PARENTS = BoundQuery(_DID, lambda sql: sql.lock("dids", _AT_DID, "UPDATE"))
_DIDS = BoundQuery(_DID, lambda sql: sql.lock("dids", _AT_DID, "UPDATE"))
_COLUMNS = BoundQuery(_DID, lambda sql: sql.lock("dids", _AT_DID, "NO KEY UPDATE"))
"""Still lets Rucio add rows that refer to these DIDs, such as replicas and requests."""
_RULES = BoundQuery(_DID, lambda sql: sql.lock("rules", _AT_DID, "UPDATE"))
_CONTENTS = BoundQuery(EDGE, lambda sql: sql.lock("contents", same("t", *EDGE), "UPDATE"))
_REPLICAS = BoundQuery((*_DID, "rse_id"), lambda sql: sql.lock("replicas", AT_REPLICA, "UPDATE"))
_BESIDE_DIDS = [captured.table for captured in CAPTURED if captured.kind == DID and captured.table != "dids"]
_OF_DIDS = BoundQuery(
    _DID, lambda sql: " UNION ALL ".join(sql.lock(table, _AT_DID, "UPDATE") for table in _BESIDE_DIDS)
)
"""Locks the JSON and the open data of DIDs. Once the DIDs are locked, nobody can add such rows."""
