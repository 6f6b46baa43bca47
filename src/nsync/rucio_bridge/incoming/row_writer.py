"""Writes the changes of the catalogue into Rucio's rows."""

from __future__ import annotations

import logging

from nsync.errors import during
from nsync.rucio_access import failures
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import rows_release
from nsync.rucio_bridge.capture import outbox, triggers
from nsync.rucio_bridge.incoming import leftovers, own_withdrawals
from nsync.rucio_bridge.incoming.materialise import IN_USE, Materialise
from nsync.rucio_bridge.incoming.row_locks import Patience
from nsync.rucio_bridge.status.parked import Batch
from nsync.store.parked_codes import Reason, ReasonCode
from nsync.store.sql import lock_waits
from nsync.store.sql.transactions import StaleSnapshot

LOG = logging.getLogger(__name__)

UNKNOWN_SCHEMA = Reason(
    ReasonCode.LOCAL, "it arrived while nsync did not know Rucio's tables, and is written as soon as nsync does"
)


class RowWriter:
    """Writes rows without capturing them again (R7.1)."""

    def __init__(self, is_new: bool) -> None:
        """`is_new`: foreign collections are new to Rucio's transmogrifier, so local subscriptions
        match them."""
        self._is_new = is_new
        self._clashed: set[Batch] = set()
        """The batches whose rows met rows that Rucio had committed since their transaction
        began. They are tried again."""
        self._failed: dict[Batch, Reason] = {}
        """The batches that could not even be parked, with the reasons. The next try parks
        them without reading a row."""
        self._patience, self._patience_of_retries = Patience(), Patience(is_retry=True)
        self._obstacles: dict[Batch, str] = {}
        """The batches that have met a lock, each with the SQL condition that it is still there."""

    def is_still_locked(self, tx: RucioTransaction, batch: Batch) -> bool:
        """Tells whether a retry would meet the same lock again. Unlike a retry, it does not
        wait."""
        obstacle = self._obstacles.get(batch)
        return obstacle is not None and bool(tx.connection.exec_driver_sql(f"SELECT {obstacle}").scalar())

    def write(
        self, tx: RucioTransaction, batch: Batch, now_ms: int, is_captured: bool = False, is_retry: bool = False
    ) -> bool:
        """Writes the rows of all changed entries, and tells whether all of them are written.

        `is_captured`: the changes were just read from the rows here. Raises StaleSnapshot, once for
        each batch, if rows that Rucio committed since this transaction began may prevent it, or if
        an error has made this transaction useless. `is_retry`: the changes are the facts of this
        parked batch. Then it raises RowsInUse in place of parking them for a lock.
        """
        rows_release.note_writing(tx.connection)
        sees_all = batch in self._clashed
        patience = self._patience_of_retries if is_retry else self._patience
        patience.obstacle = None
        materialise = Materialise(
            tx, self._is_new, sees_all, is_captured, patience=patience, is_locked=self.is_still_locked
        )
        noun = "changeset" if batch.author and not is_retry else "the rows of"
        with during(f"{noun} {batch.name}"), triggers.not_captured(tx.connection):
            why_unread = self._failed.pop(batch, UNKNOWN_SCHEMA if tx.only_suspends else None)
            try:
                if why_unread is None:
                    leftovers.add_withdrawn_to_changes(tx, tx.catalogue.changed_withdrawals)
                    is_whole = materialise.run(batch, now_ms)
                    if not is_whole:  # parking writes rows too: the suspensions
                        failures.raise_deferred(tx.connection)
                else:
                    materialise.park_unread(batch, now_ms, why_unread)
                    is_whole = False
            except StaleSnapshot:
                self._clashed.add(batch)
                raise
            except Exception as error:
                cannot_read = lock_waits.is_lock_timeout(error) and lock_waits.present().has_waited_long
                if cannot_read and why_unread is None and not (is_retry or is_captured):
                    self._failed[batch] = IN_USE
                elif why_unread is not None or failures.is_passing(error):
                    raise
                else:
                    LOG.exception("changeset %s cannot be written here", batch.name)
                    self._failed[batch] = failures.reason_for(error)
                raise StaleSnapshot(f"changeset {batch.name} is parked by the next transaction") from error
            finally:
                self._obstacles.pop(batch, None)
                if patience.obstacle is not None:
                    self._obstacles[batch] = patience.obstacle
            _follow_withdrawals(tx)
        # Not before: on SQLite, `not_captured` deletes all that came into the outbox meanwhile.
        outbox.capture_again(tx.connection, materialise.to_read_again, tx.me.name)
        self._clashed.discard(batch)
        return is_whole

    def write_net(self, tx: RucioTransaction, last_changeset: Batch, now_ms: int) -> None:
        """Writes the net result of several changesets. If any row does not fit or must stay, it
        raises, and the caller must undo all."""
        rows_release.note_writing(tx.connection)
        materialise = Materialise(
            tx, self._is_new, is_net=True, patience=self._patience, is_locked=self.is_still_locked
        )
        with during(f"the changesets up to {last_changeset.name}"), triggers.not_captured(tx.connection):
            leftovers.add_withdrawn_to_changes(tx, tx.catalogue.changed_withdrawals)
            materialise.run(last_changeset, now_ms)
            _follow_withdrawals(tx)
        outbox.capture_again(tx.connection, materialise.to_read_again, tx.me.name)


def _follow_withdrawals(tx: RucioTransaction) -> None:
    """Takes the DIDs whose withdrawals have changed from the catalogue, and acts on them once.

    This comes after the rows, or a suspension would look like an unpublished change of a user. If
    the writing raises, the DIDs stay in the catalogue's set for the next try.
    """
    changed, tx.catalogue.changed_withdrawals = tx.catalogue.changed_withdrawals, set()
    leftovers.reword_foreign(tx, changed)
    own_withdrawals.follow_logs(tx, changed)
