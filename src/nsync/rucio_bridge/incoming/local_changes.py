"""Finds the changes of local users that a batch would overwrite before they are published (R7.1).

A row that still has the value which the catalogue showed before the batch has no such change. This
compares values, so it works with triggers, with polling and during an audit. Columns that are not
shared, such as access times, play no part. Nor do fields that the batch leaves alone, or scopes in
which this instance may not write.

A row may also differ for good, as when its value is withheld. So `Publisher.without_overwriting`
lets a drain examine the rows that were found, and tries again. Those that have not changed since
are written. If users go on changing them, the batch is parked.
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
from nsync.rucio_bridge.incoming.checks import is_row_of
from nsync.rucio_bridge.status import parked
from nsync.rucio_bridge.status.changed_fields import different_fields, has_same_row
from nsync.store import schema
from nsync.store.catalogue.changes import ChangedEntries
from nsync.store.sql import direct
from nsync.store.sql.watch import BY_KEY

_IS_ANY_WAITING = select(exists(schema.outbox.select()) | exists(schema.audit.select())).suffix_with(BY_KEY)


class LocalChanges:
    """Checks one batch. Its rows must be locked (`row_locks`)."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx
        self._examined = {} if tx.overwrite_guard is None else tx.overwrite_guard.examined
        self._may_write_in = cache(tx.may_write_in)

    def require_published(self) -> None:
        """Raises UnpublishedChanges with all facts of the batch that users may have changed."""
        changes = self._tx.catalogue.changes
        if not len(changes) or not self._can_exist():
            return
        changed_by_users = set(self._in_runs())
        for kind in (fields.DID, fields.ATTACHMENT, fields.CONSTITUENT, fields.REPLICA):
            for part in changes.parts(kind):
                changed_by_users.update(self._in_part(part))
        if changed_by_users:
            raise UnpublishedChanges(changed_by_users)

    def require_not_new(self, dids: Collection[Fact]) -> None:
        """Raises UnpublishedChanges for DIDs that are new in the catalogue, but turn out to have
        rows. No lock keeps users from adding a row after `require_published`."""
        made_by_users = {did for did in dids if did not in self._examined and self._may_state(did)}
        if made_by_users and self._can_exist():
            raise UnpublishedChanges(made_by_users)

    def _can_exist(self) -> bool:
        """Tells whether anything may be unpublished. A trigger reports a change, or requests an
        audit, in the transaction that makes the change."""
        guard = self._tx.overwrite_guard
        if guard is None:
            return False
        return not guard.has_triggers or direct.scalars(self._tx.connection, _IS_ANY_WAITING)[0]

    def _may_state(self, fact: Fact) -> bool:
        """Tells whether this instance could publish a change of `fact`."""
        if isinstance(fact, Replica):
            return fact.rse.instance == self._tx.me.name
        return self._may_write_in(scope_of(fact))

    def _in_runs(self) -> Iterator[Fact]:
        """Yields the files in which users have changed the column that a run is about to write."""
        catalogue = self._tx.catalogue
        positions_of_runs = {position for run in catalogue.changes.runs for position in run.positions}
        for run in catalogue.changes.runs:
            if run.topic.column is None or not self._may_write_in(run.topic.scope):
                continue
            names, *_ = run.columns()
            files = set(run.topic.facts(names))
            files -= catalogue.in_new_sheets(files)  # they have no rows yet
            before = catalogue.packed.entries_of(files, without=positions_of_runs)
            rows = self._tx.rows.read(files)
            for file in files:
                if self._has_changed(file, before[file], rows.get(file), {run.topic.column}):
                    yield file

    def _in_part(self, part: ChangedEntries) -> Iterator[Fact]:
        """Yields the facts of one part whose rows users may have changed, added or deleted.

        A user of the home has just set `campaign` of d, and a grantee's change of d arrives before
        the next drain. Writing it could overwrite a value that no log has, so d is yielded.
        """
        # A parked row is older than the last entry, so the batch writes more than has just changed.
        waiting = self._parked([did for did in part.before if part[did] is not None], had_row=True)
        before = {did: was for did, was in part.before.items() if did not in waiting}
        facts = [fact for fact in part if self._may_state(fact) and not has_same_row(before.get(fact), part[fact])]
        if not facts:
            return
        rows = self._tx.rows.read(facts)
        deleted_while_parked = self._parked([fact for fact in facts if fact not in rows], had_row=True)
        never_written = self._parked(facts, had_row=False)
        for fact in facts:
            entry, row = part[fact], rows.get(fact)
            if fact in never_written and not is_row_of(row, entry):
                continue  # a row of that name is another DID, perhaps a private one, and stays
            if self._is_unpublished(fact, before.get(fact), entry, row, fact in deleted_while_parked):
                yield fact

    def _is_unpublished(
        self, fact: Fact, was: Optional[Entry], entry: Optional[Entry], row: Optional[Entry], is_deleted: bool
    ) -> bool:
        """Tells whether a row has a change that no drain has examined. The batch changes the fact
        from `was` to `entry`."""
        if isinstance(was, DidEntry):
            written = different_fields(was, entry) if isinstance(entry, DidEntry) else None  # a removal concerns all
            return self._has_changed(fact, was, row, written)
        if is_deleted or _is_unexpected(fact, entry, row):
            return not self._is_as_examined(fact, row)
        return False

    def _parked(self, facts: Collection[Fact], had_row: bool) -> Collection[Key]:
        return parked.among(self._tx.session, facts, had_row=(had_row,)) if parked.has_any(self._tx.session) else ()

    def _has_changed(self, did: Fact, was: Entry, row: Optional[Entry], written: Optional[set[str]]) -> bool:
        """Tells whether a row differs in the fields `written` both from the entry before the batch
        and from what a drain has examined. None stands for all fields."""
        return not _agree(was, row, written) and not self._is_as_examined(did, row, written)

    def _is_as_examined(self, fact: Fact, row: Optional[Entry], written: Optional[set[str]] = None) -> bool:
        return fact in self._examined and _agree(self._examined[fact], row, written)


def leftover_rows(tx: RucioTransaction) -> dict[Fact, Entry]:
    """Returns the rows that have stayed when their facts left. No drain publishes them.

    A thief has erased d with the key of this instance, and its row has stayed, suspended. If the
    revocation were parked for that row, the suspension would later be taken for a user's.
    """
    return tx.rows.read([leftover.fact for leftover in parked.leftovers(tx.session)])


def _agree(expected: Optional[Entry], row: Optional[Entry], written: Optional[set[str]]) -> bool:
    """Tells whether a row is as expected: in the fields `written`, or else in all."""
    if matches(expected, row):
        return True
    if written is None or not isinstance(expected, DidEntry) or not isinstance(row, DidEntry):
        return False
    return written.isdisjoint(different_fields(expected, row))


def _is_unexpected(fact: Fact, entry: Optional[Entry], row: Optional[Entry]) -> bool:
    """Tells whether users may have added or deleted the row of a fact that comes or goes."""
    if isinstance(fact, Replica):
        return entry is not None and row is None  # a batch would bring it back
    if isinstance(fact, Did):
        return entry is not None and row is not None
    return (entry is None) == (row is None)  # the row has come or gone before the batch did it
