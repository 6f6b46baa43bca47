"""Applies the changesets that have arrived from other instances.

This is the first step of an incoming change. To *apply* a changeset is to merge its statements into
the catalogue, and then to write the changed entries into Rucio's rows (`row_writer`). Both happen
in one transaction (R7.3).

cms was offline while atlas changed the title of a dataset 100 times. `apply_together` merges the
100 changesets, and writes only the last title. If anything of a net result does not fit, all is
undone. `apply_one` then applies the changesets singly, so that only the right one is parked.

A changeset *fails* if it can be neither written nor parked. It is rolled back and tried again, and
its log waits. The `Applier` counts such failures in memory, and stores them for `nsync status`.
"""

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
"""How long an author is skipped after its changeset has failed for an unknown reason. An error
while rows are written does not count as a failure, since it parks the changeset."""

FAILURES_MIN = 3
"""After how many failures in a row a changeset is a problem in `nsync status`."""

SMALL_OPS_MAX = 64
"""Up to this number of ops, a changeset is small enough for a net result. A larger one is faster
when it is applied singly."""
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
        """How often in a row the next changeset of each author has failed."""
        self._to_apply_singly = 0
        """How many of the next changesets are applied singly, since their net result has failed."""
        self.unreported: dict[bytes, str] = {}
        """The authors whose next changeset fails again and again, each with the last reason."""

    def apply_together(self, tx: RucioTransaction, now_ms: int, has_time: Callable[[], bool]) -> list[Applied]:
        """Applies several small changesets, and writes the rows of their net result.

        It takes further changesets as long as `has_time` returns True. It returns the applied
        changesets, or an empty list if the caller must use `apply_one` for the next one.
        """
        # Only `apply_one` retries a failed changeset and clears its count. Beside an unknown schema
        # (`only_suspends`) changes are parked, which a net result cannot be.
        if self._to_apply_singly or self._failures or tx.only_suspends or not tx.has_several_waiting():
            return []
        merged: list[Applied] = []
        try:
            with tx.session.begin_nested():
                tx.session.connection()  # only this sends the SAVEPOINT
                self._merge_and_write(tx, now_ms, has_time, merged)
        except Exception as error:
            # If the database is unavailable, the transaction cannot go on. After any other error,
            # also a lock on a row, only the savepoint is rolled back.
            if failures.is_passing(error) and not failures.is_in_use(error):
                self._to_apply_singly = 1  # only `apply_one` counts and reports a failure
                raise
            LOG.debug("%d changesets are applied singly: %r", len(merged), error)
            self._to_apply_singly = max(len(merged), 1)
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
        # Both contexts are entered only once, which saves three SQL statements for each changeset.
        with using_indexes(tx.connection), tx.applying_several():
            while True:
                applied = tx.apply_next(now_ms, self._skipped(now_ms), is_small_and_foreign)
                if applied is None:
                    break
                merged.append(applied)
                net.take()  # now, since the next changeset clears `Catalogue.changes`
                if len(net) >= NET_FACTS_MAX or not has_time():
                    break
        if not merged:
            return
        failpoint("apply-state-moved")
        come_and_gone = net.put()  # this also lists the net result as the changes to write
        if _has_local_row(tx, come_and_gone):
            raise NoNetResult("this Rucio has a row with the name of an entry that has come and gone")
        self._writer.write_net(tx, Batch.of(tx, merged[-1]), now_ms)
        for span in _span_of_each_branch(merged):
            # Some statements change no row and still matter, such as a holder's retraction of a
            # replica that the home has yet to acknowledge.
            unseen_changes.follow_up(tx, span)
            retries.forget(tx.connection, span.author)  # deletes what `report_failures` has stored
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
            self._to_apply_singly = max(0, self._to_apply_singly - 1)
            del self._failures[applied.author]
            self.unreported.pop(applied.author, None)
            retries.forget(tx.connection, applied.author)
        return applied

    @property
    def is_failing(self) -> bool:
        """Tells whether a changeset that could be applied has failed here."""
        return bool(self._failures)

    def report_failures(self, tx: RucioTransaction) -> None:
        """Stores the failures in `unreported` for `nsync status`. Call it in a transaction of
        its own, since the one that has failed is rolled back."""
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
        # A changeset that has failed before comes first, because the bridge repeats a transaction
        # only for its first changeset.
        if failed := self._failures.keys() - skipped:
            # `apply_next` takes the authors to skip: here all but the failed ones.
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


def _span_of_each_branch(changesets: Iterable[Applied]) -> Collection[Applied]:
    """Returns for each branch its first changeset, extended to the end of its last one."""
    spans: dict[int, Applied] = {}
    for applied in changesets:
        first = spans.get(applied.branch, applied)
        spans[applied.branch] = first._replace(last=applied.last)
    return spans.values()


def _has_local_row(tx: RucioTransaction, facts: Collection[Fact]) -> bool:
    """Tells whether one of `facts` has a row that local users may have made.

    atlas publishes the file f and erases it, so the net result does not mention f. If cms has a row
    with that name, only the single changesets can decide what becomes of it.

    Two kinds of rows are known to be nsync's: replicas at foreign RSEs, and links between DIDs that
    nsync has written.
    """
    to_read = [fact for fact in facts if not isinstance(fact, Replica) or fact.rse.instance == tx.me.name]
    rows = tx.rows.read(to_read)
    if not rows:
        return False
    links = [fact for fact in rows if isinstance(fact, (Attachment, Constituent))]
    return rows.keys() != Removal(tx, Stage(tx.session)).written_by_nsync(links)


def _warn_of_void(tx: RucioTransaction, applied: Applied) -> None:
    if applied.void:
        text = "%s: %d changes are without effect: the charter does not let their author make them"
        LOG.warning(text, tx.name_of(applied), applied.void)
