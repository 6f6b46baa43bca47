"""Writes the columns that runs have changed: one statement for each run.

This is only for files that fit without exception. Otherwise their DIDs are written one by one
(`materialise`). The replicas of runs need no writer of their own.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from functools import lru_cache

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Fact
from nsync.core.namespace.sheets import extremes
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.runs import files
from nsync.rucio_bridge.tables import metadata
from nsync.rucio_bridge.tables.lookup import internal
from nsync.store.bound_rows import BoundQuery
from nsync.store.catalogue.changed_runs import ChangedRun
from nsync.store.sql.gc_pause import collector_paused


def sort_out(tx: RucioTransaction, is_captured: bool, is_private: Callable[[Collection[Fact]], object]) -> None:
    """Leaves only those runs in the catalogue's changes that can be written as such, as far as that
    can be known before.

    `is_captured`: they were just read from the rows here. `is_private` tells whether facts lie in a
    private scope of this Rucio.
    """
    changes = tx.catalogue.changes
    if is_captured and not any(files.special(tx, run.topic, run.columns()[0]) for run in changes.runs):
        changes.runs.clear()
    elif not all(_fits(tx, run, is_private) for run in _of_columns(tx)):
        tx.catalogue.list_runs()


def write(tx: RucioTransaction, holders: set[Did]) -> bool:
    """Writes all changed columns, and adds the collections of their files to `holders`. Returns
    False if a row is missing or has another content. The caller must then undo what was written."""
    return all(_write(tx, run, holders) for run in _of_columns(tx))


def _of_columns(tx: RucioTransaction) -> Iterator[ChangedRun]:
    return (run for run in tx.catalogue.changes.runs if run.topic.column is not None)


def _fits(tx: RucioTransaction, run: ChangedRun, is_private: Callable[[Collection[Fact]], object]) -> bool:
    names, values, *_ = run.columns()
    stated = [value for value in values if value is not None]
    meta = tuple((str(run.topic.column), value) for value in (extremes(stated) if stated else ()))
    return not (
        run.origin == tx.me.name  # `changed_fields` knows which own values are not written back
        or metadata.metadata_problem(DidEntry(fields.Identity(fields.FILE), "", None, None, None, meta=meta))
        or is_private([Did(run.topic.scope, names[0])])
        or files.special(tx, run.topic, names)
    )


@collector_paused()
def _write(tx: RucioTransaction, run: ChangedRun, holders: set[Did]) -> bool:
    (scope, column, _), (names, values, sizes, *checksums) = run.topic, run.columns()
    local, texts = internal(scope), [[value and value.hex() for value in one] for one in checksums]
    values = [value and value.hex() for value in values] if column == "guid" else values
    if _changing_files(column).run(tx.connection, list(zip(names, values, sizes, *texts)), scope=local) != len(names):
        return False
    if column in metadata.OF_FILES:
        _changing_attachments(column).run(tx.connection, list(zip(names, values)), scope=local)
    if column == "events":
        metadata.add_up_events(tx.session, [(local, name) for name in names])
    holders |= files.holders(tx, scope, names)
    return True


@lru_cache
def _changing_files(column: str) -> BoundQuery:
    same = " AND ".join(f"(s.{name} IS NULL OR t.{name} = s.{name})" for name in fields.FILE_IDENTITY)
    found = f"t.scope = :scope AND t.name = s.name AND t.did_type = 'F' AND {same}"
    return _changing("dids", column, found, "bytes bigint", "adler32", "md5")


@lru_cache
def _changing_attachments(column: str) -> BoundQuery:
    return _changing("contents", column, "t.child_scope = :scope AND t.child_name = s.name")


def _changing(table: str, column: str, found: str, *others: str) -> BoundQuery:
    return BoundQuery(
        ("name", metadata.bound_column(column), *others),
        lambda sql: sql.update(table, f"{column} = {metadata.column_value(sql, column)}, updated_at = :now", found),
    )
