"""Decides which parked batches a round tries (R7.6). Waiting costs little until its cause changes.

    it waits for                       it is tried
    a lock                             once the lock has gone
    only a private scope               not at all while that stays (`private_scopes`)
    causes that `EntryChecks` finds    once one of them has changed
    anything else                      after a pause that grows with its size

A pause ends early if the batch is seen to have changed (`_State`).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Fact, did_of
from nsync.rucio_access.database import RucioTransaction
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
"""The pause of a large batch for each fact. So its tries take about 1 % of the time."""
PAUSE_MS_MAX = 6 * 3600 * 1000
LEFTOVERS_CHECKED = 100
"""How many rows stand for a batch of leftovers. Most often the same rule holds them all."""


class _State(NamedTuple):
    """Holds what can be seen of a batch without reading all of it."""

    obstacles: object
    """What stands in the way of its first causes now."""
    to_suspend: frozenset[Did] = frozenset()
    """Its PUBLIC rows that wait to be suspended or removed."""


class _Try(NamedTuple):
    """Describes a batch after its last try."""

    state: _State
    facts: int
    pauses_until_ms: int
    may_need_others: bool
    """Whether it may only wait for another batch."""


class RetrySchedule:
    """Remembers the last try of each batch, for as long as the process runs."""

    def __init__(self, is_locked: IsLocked) -> None:
        self._is_locked = is_locked
        self._tries: dict[Batch, _Try] = {}
        self._batches: set[Batch] = set()

    def begin_round(self, batches: Collection[Batch], sizes_alone: Mapping[str, int]) -> None:
        """Takes all batches that are parked now, and `parked.sizes_alone`."""
        has_lost_one = any(batch.kind is not BatchKind.LEFTOVER for batch in self._batches.difference(batches))
        self._batches = set(batches)
        for batch, last in list(self._tries.items()):
            # A batch that waits alone grows by a removal or a command.
            has_grown = sizes_alone.get(batch.name, 0) > last.facts
            if batch not in self._batches:
                del self._tries[batch]
            elif has_grown or (has_lost_one and last.may_need_others):
                self._tries[batch] = last._replace(pauses_until_ms=0)

    def is_due(self, tx: RucioTransaction, batch: Batch, now_ms: int) -> bool:
        """Tells whether a batch is to be tried now."""
        if self._is_locked(tx, batch):
            return False
        causes, last = _causes(tx, batch), self._tries.get(batch)
        if any(reason.code is ReasonCode.LOCKED for reason in causes.values()):
            return True
        has_paused = last is None or now_ms >= last.pauses_until_ms
        can_be_checked = parked.is_blocked_by(batch, causes)
        if has_paused and not can_be_checked:
            return True

        state = _state(tx, batch, causes)
        if can_be_checked and state.obstacles == causes:
            if last is None:
                return bool(state.to_suspend)
            return not state.to_suspend <= last.state.to_suspend
        return last is None or has_paused or state != last.state

    def note_try(self, tx: RucioTransaction, batch: Batch, now_ms: int) -> None:
        """Notes a committed try after which the batch is still parked."""
        facts = parked.count(tx.session, batch.name)
        until_ms = now_ms + min(facts * PAUSE_MS, PAUSE_MS_MAX) if facts > joining.SMALL_FACTS_MAX else 0
        causes = _causes(tx, batch)
        may_need_others = not causes or batch.kind is BatchKind.PARTIAL
        self._tries[batch] = _Try(_state(tx, batch, causes), facts, until_ms, may_need_others)


def _causes(tx: RucioTransaction, batch: Batch) -> dict[Fact, Reason]:
    """Returns the causes that are checked. One fact stands for all with the very same reason: that
    names none of them, but their scope or their account."""
    if batch.kind is BatchKind.LEFTOVER:
        return parked.causes(tx.session, batch, LEFTOVERS_CHECKED)
    by_reason = {reason: fact for fact, reason in parked.causes(tx.session, batch, REASONS_MAX).items()}
    return {fact: reason for reason, fact in by_reason.items()}


def _state(tx: RucioTransaction, batch: Batch, causes: dict[Fact, Reason]) -> _State:
    if batch.kind is BatchKind.LEFTOVER:
        dids = set(map(did_of, causes))
        return _State((Removal(tx, Stage(tx.session)).local_uses(dids), withdrawals.covering(tx.catalogue, dids)))
    public = parked.public_rows(tx.session, batch.name)
    entries = tx.catalogue.entries(public)
    staying = (
        did for did, entry in entries.items() if isinstance(entry, DidEntry) and entry.opendata != fields.SUSPENDED
    )
    readable = [fact for fact, reason in causes.items() if reason.code is not ReasonCode.ERROR]
    return _State(EntryChecks(tx).again(readable), frozenset(public).difference(staying))
