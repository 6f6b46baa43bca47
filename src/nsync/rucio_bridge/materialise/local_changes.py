"""Finds the changes of local users that a batch would overwrite before they are published (R7.1).

A row that still has the value which the catalogue showed before the batch has no such change. This
compares values, so it works with triggers, with polling and during an audit. Columns that are not
shared, such as access times, play no part. Nor do fields that the batch leaves alone, or scopes in
which this instance may not write.

A row may also differ for good, as when its value is withheld. So `Publisher.merge` lets a drain
examine the rows that were found, and tries again. Those that have not changed since are written.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import cache
from typing import Optional

from sqlalchemy import exists, select

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Fact, Key, Replica, scope_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.failures import UnpublishedChanges
from nsync.rucio_access.tables.rows import matches
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.changed_fields import different_fields, has_same_row
from nsync.rucio_bridge.materialise.parking import is_row_of
from nsync.store import schema
from nsync.store.catalogue.changes import ChangedEntries
from nsync.store.sql import direct
from nsync.store.sql.watch import BY_KEY

_IS_ANY_WAITING = select(exists(schema.outbox.select()) | exists(schema.audit.select())).suffix_with(BY_KEY)


class LocalChanges:
    """Checks one batch. Its rows must be locked (`row_locks`)."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx
        self._examined = {} if tx.merging is None else tx.merging.examined
        self._may_write_in = cache(tx.may_write_in)

    def require_published(self) -> None:
        """Raises UnpublishedChanges with all facts of the batch that users may have changed."""
        changes = self._tx.catalogue.changes
        if not len(changes) or not self._can_exist():
            return
        found = set(self._in_runs())
        for kind in (fields.DID, fields.ATTACHMENT, fields.CONSTITUENT, fields.REPLICA):
            for part in changes.parts(kind):
                found.update(self._in_part(part))
        if found:
            raise UnpublishedChanges(found)

    def require_not_new(self, dids: Collection[Fact]) -> None:
        """Does the same for new DIDs that turn out to have rows. No lock keeps users from adding a
        row after `require_published`."""
        found = {did for did in dids if did not in self._examined and self._may_state(did)}
        if found and self._can_exist():
            raise UnpublishedChanges(found)

    def _can_exist(self) -> bool:
        """Tells whether anything may be unpublished. A trigger reports a change, or requests an
        audit, in the transaction that makes the change."""
        merging = self._tx.merging
        if merging is None:
            return False
        return not merging.has_triggers or direct.scalars(self._tx.connection, _IS_ANY_WAITING)[0]

    def _may_state(self, fact: Fact) -> bool:
        if isinstance(fact, Replica):
            return fact.rse.instance == self._tx.me.name
        return self._may_write_in(scope_of(fact))

    def _in_runs(self) -> Iterator[Fact]:
        catalogue = self._tx.catalogue
        positions = {position for run in catalogue.changes.runs for position in run.positions}
        for run in catalogue.changes.runs:
            if run.topic.column is None or not self._may_write_in(run.topic.scope):
                continue
            files = run.topic.facts(run.columns()[0])
            before, rows = catalogue.packed.entries_of(files, without=positions), self._tx.rows.read(files)
            for file in files:
                if self._has_changed(file, before[file], rows.get(file), {run.topic.column}):
                    yield file

    def _in_part(self, part: ChangedEntries) -> Iterator[Fact]:
        facts = [fact for fact in part if self._may_state(fact) and not has_same_row(part.before.get(fact), part[fact])]
        if not facts:
            return
        rows = self._tx.rows.read(facts)
        deleted = self._parked([fact for fact in facts if fact not in rows], had_row=True)
        never_written = self._parked(facts, had_row=False)
        for fact in facts:
            was, entry, row = part.before.get(fact), part[fact], rows.get(fact)
            if fact in never_written and not is_row_of(row, entry):
                continue  # a row of that name is another DID, perhaps a private one, and stays
            if isinstance(was, DidEntry):
                written = different_fields(was, entry) if isinstance(entry, DidEntry) else None
                if self._has_changed(fact, was, row, written):
                    yield fact
            elif (fact in deleted or _is_unexpected(fact, entry, row)) and not self._is_as_examined(fact, row):
                yield fact

    def _parked(self, facts: Collection[Fact], had_row: bool) -> Collection[Key]:
        return parked.among(self._tx.session, facts, had_row=(had_row,)) if parked.has_any(self._tx.session) else ()

    def _has_changed(self, did: Fact, was: Entry, row: Optional[Entry], written: Optional[set[str]]) -> bool:
        return not _agree(was, row, written) and not self._is_as_examined(did, row, written)

    def _is_as_examined(self, fact: Fact, row: Optional[Entry], written: Optional[set[str]] = None) -> bool:
        return fact in self._examined and _agree(self._examined[fact], row, written)


def _agree(known: Optional[Entry], row: Optional[Entry], written: Optional[set[str]]) -> bool:
    """Tells whether a row is as it was known: in the fields `written`, or else in all."""
    if matches(known, row):
        return True
    if written is None or not isinstance(known, DidEntry) or not isinstance(row, DidEntry):
        return False
    return written.isdisjoint(different_fields(known, row))


def _is_unexpected(fact: Fact, entry: Optional[Entry], row: Optional[Entry]) -> bool:
    """Tells whether users may have added or deleted the row of a fact that comes or goes."""
    if isinstance(fact, Replica):
        return entry is not None and row is None  # a batch would bring it back
    if isinstance(fact, Did):
        return entry is not None and row is not None
    return (entry is None) == (row is None)  # the row has come or gone before the batch did it
