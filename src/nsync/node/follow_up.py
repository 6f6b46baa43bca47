"""Does one round of the work that follows a change: sums, comparisons and counts (ADR 37).

One snapshot without a lock reads for all three, so each changed range is read once.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple, Optional

from nsync.node.extensions import Extensions
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.capture import stale
from nsync.rucio_bridge.completeness import RowDigester
from nsync.rucio_bridge.copies import job as counting
from nsync.rucio_bridge.copies import own_holds
from nsync.rucio_bridge.copies.job import Recount
from nsync.rucio_bridge.copies.own_holds import HoldChange
from nsync.rucio_bridge.copies.tables import PublicDataset
from nsync.rucio_bridge.node import comparer
from nsync.rucio_bridge.node.bridge import Bridge, WorkReport, count_ops
from nsync.rucio_bridge.node.comparer import Compared
from nsync.rucio_bridge.storage import dataset_replicas
from nsync.rucio_bridge.sums import Renewed, Sums, save_renewed
from nsync.store.due import queue_lengths
from nsync.store.sql import lock_waits
from nsync.store.sql.transactions import retried


class FollowUp(NamedTuple):
    """What one snapshot has shown."""

    compared: Sequence[Compared]
    recount: Optional[Recount]
    renewed: Renewed
    holds: Sequence[HoldChange] = ()
    has_corrections: bool = False

    @property
    def counted(self) -> Collection[PublicDataset]:
        """Returns the new counts."""
        return () if self.recount is None else self.recount.datasets.values()

    @property
    def needs_signature(self) -> bool:
        """Tells whether hold states or corrections must be published with the numbers."""
        return bool(self.holds) or self.has_corrections

    @property
    def has_numbers(self) -> bool:
        """Tells whether there are sums or counts to store."""
        return self.recount is not None or any(self.renewed)


def read(bridge: Bridge, extensions: Extensions) -> Optional[FollowUp]:
    """Computes the comparisons, counts and sums that have waited longest. Returns None if nothing
    is due, or if the results need a signature that cannot be given now. It writes nothing."""
    with bridge.database.reading(caches=True) as tx:
        if not bridge.database.is_known(tx):
            return None
        due = queue_lengths(tx.connection)
        digester = RowDigester(tx)
        sums = Sums(tx, digester)
        # While the changes of users cannot be published, nobody knows whether a result is right.
        publisher = bridge.publisher
        compares = due.comparisons and publisher.may_sign() and not publisher.options.why_only_taking_back(tx)
        compared = comparer.read_due(sums, digester) if compares else []
        recount = counting.read_due(sums, has_marks=due.counts > 0)
        renewed = sums.renew_due() if due.sums else sums.renewed()
        public = set() if recount is None else recount.dids
        holds = own_holds.changes(sums, {*public, *renewed.ranges, *renewed.unshared}, public)
        results = FollowUp(compared, recount, renewed, holds)
        if results.counted and extensions.find_corrections(tx, results.counted, ()):
            results = results._replace(has_corrections=True)
        if results.needs_signature and publisher.why_blocked is not None:
            return None  # all stays due until it can be signed
    return results if results.compared or results.has_numbers else None


@lock_waits.hurried()
def record(bridge: Bridge, extensions: Extensions, results: FollowUp, now_ms: int) -> WorkReport:
    """Stores what `read` has computed, and publishes the inventories and hold states that have
    changed."""
    if results.needs_signature and bridge.publisher.may_sign():
        return _record_at_once(bridge, extensions, results, now_ms)
    # The sums come first: a change of an RSE finds the results that it voids through them.
    if results.has_numbers:
        _record_numbers(bridge, results, now_ms)
    return bridge.record_compared(results.compared, now_ms)


@retried
def _record_at_once(bridge: Bridge, extensions: Extensions, results: FollowUp, now_ms: int) -> WorkReport:
    """Stores the numbers and publishes in one transaction. Once the sums are stored they are no
    longer due, so no later round would find the changed hold states again."""
    with bridge.database.writing_known_rucio("nothing is counted") as tx:
        _save_numbers(tx, results, now_ms)
        corrections = extensions.correction_ops(tx, extensions.find_corrections(tx, results.counted, results.holds))
        ops = own_holds.ops(tx, results.holds) + corrections
        mine = comparer.record(tx, bridge.publisher, results.compared, now_ms, ops)
    return WorkReport(count_ops(mine), tuple(mine), 0.0, audited=True)


@retried
def _record_numbers(bridge: Bridge, results: FollowUp, now_ms: int) -> None:
    with bridge.database.writing_known_rucio("nothing is counted", snapshot=False) as tx:
        _save_numbers(tx, results, now_ms)


def _save_numbers(tx: RucioTransaction, results: FollowUp, now_ms: int) -> None:
    dataset_replicas.write(tx, save_renewed(tx, results.renewed, now_ms))
    if results.recount is not None:
        counting.record(tx, results.recount, now_ms)
    if changed := results.renewed.changed_unnoticed:  # readers must not use the results from before the audit
        stale.mark_facts(tx, changed)
