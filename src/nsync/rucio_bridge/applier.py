"""Applies the changesets that others published, and writes their rows."""

from __future__ import annotations

import logging
from collections import Counter
from typing import Optional

from nsync.failpoints import failpoint
from nsync.rucio_bridge import failures
from nsync.rucio_bridge.completeness import unseen_changes
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.row_writer import RowWriter
from nsync.store.logs import retries
from nsync.store.transaction import Applied

LOG = logging.getLogger(__name__)

SKIP_MS = 60_000
"""How long an author is skipped after its changeset failed for an unknown reason. An error
while rows are written is none: it parks the changeset."""

IN_USE_SKIP_MS = 15_000
"""How long an author is skipped while users are at work on the rows of its changeset."""
FAILURES_MIN = 3
"""After how many failures in a row a changeset is a problem in `nsync status`."""


class Applier:
    """Applies one changeset after the other, and counts the failures of each.

    Every method works within a transaction that the bridge has begun.
    """

    def __init__(self, writer: RowWriter) -> None:
        self._writer = writer
        self._skipped_until: dict[bytes, int] = {}
        """The authors whose next changeset failed, and until when (ms) they are skipped."""
        self._failures: Counter[bytes] = Counter()
        self._last_failed: Optional[bytes] = None
        self.unreported: dict[bytes, str] = {}
        """The authors whose next changeset fails again and again, each with the last reason."""

    def apply_one(self, tx: RucioTransaction, now_ms: int) -> Optional[Applied]:
        """Applies the next changeset that can be applied. Returns None if there is none."""
        tx.applying = self._last_failed = None
        try:
            applied = self._apply_next(tx, now_ms)
        except Exception as error:
            if tx.applying is not None:
                self._count_failure(tx.applying, error, now_ms)
            raise
        if applied is not None:
            del self._failures[applied.author]
            self.unreported.pop(applied.author, None)
            retries.forget(tx.connection, applied.author)
        return applied

    def postpone(self, error: Exception, now_ms: int) -> None:
        """Lets the changesets of others go first, after all tries of the last one have failed."""
        if self._last_failed is not None:
            self._skipped_until[self._last_failed] = now_ms + IN_USE_SKIP_MS
            self.unreported[self._last_failed] = failures.first_line(error)

    def report_failures(self, tx: RucioTransaction) -> None:
        """Stores `unreported`. Call it in a transaction of its own."""
        for author, reason in self.unreported.items():
            retries.note(tx.connection, author, reason)
        self.unreported = {}

    def _count_failure(self, author: bytes, error: Exception, now_ms: int) -> None:
        self._failures[author] += 1
        self._last_failed = author
        if not failures.is_passing(error):  # so that the changesets of other authors go on
            self._skipped_until[author] = now_ms + SKIP_MS
        if self._failures[author] >= FAILURES_MIN:
            self.unreported[author] = failures.first_line(error)

    def _apply_next(self, tx: RucioTransaction, now_ms: int) -> Optional[Applied]:
        skipped = [author for author, until in self._skipped_until.items() if now_ms < until]
        applied = None
        # What has failed comes first: only for the first changeset is a transaction repeated.
        if failed := self._failures.keys() - skipped:
            authors = {branch.author for branch in tx.branches.by_id.values()}
            applied = tx.apply_next(now_ms, authors - failed)
        if applied is None:
            applied = tx.apply_next(now_ms, skipped)
        if applied is None:
            return None
        failpoint("apply-state-moved")
        batch = tx.name_of(applied)
        if applied.void:
            LOG.warning(
                "%s: %d statements are void: the charter does not let their author make them", batch, applied.void
            )
        self._writer.write(tx, batch, now_ms)
        unseen_changes.follow_up(tx, applied)
        failpoint("apply-rows-written")
        return applied
