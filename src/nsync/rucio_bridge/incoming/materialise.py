"""Writes the changed entries of the catalogue into Rucio's rows, or parks them (R7.3).

A changeset is first merged into the catalogue, which lists the facts whose entries have changed
(`Catalogue.changes`). `Materialise` comes next, in the same transaction. It makes an `Attempt` to
write these facts within a savepoint. If that fails, it takes the first of these steps that applies:

    there are sheets or runs           try again fact by fact, to learn which facts do not fit
    the refused facts may wait alone   try again without them (`findings`)
    otherwise                          park the batch (`parking`)

A batch is also parked if others go on using its rows, so that the catalogue never waits long for
Rucio. Writing the same entries twice changes nothing, so a parked batch can simply be tried again.

Afterwards it marks the sums, verdicts and counts that the batch has made stale, and tells the
caller which rows the next drain must read. No trigger reports the rows that nsync writes.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import Any, Optional

from nsync.core.namespace import codec
from nsync.core.namespace.keys import Did, Fact, typed_key
from nsync.rucio_access import failures
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.failures import RowsInUse, UnpublishedChanges
from nsync.rucio_bridge.capture import stale
from nsync.rucio_bridge.completeness import grantee_removals
from nsync.rucio_bridge.incoming import private_content, route_guard, row_locks, run_rows
from nsync.rucio_bridge.incoming.attempt import Attempt, DoesNotFit
from nsync.rucio_bridge.incoming.checks import EntryChecks
from nsync.rucio_bridge.incoming.findings import Refusals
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
    """Others are using the rows of a batch, and nsync does not wait for them any longer."""


class Materialise:
    """Writes or parks one batch, within one transaction."""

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
        - `is_captured`: this is an own changeset, whose changes were just read from the rows here.
          So no row comes back or goes.
        - `repairs`: what each row is to be, for `nsync diff --repair`. Without it, only the fields
          that changed are written.
        - `is_net`: the changes are those of several changesets. Parked facts, leftover rows and
          kept copies must name their own changeset. So `run` raises instead of making any, and the
          caller undoes it.
        - `patience`: how long to wait for locks, and whether this is the retry of a parked batch
        - `is_locked`: tells whether the lock for which a batch was parked is still there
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
        """A result of `run`: the facts whose rows the next drain must read."""

    def run(self, batch: Batch, now_ms: int) -> bool:
        """Writes the changes of the catalogue, or parks them. Tells whether all are written.

        Raises StaleSnapshot if a new transaction must try again, and RowsInUse if the rows of a
        retried batch are still locked.
        """
        parking = Parking(self.tx, self.checks, self.changed, batch, now_ms, self._is_locked)
        # `nsync status` names what grantees have removed from own records (R5.7). That is noted
        # before any write, since it needs the rows of the removed links.
        may_have_new_removals = not self.is_repair and batch.kind is not BatchKind.LEFTOVER
        if may_have_new_removals:
            has_removals = grantee_removals.follow_changes(self.tx)
            if has_removals and self.is_net:  # only single changesets tell what was open data then
                raise DoesNotFit
        # Runs become single facts, unless all their files can be written in bulk.
        run_rows.sort_out(self.tx, self.is_captured, self.checks.in_private_scopes)
        parking.join_batches(is_retry=self.patience.is_retry)

        last_attempt, to_read_again = self._write_or_park(parking)

        parking.finish()
        if not self.is_captured:
            # While a log lags, its rest may change these DIDs again, so readers get no answer.
            outdated.add_replayed(self.tx)
        self.to_read_again = self._follow_up(parking, last_attempt, to_read_again)
        # Rucio's own public route must not list data of this site through a collection of another
        # member. Unless a server filters it, such a state or link waits (ADR 71).
        guarded = route_guard.after_writing(self.tx, last_attempt.made_public, now_ms)
        if guarded:
            stale.mark_facts(self.tx, guarded)
        self.catalogue.changes.clear()  # last, since all steps above read them
        return parking.is_whole

    def park_unread(self, batch: Batch, now_ms: int, why: Reason) -> None:
        """Parks all changes without reading a row. It takes the place of `run` after that has
        failed even to park them, in an earlier transaction, and while Rucio's schema is unknown."""
        parking = Parking(self.tx, self.checks, self.changed, batch, now_ms, self._is_locked)
        self._take_sheets_apart()
        parking.park_unread(why)
        parking.finish(can_read_rows=False)
        stale.mark_all(self.tx)
        self.catalogue.changes.clear()

    def _write_or_park(self, parking: Parking) -> tuple[Attempt, set[Fact]]:
        """Makes attempts until the changes are written or parked. Returns the last attempt, and the
        facts that any attempt wants the next drain to read."""
        to_read_again: set[Fact] = set()
        unpublished: Collection[Fact] = ()
        while True:
            attempt = self._new_attempt(parking)
            try:
                self._lock_rows(parking)  # before each attempt, since one that fails may list more facts
                is_settled = self._try(attempt, parking)
            except UnpublishedChanges as error:
                # Users have changed the same rows. The caller publishes that first, and comes back.
                # If users have done it again by its last try, the batch is parked.
                if self.tx.overwrite_guard is None or not self.tx.overwrite_guard.is_last_try:
                    raise
                unpublished = error.facts
                break
            except _StaysInUse:
                break
            to_read_again |= attempt.to_read_again
            if is_settled:
                return attempt, to_read_again
        self._park_in_use(parking, unpublished)
        return attempt, {*to_read_again, *unpublished, *self.changed.to_read_again}

    def _new_attempt(self, parking: Parking) -> Attempt:
        # An earlier attempt was rolled back, with the accounts, scopes and RSEs that it had made.
        self.checks.forget_seen()
        self.tx.rows.forget_rses()
        refusals = parking.begin_attempt()
        return Attempt(self.tx, parking, refusals, self.checks, self.changed, self.prerequisites, self.is_new)

    def _lock_rows(self, parking: Parking) -> None:
        """Locks the rows of the changes, and checks that users have no unpublished changes in them.
        Raises _StaysInUse or UnpublishedChanges.

        The locks come first, so that no user changes a row between the check and the write
        (ADR 34).

        An own changeset that has joined a batch which is parked for a lock is parked with it.
        """
        if self.is_captured and parking.joining.has_joined_locked_batch:
            raise _StaysInUse  # only a retry looks for what the holder of the lock has changed
        has_locks = row_locks.lock_changed(self.tx, self.patience)
        # Without the locks, a retry leaves all as it is, and needs no check. A new batch is about
        # to be parked, and the changes of users are published before that (R7.1).
        if has_locks or not self.patience.is_retry:
            LocalChanges(self.tx).require_published()
        if not has_locks:
            raise _StaysInUse

    def _follow_up(self, parking: Parking, attempt: Attempt, asked_by_attempts: set[Fact]) -> set[Fact]:
        """Marks the sums, comparisons and counts that the batch has made stale. Returns the facts
        whose rows the next drain must read."""
        resumed = parking.follow_up.resumed
        drain_has_followed_up = self.is_captured and not attempt.has_changed_rows and not resumed
        # A drain marks what it has read. `is_as_before` means a retry that has unparked nothing.
        if drain_has_followed_up or parking.is_as_before:
            # No entry of a retry has changed, but a row that stays may have been suspended.
            stale.mark_facts(self.tx, attempt.removal.suspended)
            return set()
        stale.mark_changes(self.tx)
        # `resumed` has the collections whose existing rows have caught up with their entries. So
        # their rows have changed, though their entries may not have.
        if parking.joining.joined or parking.joining.touched:
            stale.mark_facts(self.tx, resumed)
        # `unstated` has what users changed of a DID while it was parked. No drain could publish it.
        to_read_again = asked_by_attempts | self._withheld_or_withdrawn() | parking.follow_up.unstated
        # With a grant, cms makes a dataset of atlas PUBLIC. Its private files at atlas may now
        # enter, so their links are read.
        if not self.is_captured or resumed:
            to_read_again |= private_content.links_to_read(self.tx, resumed)
        return to_read_again

    def _withheld_or_withdrawn(self) -> set[Fact]:
        """Returns the changed facts about which a drain must decide again: those of which something
        is withheld here, and the withdrawn DIDs that the catalogue shows again."""
        connection = self.tx.connection
        found: set[Fact] = set()
        withholds_any = bool(withheld.codes(connection))
        if not withholds_any and not withdrawn.has_any(connection):
            return found
        for keys in self.catalogue.changes.keys_in_parts():
            facts: list[Any] = [typed_key(codec.load(key)) for key in keys]
            if withholds_any:
                found.update(row.fact for row in withheld.of(connection, facts))
            withdrawn_dids = withdrawn.among(connection, [fact for fact in facts if isinstance(fact, Did)])
            if withdrawn_dids:
                found.update(self.catalogue.entries(withdrawn_dids))  # only shown ones have entries
        return found

    def _try(self, attempt: Attempt, parking: Parking) -> bool:
        """Runs an attempt. Returns True if the batch is then written or parked, and False if
        another attempt must follow."""
        if self.is_net:
            attempt.run()
            if attempt.keeper.warnings or not parking.is_whole:  # these would name no single changeset
                raise DoesNotFit
            return True
        try:
            attempt.run()
        except DoesNotFit:
            return self._park_refused(parking, attempt.refusals)
        except Exception as error:
            return self._park_after_error(parking, error)
        for text in attempt.keeper.warnings:  # only now, since a failed attempt has kept no copy
            LOG.warning("%s", text)
        return True

    def _park_refused(self, parking: Parking, refusals: Refusals) -> bool:
        """Parks the batch after an attempt has refused facts. Returns False instead if another
        attempt can find the reasons, or can write the rest."""
        if self._take_sheets_apart() or parking.findings.leave_out(refusals):
            return False
        parking.park_all(refusals.reasons)
        return True

    def _park_after_error(self, parking: Parking, error: Exception) -> bool:
        """Parks the batch because of an error of Rucio or the database, which the caller is
        handling. Returns False instead if another attempt must come first. Raises if the whole
        transaction is to be repeated.

        An INSERT at cms violates a key, because a user has committed the same DID after this
        transaction took its snapshot. A new transaction sees that row and can judge it, so this
        raises. An error of a trigger of the site would come again each time, so its changeset is
        parked.
        """
        if lock_waits.is_lock_timeout(error) and self._has_waited_enough():
            # The argument is the SQL condition by which a retry sees that the lock is still there.
            self.patience.give_up(f"EXISTS ({lock_waits.LOCKED_TABLES})")
            raise _StaysInUse
        # A transaction with a snapshot cannot write a row that others have changed since, and may
        # never succeed on a busy row. So the batch is parked: a retry has no snapshot.
        is_in_use = self.tx.has_snapshot and is_conflict(error)
        if failures.is_passing(error) and not is_in_use:
            raise error
        if self._take_sheets_apart():
            return False
        reason = IN_USE if is_in_use else failures.reason_for(error)
        if not self.sees_all and (is_in_use or is_key_violation(error)):
            # The row in the way may fit, and only be newer than this transaction's view.
            raise StaleSnapshot(
                f"changeset {parking.batch.name} conflicts with rows that another transaction committed"
                f" meanwhile: {reason.text}"
            ) from error
        parking.park_failed(reason)
        return True

    def _has_waited_enough(self) -> bool:
        """Tells whether this transaction has waited long for locks, or a recent wait was in
        vain."""
        return lock_waits.present().has_waited_long or not self.patience.may_wait

    def _park_in_use(self, parking: Parking, unpublished: Collection[Fact]) -> None:
        """Parks the batch because others are working on its rows."""
        if self.is_net:
            raise DoesNotFit
        if self.patience.is_retry:
            raise RowsInUse(IN_USE.text)  # it stays parked as it is
        if self._take_sheets_apart():
            parking.join_batches()  # again, since the single facts may touch further batches
        parking.park_all(parking.joining.blocking_causes(), IN_USE, unpublished)

    def _take_sheets_apart(self) -> bool:
        """Turns the sheets and runs among the changes into single facts, so that each fact that
        does not fit can get its own reason. Tells whether there were any."""
        had_sheets = self.catalogue.expand_sheets()
        return self.catalogue.expand_runs() or had_sheets
