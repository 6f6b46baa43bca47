"""Applies the changesets that others published, and writes their rows."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from typing import Optional

from nsync.common.failpoints import failpoint
from nsync.core.namespace.keys import Attachment, Constituent, Fact, Replica
from nsync.rucio_access import failures
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.staging import Stage
from nsync.rucio_bridge.completeness import unseen_changes
from nsync.rucio_bridge.incoming.removals import Removal
from nsync.rucio_bridge.incoming.row_writer import RowWriter
from nsync.rucio_bridge.status.parked import Batch
from nsync.store.catalogue.net_changes import NetChanges, NoNetResult
from nsync.store.logs import retries
from nsync.store.sql.queries import using_indexes
from nsync.store.transaction import Applied

LOG = logging.getLogger(__name__)

SKIP_MS = 60_000
"""How long an author is skipped after its changeset failed for an unknown reason. An error
while rows are written is none: it parks the changeset."""

FAILURES_MIN = 3
"""After how many failures in a row a changeset is a problem in `nsync status`."""

SMALL_OPS_MAX = 64
"""Up to how many ops a changeset is small. The rows of a larger one cost more than to write them
by themselves."""
NET_FACTS_MAX = 8000
"""After how many changed entries no further changeset is added to a net result."""


class Applier:
    """Applies changesets, several small ones together, and counts the failures of each.

    Every method works within a transaction that the bridge has begun.
    """

    def __init__(self, writer: RowWriter) -> None:
        self._writer = writer
        self._skipped_until: dict[bytes, int] = {}
        """The authors whose next changeset failed, and until when (ms) they are skipped."""
        self._failures: Counter[bytes] = Counter()
        self._singly = 0
        """How many of the next changesets are applied singly, since their net result has failed."""
        self.unreported: dict[bytes, str] = {}
        """The authors whose next changeset fails again and again, each with the last reason."""

    def apply_together(self, tx: RucioTransaction, now_ms: int, has_time: Callable[[], bool]) -> list[Applied]:
        """Applies small changesets while it `has_time`, and writes the rows of their net result.
        Returns none if the next one must be applied singly."""
        if self._singly or self._failures or not tx.has_several_waiting():
            return []
        merged: list[Applied] = []
        try:
            with tx.session.begin_nested():
                tx.session.connection()  # only this sends the SAVEPOINT
                self._merge_and_write(tx, now_ms, has_time, merged)
        except Exception as error:
            if failures.is_passing(error) and not failures.is_in_use(error):
                self._singly = 1  # only then is a failure counted and reported
                raise
            LOG.debug("%d changesets are applied singly: %r", len(merged), error)
            self._singly = max(len(merged), 1)
            tx.forget()
            return []
        for applied in merged:
            _warn_of_void(tx, applied)
        return merged

    def _merge_and_write(
        self, tx: RucioTransaction, now_ms: int, has_time: Callable[[], bool], merged: list[Applied]
    ) -> None:
        """Does the work of `apply_together`. It appends each changeset to `merged` at once, so that
        the caller knows their number after an error too."""

        def is_small_and_foreign(author: bytes, ops: int) -> bool:
            # What comes back in the own log is written by other rules (R7.17).
            return ops <= SMALL_OPS_MAX and tx.charter.name_of(author) != tx.me.name

        net = NetChanges(tx.catalogue)
        # Once for all, which saves three statements for each.
        with using_indexes(tx.connection), tx.applying_several():
            while (applied := tx.apply_next(now_ms, self._skipped(now_ms), is_small_and_foreign)) is not None:
                merged.append(applied)
                net.take()
                if len(net) >= NET_FACTS_MAX or not has_time():
                    break
        if not merged:
            return
        failpoint("apply-state-moved")
        if _has_local_row(tx, net.put()):
            raise NoNetResult("this Rucio has a row with the name of a fact that has come and gone")
        self._writer.write_net(tx, Batch.of(tx, merged[-1]), now_ms)
        for of_branch in _joined_by_branch(merged):
            unseen_changes.follow_up(tx, of_branch)
            retries.forget(tx.connection, of_branch.author)
        failpoint("apply-rows-written")

    def apply_one(self, tx: RucioTransaction, now_ms: int) -> Optional[Applied]:
        """Applies the next changeset that can be applied. Returns None if there is none."""
        tx.applying = None
        try:
            applied = self._apply_next(tx, now_ms)
        except Exception as error:
            if tx.applying is not None:
                self._count_failure(tx.applying, error, now_ms)
            raise
        if applied is not None:
            self._singly = max(0, self._singly - 1)
            del self._failures[applied.author]
            self.unreported.pop(applied.author, None)
            retries.forget(tx.connection, applied.author)
        return applied

    @property
    def is_failing(self) -> bool:
        """Tells whether a changeset that could be applied has failed here."""
        return bool(self._failures)

    def report_failures(self, tx: RucioTransaction) -> None:
        """Stores `unreported`. Call it in a transaction of its own."""
        for author, reason in self.unreported.items():
            retries.note(tx.connection, author, reason)
        self.unreported = {}

    def _count_failure(self, author: bytes, error: Exception, now_ms: int) -> None:
        self._failures[author] += 1
        if not failures.is_passing(error):  # so that the changesets of other authors go on
            self._skipped_until[author] = now_ms + SKIP_MS
        if self._failures[author] >= FAILURES_MIN:
            self.unreported[author] = failures.first_line(error)

    def _skipped(self, now_ms: int) -> list[bytes]:
        return [author for author, until in self._skipped_until.items() if now_ms < until]

    def _apply_next(self, tx: RucioTransaction, now_ms: int) -> Optional[Applied]:
        """Merges one changeset into the catalogue, and then writes its rows."""
        skipped = self._skipped(now_ms)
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
        _warn_of_void(tx, applied)
        self._writer.write(tx, Batch.of(tx, applied), now_ms)
        unseen_changes.follow_up(tx, applied)
        failpoint("apply-rows-written")
        return applied


def _joined_by_branch(changesets: Iterable[Applied]) -> Collection[Applied]:
    """Returns for each branch its first changeset, extended to the end of its last one."""
    by_branch: dict[int, Applied] = {}
    for applied in changesets:
        by_branch[applied.branch] = by_branch.get(applied.branch, applied)._replace(last=applied.last)
    return by_branch.values()


def _has_local_row(tx: RucioTransaction, facts: Collection[Fact]) -> bool:
    """Tells whether one of `facts` has a row that may not be nsync's. Replicas at foreign RSEs are,
    and so are the links between DIDs that nsync has written."""
    rows = tx.rows.read([fact for fact in facts if not isinstance(fact, Replica) or fact.rse.instance == tx.me.name])
    links = [fact for fact in rows if isinstance(fact, (Attachment, Constituent))]
    return bool(rows) and rows.keys() != Removal(tx, Stage(tx.session)).written_by_nsync(links)


def _warn_of_void(tx: RucioTransaction, applied: Applied) -> None:
    if applied.void:
        text = "%s: %d statements are void: the charter does not let their author make them"
        LOG.warning(text, tx.name_of(applied), applied.void)
