"""Writes the changes of the catalogue into Rucio's rows."""

from __future__ import annotations

from nsync.rucio_bridge.capture import polling, triggers
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.materialise.materialise import Materialise
from nsync.store.sql.transactions import StaleSnapshot


class RowWriter:
    """Writes rows without capturing them again (R7.1)."""

    def __init__(self, is_new: bool) -> None:
        """`is_new`: foreign collections are new to Rucio's transmogrifier, so local subscriptions
        match them."""
        self._is_new = is_new
        self._clashed: set[str] = set()
        """The batches whose rows met rows that Rucio had committed since their transaction began.
        They are tried again."""

    def write(self, tx: RucioTransaction, batch: str, now_ms: int, is_captured: bool = False) -> bool:
        """Writes the rows of all changed entries, and tells whether all of them are written.

        `is_captured`: the changes were just read from the rows here. Raises StaleSnapshot, once for
        each batch, if rows that Rucio committed since this transaction began may prevent it.
        """
        sees_all = batch in self._clashed
        materialise = Materialise(tx, self._is_new, sees_all, is_captured)
        with triggers.not_captured(tx.connection):
            try:
                is_whole = materialise.run(batch, now_ms)
            except StaleSnapshot:
                self._clashed.add(batch)
                raise
        # Not before: on SQLite, `not_captured` deletes all that came into the outbox meanwhile.
        polling.capture_again(tx.connection, materialise.to_read_again, tx.me.name)
        self._clashed.discard(batch)
        return is_whole
