"""Decides when the node tries again to write a parked batch (R7.6).

A change of another instance that does not fit this Rucio is not written, but *parked*. For example,
atlas publishes a dataset whose DOI a local dataset at cms already has, so cms parks that change.
Every 30 s the node goes through all parked changes (`retrying`), and asks this module about each. A
try can be expensive, and a change can stay parked for years. So needless tries are left out:

    the batch waits for                    it is tried
    a lock in the database                 when the lock has gone
    only a private scope of the same name  not while that scope stays (`private_scopes` decides)
    causes that can be checked by reading  when one of them has changed (`EntryChecks`)
    anything else                          after a pause that grows with the size of the batch

A pause ends early if the batch or its obstacles have visibly changed.

A *try* is one attempt to write a batch, or for a batch of leftovers, to remove their rows. In a
PARTIAL batch, each fact waits alone, and is written as soon as it fits.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple, Optional

from sqlalchemy import text

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Fact, did_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables.staging import Stage
from nsync.rucio_bridge.incoming import joining
from nsync.rucio_bridge.incoming.checks import EntryChecks
from nsync.rucio_bridge.incoming.joining import IsLocked
from nsync.rucio_bridge.incoming.parking import REASONS_MAX
from nsync.rucio_bridge.incoming.removals import Removal
from nsync.rucio_bridge.status import parked
from nsync.rucio_bridge.status.parked import Batch
from nsync.store.catalogue import withdrawals
from nsync.store.parked_codes import BatchKind, Reason, ReasonCode

PAUSE_MS = 30
"""How long a large batch pauses for each of its facts. So its tries take about 1 % of the time."""
PAUSE_MS_MAX = 6 * 3600 * 1000
"""The longest pause, however large the batch is."""
LEFTOVERS_CHECKED = 100
"""How many rows of a batch of leftovers are checked. Most often one Rucio rule needs them all."""


class _Observation(NamedTuple):
    """Holds the properties of a batch that are cheap to read. If they change, a try may succeed."""

    obstacles: object
    """The reasons for which its causes would be refused now. For leftovers: the local uses of the
    rows, and their withdrawals. The value is only compared."""
    to_suspend: frozenset[Did] = frozenset()
    """Its DIDs that are PUBLIC in this Rucio, but suspended or gone in the shared namespace."""


class _FailedTry(NamedTuple):
    """Describes a batch after the last try, which has left it parked."""

    observed: _Observation
    facts: int
    """The number of facts in the batch."""
    pauses_until_ms: int
    may_need_others: bool
    """Whether the batch may be waiting only for the facts of another batch."""


class RetrySchedule:
    """Remembers the last try of each batch, for as long as the process runs."""

    def __init__(self, is_locked: IsLocked) -> None:
        self._is_locked = is_locked
        self._last_tries: dict[Batch, _FailedTry] = {}
        self._batches: set[Batch] = set()
        """The batches that were parked when the last round began."""

    def begin_round(self, batches: Collection[Batch], sizes_alone: Mapping[str, int]) -> None:
        """Forgets the batches that have gone, and ends the pauses of batches that may fit now.

        `batches` are all that are parked now. `sizes_alone` has the number of facts in each partial
        batch and each batch of leftovers, by name.

        For example, a batch of atlas at cms attaches a file that is parked in another batch. When
        that other batch is written, the first one need not wait for the end of its pause.
        """
        gone = self._batches.difference(batches)
        # Leftovers only wait to be removed, so no other batch waits for them.
        is_any_unparked = any(batch.kind is not BatchKind.LEFTOVER for batch in gone)
        self._batches = set(batches)
        for batch, last_try in list(self._last_tries.items()):
            if batch not in self._batches:
                del self._last_tries[batch]
                continue
            # A removal or a command can add facts to a partial batch, or to one of leftovers.
            has_grown = sizes_alone.get(batch.name, 0) > last_try.facts
            if has_grown or (is_any_unparked and last_try.may_need_others):
                self._last_tries[batch] = last_try._replace(pauses_until_ms=0)

    def is_due(self, tx: RucioTransaction, batch: Batch, now_ms: int) -> bool:
        """Tells whether a batch is to be tried now.

        For example, cms has parked a dataset of atlas because a local dataset has its DOI. Each
        round only checks that DOI. The batch is due when the local dataset has given it up.
        """
        if self._is_locked(tx, batch):
            return False
        causes = _causes_to_check(tx, batch)
        if any(reason.code is ReasonCode.LOCKED for reason in causes.values()):
            return True  # it has waited for a lock, which has gone

        last_try = self._last_tries.get(batch)
        is_pause_over = last_try is None or now_ms >= last_try.pauses_until_ms
        causes_block_all = parked.is_blocked_by(batch, causes)
        if is_pause_over and not causes_block_all:
            return True  # only a try can tell whether some of its facts fit

        observed = _observe(tx, batch, causes)
        if causes_block_all and observed.obstacles == causes:
            # The batch would be parked again for the same reasons.
            return _has_new_suspensions(observed, last_try)
        return last_try is None or is_pause_over or observed != last_try.observed

    def note_try(self, tx: RucioTransaction, batch: Batch, now_ms: int) -> None:
        """Notes a committed try after which the batch is still parked, and begins its pause."""
        facts = parked.count(tx.session, batch.name)
        pauses_until_ms = 0  # a small batch needs no pause
        if facts > joining.SMALL_FACTS_MAX:
            pauses_until_ms = now_ms + min(facts * PAUSE_MS, PAUSE_MS_MAX)
        causes = _causes_to_check(tx, batch)
        may_need_others = not causes or batch.kind is BatchKind.PARTIAL
        self._last_tries[batch] = _FailedTry(_observe(tx, batch, causes), facts, pauses_until_ms, may_need_others)


def _has_new_suspensions(observed: _Observation, last_try: Optional[_FailedTry]) -> bool:
    """Tells whether a batch has a DID to suspend that the last try did not know.

    A suspension takes effect even if its batch stays parked. If atlas suspends a record whose
    changes are parked at cms, readers must lose access at cms too. That is worth one try.
    """
    if last_try is None:
        return bool(observed.to_suspend)
    return not observed.to_suspend.issubset(last_try.observed.to_suspend)


def _causes_to_check(tx: RucioTransaction, batch: Batch) -> dict[Fact, Reason]:
    """Returns a sample of the causes of a batch, each with its stored reason."""
    if batch.kind is BatchKind.LEFTOVER:
        return parked.causes(tx.session, batch, LEFTOVERS_CHECKED)
    # If several facts have the very same reason, it is about their scope or their account. So it
    # is enough to check one of them.
    fact_by_reason = {reason: fact for fact, reason in parked.causes(tx.session, batch, REASONS_MAX).items()}
    return {fact: reason for reason, fact in fact_by_reason.items()}


def _observe(tx: RucioTransaction, batch: Batch, causes: dict[Fact, Reason]) -> _Observation:
    """Reads the present obstacles of a batch, and its DIDs that must be suspended."""
    if batch.kind is BatchKind.LEFTOVER:
        dids = set(map(did_of, causes))
        local_uses = Removal(tx, Stage(tx.session)).local_uses(dids)
        return _Observation(obstacles=(local_uses, withdrawals.covering(tx.catalogue, dids)))
    to_suspend = _dids_to_suspend(tx, batch)
    # An error of the database shows only in a write, so it cannot be checked by reading.
    checkable = [fact for fact, reason in causes.items() if reason.code is not ReasonCode.ERROR]
    return _Observation(EntryChecks(tx).again(checkable), to_suspend)


def _dids_to_suspend(tx: RucioTransaction, batch: Batch) -> frozenset[Did]:
    """Returns the DIDs of a batch that are PUBLIC here, but suspended or gone in the namespace."""
    public_here = _public_rows(tx, batch)
    not_suspended = [
        did
        for did, entry in tx.catalogue.entries(public_here).items()
        if isinstance(entry, DidEntry) and entry.opendata != fields.SUSPENDED
    ]
    return frozenset(public_here).difference(not_suspended)


def _public_rows(tx: RucioTransaction, batch: Batch) -> list[Did]:
    """Returns the DIDs of a batch whose rows are PUBLIC."""
    collation = ' COLLATE "default"' if tx.connection.dialect.name == "postgresql" else ""
    query = f"""
        SELECT w.scope, w.name FROM nsync_parked w LEFT JOIN nsync_scope_name m ON m.scope = w.scope{collation}
        JOIN {OPEN.name} o ON o.scope = coalesce(m.local{collation}, w.scope{collation}) AND o.name = w.name{collation}
        WHERE w.batch = :batch AND w.had_row AND o.state = 'P'
        """
    return [Did(*row) for row in tx.session.execute(text(query), {"batch": batch.name})]
