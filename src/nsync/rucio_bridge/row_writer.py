"""Writes the changes of the catalogue into Rucio's rows."""

from __future__ import annotations

import logging

from nsync.rucio_access import failures
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import rows_release
from nsync.rucio_bridge.capture import outbox, triggers
from nsync.rucio_bridge.keeping import own_withdrawals
from nsync.rucio_bridge.materialise.materialise import Materialise
from nsync.rucio_bridge.parked import Batch
from nsync.store.parked_codes import Reason
from nsync.store.sql.transactions import StaleSnapshot

LOG = logging.getLogger(__name__)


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

    def write(self, tx: RucioTransaction, batch: Batch, now_ms: int, is_captured: bool = False) -> bool:
        """Writes the rows of all changed entries, and tells whether all of them are written.

        `is_captured`: the changes were just read from the rows here. Raises StaleSnapshot, once for
        each batch, if rows that Rucio committed since this transaction began may prevent it, or if
        an error has made this transaction useless.
        """
        rows_release.note_writing(tx.connection)
        sees_all = batch in self._clashed
        materialise = Materialise(tx, self._is_new, sees_all, is_captured)
        with triggers.not_captured(tx.connection):
            earlier_failure = self._failed.pop(batch, None)
            try:
                if earlier_failure is None:
                    is_whole = materialise.run(batch, now_ms)
                else:
                    materialise.park_unread(batch, now_ms, earlier_failure)
                    is_whole = False
            except StaleSnapshot:
                self._clashed.add(batch)
                raise
            except Exception as error:
                if earlier_failure is not None or failures.is_passing(error):
                    raise
                LOG.exception("changeset %s cannot be written here", batch.name)
                self._failed[batch] = failures.reason_for(error)
                raise StaleSnapshot(f"changeset {batch.name} is parked by the next transaction") from error
            # After the rows, or a suspension would look like an unpublished change of a user.
            own_withdrawals.follow_logs(tx)
        # Not before: on SQLite, `not_captured` deletes all that came into the outbox meanwhile.
        outbox.capture_again(tx.connection, materialise.to_read_again, tx.me.name)
        self._clashed.discard(batch)
        return is_whole

    def write_net(self, tx: RucioTransaction, last_changeset: Batch, now_ms: int) -> None:
        """Writes the net result of several changesets. If any row does not fit or must stay, it
        raises, and the caller must undo all."""
        rows_release.note_writing(tx.connection)
        materialise = Materialise(tx, self._is_new, is_net=True)
        with triggers.not_captured(tx.connection):
            materialise.run(last_changeset, now_ms)
            own_withdrawals.follow_logs(tx)
        outbox.capture_again(tx.connection, materialise.to_read_again, tx.me.name)
