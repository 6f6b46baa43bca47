"""Writes catalogue entries into Rucio's rows, in the transaction that also changes the log and the
catalogue (R7.3).

All facts of a call (`Catalogue.changes`) appear together or not at all. An `Attempt` writes them
within a savepoint. If it fails, the first of these steps that applies is taken:

    there are sheets or runs           try again, fact by fact, so that each misfit has its reason
    the misfits may wait alone         try again without them
    otherwise                          park all that differs (`parking`)

A batch whose rows stay in use is parked too, so that the catalogue never waits long for Rucio.

A second call writes nothing, so whatever waits can simply be tried again.
"""

from __future__ import annotations

import logging
from typing import Any, Optional

from nsync.core.namespace import codec
from nsync.core.namespace.keys import Did, Fact, key_of
from nsync.rucio_access import failures
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.failures import RowsInUse, UnpublishedChanges
from nsync.rucio_bridge.capture import stale
from nsync.rucio_bridge.completeness import grantee_removals
from nsync.rucio_bridge.incoming import private_content, route_guard, row_locks, run_rows
from nsync.rucio_bridge.incoming.attempt import Attempt, DoesNotFit
from nsync.rucio_bridge.incoming.checks import EntryChecks
from nsync.rucio_bridge.incoming.joining import IsLocked
from nsync.rucio_bridge.incoming.local_changes import LocalChanges
from nsync.rucio_bridge.incoming.parking import Parking
from nsync.rucio_bridge.incoming.prerequisites import Prerequisites
from nsync.rucio_bridge.status import outdated
from nsync.rucio_bridge.status.changed_fields import ChangedFields, RowTarget
from nsync.rucio_bridge.status.parked import Batch
from nsync.store import withdrawn, withheld
from nsync.store.parked_codes import BatchKind, Reason, ReasonCode
from nsync.store.sql import lock_waits
from nsync.store.sql.transactions import StaleSnapshot, is_conflict, is_key_violation

LOG = logging.getLogger(__name__)

IN_USE = Reason(ReasonCode.LOCKED, "other transactions were using the rows; the node tries again every 30 s")


class _StaysInUse(Exception):
    """The rows of a batch are not waited for any longer."""


