"""Applies the changesets that others published, and writes their rows."""

from __future__ import annotations

import logging
import time
from typing import Optional

from nsync.failpoints import failpoint
from nsync.rucio_bridge import failures
from nsync.rucio_bridge.capture import polling
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.publisher import Publisher
from nsync.rucio_bridge.row_writer import RowWriter
from nsync.store.transaction import Applied

LOG = logging.getLogger(__name__)

HOLD_MS_MAX = 100
"""Says how long a run of changesets may hold SQLite's only write lock. One large changeset may hold
it longer."""

SKIP_MS = 60_000
"""Says how long an author is skipped after its changeset failed for an unknown reason. An error
while rows are written is none: it parks the changeset."""


class Applier:
    """Applies one changeset after the other.

    Every method works within a transaction that the bridge has begun.
    """

    def __init__(self, publisher: Publisher, writer: RowWriter) -> None:
        self._publisher = publisher
        self._writer = writer
        self._skipped_until: dict[bytes, int] = {}
        """Holds the authors whose next changeset failed, and until when (ms) they are skipped."""

    def apply(self, tx: RucioTransaction, now_ms: int, began: float, mine: list[Applied]) -> list[Applied]:
        """Applies changesets until there are no more, or the lock was held for HOLD_MS_MAX. It
        applies at least one if there is one.

        It adds to `mine` what is published in between.
        """
        applied: list[Applied] = []
        while (found := self.apply_one(tx, now_ms, mine)) is not None:
            applied.append(found)
            if (time.monotonic() - began) * 1000 >= HOLD_MS_MAX:
                break
        return applied

    def apply_one(self, tx: RucioTransaction, now_ms: int, mine: list[Applied]) -> Optional[Applied]:
        """Applies the next changeset that can be applied. Returns None if there is none."""
        try:
            if self._publisher.poll is not None:
                mine += self._publish_unseen(tx, now_ms)
            return self._apply_next(tx, now_ms)
        except Exception as error:
            if tx.applying is not None and not failures.is_passing(error):  # it stops nobody else's
                self._skipped_until[tx.applying] = now_ms + SKIP_MS
            raise

    def _publish_unseen(self, tx: RucioTransaction, now_ms: int) -> list[Applied]:
        """Publishes what users did to the rows that the next changeset will change. Without
        triggers nobody has reported it yet (R7.1).

        To find these rows, it applies the changeset and undoes that.
        """
        if not self._publisher.may_sign():
            return []
        with tx.connection.begin_nested() as attempt:
            tx.apply_next(now_ms, self._skipped(now_ms))
            tx.catalogue.list_facts(tx.catalogue.changes.sheets)
            tx.catalogue.list_runs()
            rows = polling.outbox_rows_of(tx.connection, tx.catalogue.changes, tx.me.name)
            attempt.rollback()
        tx.forget()
        polling.put_in_outbox(tx.connection, rows)
        return self._publisher.publish(tx, now_ms)

    def _skipped(self, now_ms: int) -> list[bytes]:
        return [author for author, until in self._skipped_until.items() if now_ms < until]

    def _apply_next(self, tx: RucioTransaction, now_ms: int) -> Optional[Applied]:
        applied = tx.apply_next(now_ms, self._skipped(now_ms))
        if applied is None:
            return None
        failpoint("apply-state-moved")
        batch = tx.name_of(applied)
        if applied.void:
            LOG.warning(
                "%s: %d statements are void: the charter does not let their author make them", batch, applied.void
            )
        self._writer.write(tx, batch, now_ms)
        failpoint("apply-rows-written")
        return applied
