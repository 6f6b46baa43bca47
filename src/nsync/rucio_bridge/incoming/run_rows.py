"""Writes what runs have changed: the columns by one statement for each run, and the replicas
through the writer of all others.

This is only for files that fit without exception. Otherwise their facts are listed, and written one
by one (`materialise`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import lru_cache
from typing import Any

from nsync.core.catalogue.entries import DidEntry, ReplicaEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Fact
from nsync.core.namespace.sheets import extremes
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import metadata
from nsync.rucio_access.tables.accounts import account_of
from nsync.rucio_access.tables.lookup import internal
from nsync.rucio_bridge.status import run_files
from nsync.store.catalogue.changes import ChangedEntries, ChangedRun
from nsync.store.sql.bound_rows import BoundQuery
from nsync.store.sql.gc_pause import collector_paused

DOCUMENTS_MAX = 1 << 15
"""For how many files the JSON keys of runs are collected, so that each row is written only once."""

_Documents = dict[Did, dict[str, Any]]
"""Files, each with the JSON keys that are still to be written."""


def sort_out(tx: RucioTransaction, is_captured: bool, is_private: Callable[[Collection[Fact]], object]) -> None:
    """Decides how the runs among the catalogue's changes are written. If any of them has a file
    that cannot be written as a run, all are turned into single facts.

    `is_captured` says that they were just read from the rows here, so that nothing is to be
    written. `is_private` tells whether facts lie in a private scope of this Rucio.
    """
    runs = tx.catalogue.changes.runs
    for run in runs:
        names, values, *_ = run.columns()
        if run_files.special(tx, run.topic, names) or not (is_captured or _fits(tx, run, names, values, is_private)):
            tx.catalogue.expand_runs()
            return
    if is_captured:
        runs.clear()


def write_columns(tx: RucioTransaction) -> bool:
    """Writes all changed columns. Returns False if a row is missing or has another content. The
    caller must then undo what was written."""
    documents: _Documents = {}
    for run in tx.catalogue.changes.runs:
        if run.topic.column is not None and not _write(tx, run, documents):
            return False
        if len(documents) > DOCUMENTS_MAX:
            metadata.write_json(tx.session, documents)
            documents.clear()
    metadata.write_json(tx.session, documents)
    return True


def replicas(tx: RucioTransaction) -> Iterator[ChangedEntries]:
    """Yields the replicas of each run, with their entries."""
    return (_replicas_in(run) for run in tx.catalogue.changes.runs if run.topic.rse is not None)


@collector_paused()
def _replicas_in(run: ChangedRun) -> ChangedEntries:
    names, paths = run.columns()
    entries = ChangedEntries()
    entries.update(zip(run.topic.facts(names), [path and ReplicaEntry(path) for path in paths]))
    return entries


def _fits(
    tx: RucioTransaction,
    run: ChangedRun,
    names: Sequence[str],
    values: Sequence[Any],
    is_private: Callable[[Collection[Fact]], object],
) -> bool:
    """Tells whether a run can be written as it is, as far as that is known without its rows."""
    if run.origin == tx.me.name:
        return False  # own values come back to a restored database, and not all are written
    if run.topic.column is not None and tx.private_in(run.topic.scope).has_field(run.topic.column):
        return False
    # If the extreme values fit Rucio's column, all others do.
    stated = [value for value in values if value is not None] if run.topic.column is not None else []
    meta = tuple((str(run.topic.column), value) for value in extremes(stated)) if stated else ()
    if metadata.metadata_problem(DidEntry(fields.Identity(fields.FILE), "", None, None, None, meta=meta)):
        return False
    return not is_private([Did(run.topic.scope, names[0])])  # all files have one scope


@collector_paused()
def _write(tx: RucioTransaction, run: ChangedRun, documents: _Documents) -> bool:
    """Writes one run of a column, or adds one of a JSON key to `documents`. Returns False if a file
    has no row, or one with another size or checksum: that is a local file which only has the same
    name. It does the same for a local user's file in a foreign scope, whose own values must stay
    (R7.27)."""
    scope, column = run.topic.scope, str(run.topic.column)
    local_scope = internal(scope)
    owners = "%" if tx.charter.is_home(tx.me, scope) else account_of("%")
    names, values, sizes, *checksums = run.columns()
    identities = [sizes, *map(_as_hex, checksums)]

    if run.topic.is_json:
        files = run.topic.facts(names)
        unchecked = [row for file, row in zip(files, zip(names, *identities)) if file not in documents]
        for file, value in zip(files, values):
            documents.setdefault(file, {})[column] = value
        return len(_SAME_FILES.rows(tx.connection, unchecked, scope=local_scope, owners=owners)) == len(unchecked)

    stored_values = _as_hex(values) if column == "guid" else values
    rows = list(zip(names, stored_values, *identities))
    if _changing_files(column).run(tx.connection, rows, scope=local_scope, owners=owners) != len(names):
        return False
    if column in metadata.OF_FILES:  # Rucio copies these into the attachments of a file
        _changing_attachments(column).run(tx.connection, list(zip(names, stored_values)), scope=local_scope)
    if column == "events":  # after the attachments, from which the sums are taken
        metadata.add_up_events(tx.session, [(local_scope, name) for name in names])
    return True


def _as_hex(values: Sequence[Any]) -> Sequence[Any]:
    return [value and value.hex() for value in values]


_IDENTITY = ("bytes bigint", "adler32", "md5")
_SAME_IDENTITY = " AND ".join(f"(s.{name} IS NULL OR t.{name} = s.{name})" for name in fields.FILE_IDENTITY)
_IS_SAME_FILE = (
    f"t.scope = :scope AND t.name = s.name AND t.did_type = 'F' AND t.account LIKE :owners AND {_SAME_IDENTITY}"
)
_SAME_FILES = BoundQuery(("name", *_IDENTITY), lambda sql: sql.select("t.name", "dids t", _IS_SAME_FILE))


@lru_cache
def _changing_files(column: str) -> BoundQuery:
    return _changing("dids", column, _IS_SAME_FILE, *_IDENTITY)


@lru_cache
def _changing_attachments(column: str) -> BoundQuery:
    return _changing("contents", column, "t.child_scope = :scope AND t.child_name = s.name")


def _changing(table: str, column: str, is_its_row: str, *other_columns: str) -> BoundQuery:
    return BoundQuery(
        ("name", metadata.bound_column(column), *other_columns),
        lambda sql: sql.update(
            table, f"{column} = {metadata.column_value(sql, column)}, updated_at = :now", is_its_row
        ),
    )