class Materialise:
    """Writes entries within one transaction."""

    def __init__(
        self,
        tx: RucioTransaction,
        is_new: bool = False,
        sees_all: bool = True,
        is_captured: bool = False,
        repairs: Optional[RowTarget] = None,
        is_net: bool = False,
        patience: Optional[row_locks.Patience] = None,
        is_locked: IsLocked = lambda tx, batch: False,
    ) -> None:
        """Prepares to write within `tx`.

        - `is_new`: foreign collections are new to Rucio's transmogrifier, so local subscriptions
          match them
        - `sees_all`: this transaction sees all that is committed, so a row in the way is a reason
          to park
        - `is_captured`: the changes were just read from the rows here, so no row comes back or goes
        - `repairs`: what each row is to be. Without it, only the fields that changed are written.
        - `is_net`: the changes are those of several changesets. Parked facts, leftover rows and
          kept copies must name their own changeset. So `run` raises instead of making any, and the
          caller undoes it.
        """
        self.tx, self.catalogue = tx, tx.catalogue
        self.is_net = is_net
        self.is_repair = repairs is not None
        self.patience = patience or row_locks.Patience()
        self._is_locked = is_locked
        self.is_new = is_new
        self.sees_all = sees_all
        self.is_captured = is_captured
        self.checks = EntryChecks(tx)
        self.prerequisites = Prerequisites(tx, self.checks)
        self.changed = ChangedFields(tx, is_captured, repairs)
        self.to_read_again: set[Fact] = set()
        """What the next drain must read, after `run`."""

    def run(self, batch: Batch, now_ms: int) -> bool:
        """Writes what changed (`Catalogue.changes`), or parks it. Tells whether all of it is
        written. Raises StaleSnapshot and RowsInUse."""
        self.parking = Parking(self.tx, self.checks, self.changed, batch, now_ms, self._is_locked)
        if not self.is_repair and batch.kind is not BatchKind.LEFTOVER:  # these list no new removal
            has_removals = grantee_removals.follow_changes(self.tx)
            if has_removals and self.is_net:  # only single changesets tell what was open data then
                raise DoesNotFit
        run_rows.sort_out(self.tx, self.is_captured, self.checks.in_private_scopes)
        self.parking.join_batches(is_listed=self.patience.is_retry)
        last_attempt, to_read_again = self._write_or_park()
        self.parking.finish()
        if not self.is_captured:
            outdated.add_replayed(self.tx)
        self._follow_up(last_attempt, to_read_again)
        if guarded := route_guard.after_writing(self.tx, last_attempt.made_public, now_ms):
            stale.mark_facts(self.tx, guarded)
        self.catalogue.changes.clear()  # last, since the follow-up reads them
        return self.parking.is_whole

    def _write_or_park(self) -> tuple[Attempt, set[Fact]]:
        """Makes attempts until the changes are written or parked. Returns the last one, and the
        facts that any of them has asked the next drain to read."""
        to_read_again: set[Fact] = set()
        while True:
            attempt = Attempt(self.tx, self.parking, self.prerequisites, self.is_new, self.is_captured)
            try:
                self._take_rows()  # before each try, since one that fails may list more facts
                is_settled = self._try(attempt)
            except UnpublishedChanges as unpublished:
                if self.tx.overwrite_guard is None or not self.tx.overwrite_guard.is_last_try:
                    raise
                self.changed.unpublished = unpublished.facts
                break
            except _StaysInUse:
                break
            to_read_again |= attempt.to_read_again
            if is_settled:
                return attempt, to_read_again
        self._park_in_use()
        return attempt, {*to_read_again, *self.changed.unpublished, *self.changed.to_read_again}

    def _take_rows(self) -> None:
        """Raises unless the rows may be written. The locks come first, so that no user changes a
        row between the check and the write (ADR 34)."""
        if self.is_captured and self.parking.was_locked:
            raise _StaysInUse  # only a retry looks for what the holder of the lock has changed
        is_locked = row_locks.lock_changed(self.tx, self.patience)
        if is_locked or not self.patience.is_retry:
            LocalChanges(self.tx).require_published()
        if not is_locked:
            raise _StaysInUse

    def _follow_up(self, attempt: Attempt, to_read_again: set[Fact]) -> None:
        """Marks the derived results as stale, and fills `to_read_again`."""
        drain_has_followed_up = self.is_captured and not attempt.has_changed_rows and not self.parking.resumed
        if drain_has_followed_up or self.parking.is_as_before:
            # No entry of a retry has changed, but a row that stays may have been suspended.
            stale.mark_facts(self.tx, attempt.removal.suspended)
            return
        stale.mark_changes(self.tx)
        if self.parking.was_joined:  # their rows have changed, though their entries may not have
            stale.mark_facts(self.tx, self.parking.resumed)
        self.to_read_again = to_read_again | self._unpublished() | self.parking.unstated
        if not self.is_captured or self.parking.resumed:
            self.to_read_again |= private_content.links_to_read(self.tx, self.parking.resumed)

    def park_unread(self, batch: Batch, now_ms: int, why: Reason) -> None:
        """Parks all that changed without reading a row, after `run` has failed even to park it."""
        self.parking = Parking(self.tx, self.checks, self.changed, batch, now_ms, self._is_locked)
        self._take_sheets_apart()
        self.parking.park_unread(why, self.is_captured)
        self.parking.finish(can_read_rows=False)
        stale.mark_all(self.tx)
        self.catalogue.changes.clear()

    def _unpublished(self) -> set[Fact]:
        """Returns the changed facts of which something is withheld here, and the withdrawn DIDs
        that are shown again."""
        connection = self.tx.connection
        unpublished: set[Fact] = set()
        withholds_any = bool(withheld.codes(connection))
        if not withholds_any and not withdrawn.has_any(connection):
            return unpublished
        for keys in self.catalogue.changes.keys_in_parts():
            facts: list[Any] = [key_of(codec.load(key)) for key in keys]
            if withholds_any:
                unpublished.update(row.fact for row in withheld.of(connection, facts))
            withdrawn_dids = withdrawn.among(connection, [fact for fact in facts if isinstance(fact, Did)])
            if withdrawn_dids:
                unpublished.update(self.catalogue.entries(withdrawn_dids))  # only shown ones have entries
        return unpublished

    def _try(self, attempt: Attempt) -> bool:
        """Writes or parks everything except what waits alone. Returns False if another attempt must
        follow."""
        if self.is_net:
            attempt.run()
            if attempt.keeper.warnings or not self.parking.is_whole:  # these would name no single changeset
                raise DoesNotFit
            return True
        try:
            attempt.run()
        except DoesNotFit:
            return self._park_misfits()
        except Exception as error:
            return self._park_after_error(error)
        for text in attempt.keeper.warnings:  # only now, since a failed attempt has kept no copy
            LOG.warning("%s", text)
        return True

    def _park_misfits(self) -> bool:
        """Parks all that differs, after a fact was refused. Returns False instead if another
        attempt can find the reasons, or can write the rest."""
        if self._take_sheets_apart() or self.parking.leave_out():
            return False
        self.parking.park_all()
        return True

    def _park_after_error(self, error: Exception) -> bool:
        """Parks all that differs, while an error of Rucio or the database is being handled. Returns
        False if another attempt must come first. Raises if the whole transaction is to be
        repeated.

        An INSERT violates a key, because a user has committed the same DID after this snapshot
        began. A new transaction sees that row and can judge it, so this is raised. An error of a
        site's own trigger would come again each time, so its changeset is parked.
        """
        if lock_waits.is_lock_timeout(error) and (lock_waits.present().has_waited_long or not self.patience.may_wait):
            self.patience.give_up(f"EXISTS ({lock_waits.LOCKED_TABLES})")
            raise _StaysInUse
        # A snapshot may never get to write such rows. Parked ones are written without one.
        is_in_use = self.tx.has_snapshot and is_conflict(error)
        if failures.is_passing(error) and not is_in_use:
            raise error
        if self._take_sheets_apart():
            return False
        reason = IN_USE if is_in_use else failures.reason_for(error)
        if not self.sees_all and (is_in_use or is_key_violation(error)):
            # The row in the way may be no misfit, but only newer than this transaction's view.
            raise StaleSnapshot(
                f"changeset {self.parking.batch.name} conflicts with rows that another transaction committed"
                f" meanwhile: {reason.text}"
            ) from error
        self.parking.park_failed(reason)
        return True

    def _park_in_use(self) -> None:
        """Parks all that differs, since others are at work on its rows."""
        if self.is_net:
            raise DoesNotFit
        if self.patience.is_retry:
            raise RowsInUse(IN_USE.text)  # it stays parked as it is
        if self._take_sheets_apart():
            self.parking.join_batches()
        self.parking.begin()
        self.parking.park_all(IN_USE)

    def _take_sheets_apart(self) -> bool:
        """Lets the next try write the files of sheets and runs fact by fact, so that each fact that
        does not fit has its reason. Tells whether there are any."""
        sheets, self.catalogue.changes.sheets = self.catalogue.changes.sheets, []
        self.catalogue.list_facts(sheets)
        return self.catalogue.list_runs() or bool(sheets)
