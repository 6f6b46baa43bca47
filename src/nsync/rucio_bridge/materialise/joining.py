"""Decides which parked batches are tried together with a change that touches them (R7.6).

A changeset with the dataset d is parked, and a later one attaches d to a container. That link
cannot have a row without d, so both are written, or both wait. The causes of the batch tell which,
and so a change costs by its own size:

    the batch is still blocked      the change is parked into it
    the touched facts wait alone,   only these are tried with the change
    and are still refused
    otherwise                       the whole batch is tried with the change
"""

from __future__ import annotations

from collections.abc import Callable

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Fact, Rse, ends_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.changed_fields import has_same_row
from nsync.rucio_bridge.materialise.checks import EntryChecks
from nsync.rucio_bridge.parked import Batch
from nsync.store.parked_codes import BatchKind, Reason, ReasonCode

FACTS = (fields.SCOPE, fields.RSE, fields.DID, fields.ATTACHMENT, fields.CONSTITUENT, fields.REPLICA)
"""The lists of changes in the order in which they are written: what others refer to comes
first."""
CAUSES_MAX = 10
"""How many causes of a batch are checked. One is enough to block it."""

IsLocked = Callable[[RucioTransaction, Batch], bool]
"""Tells whether the lock that a batch has met is still there."""


class Joining:
    """Adds parked facts to the changes of one batch."""

    def __init__(self, tx: RucioTransaction, checks: EntryChecks, batch: Batch, is_locked: IsLocked) -> None:
        self._tx, self._checks, self._batch, self._is_locked = tx, checks, batch, is_locked
        self.joined: set[Batch] = set()
        """The batches of which all facts are among the changes."""
        self.touched: set[Batch] = set()
        """The batches of which only some are."""
        self.blocked: dict[Batch, dict[Fact, Reason]] = {}
        """The batches with which the changes must wait, each with some of its causes."""
        self.untouched: set[Fact] = set()
        """The DIDs among the changes that stay parked in other batches."""
        self.was_locked = False
        """Whether a batch that waits for a lock is tried with the changes."""
        self._listed: set[Fact] = set()

    def join(self, is_listed: bool = False) -> None:
        """Finds the parked batches that contain something that changed or that a change needs.
        `is_listed`: the changes have all facts of their own batch already.

        A batch that does not fit does not block an RSE that does. So the RSE of a replica does not
        count as needed here. Nor does a new inventory join a batch: it changes no row, and one
        changeset has those of many unrelated collections.
        """
        session = self._tx.session
        with_same_rows: dict[Fact, Batch] = {}
        for kind in FACTS:
            for part in self._tx.catalogue.changes.parts(kind):
                needed = {need for fact in part for need in ends_of(fact) if not isinstance(need, Rse)}
                same_rows = {did for did, was in part.before.items() if has_same_row(was, part[did])}
                for batch, facts in parked.by_batch(session, part.keys() | needed).items():
                    with_same_rows.update(dict.fromkeys(facts & same_rows, batch))
                    if facts - same_rows and batch not in self.joined:
                        self._meet(batch, facts - same_rows, facts & needed, is_listed)
        self.untouched = {did for did, batch in with_same_rows.items() if batch not in self.joined} - self._listed

    def _meet(self, batch: Batch, facts: set[Fact], needed: set[Fact], is_listed: bool) -> None:
        """Decides about a batch whose `facts` have changed, or are only `needed`."""
        tx = self._tx
        causes = parked.causes(tx.session, batch, CAUSES_MAX) if batch.kind is BatchKind.WHOLE else {}
        if batch != self._batch and self._is_blocked(batch, causes, is_changed=facts != needed):
            self.blocked[batch] = causes
            self.touched.add(batch)
            return

        ends = {fact for fact in facts if not ends_of(fact)} - self._listed
        waits_alone = batch.kind in (BatchKind.PARTIAL, BatchKind.HIDDEN)
        if batch != self._batch and waits_alone and self._checks.again(ends).keys() == ends:
            self.touched.add(batch)
            self._listed |= ends
            tx.catalogue.changes.add(ends & needed)
            return

        self.blocked.pop(batch, None)
        self.touched.discard(batch)
        self.joined.add(batch)
        self.was_locked |= any(reason.code is ReasonCode.LOCKED for reason in causes.values())
        if batch != self._batch or not is_listed:
            parked.list_batch(tx.session, batch.name, tx.catalogue.changes)

    def _is_blocked(self, batch: Batch, causes: dict[Fact, Reason], is_changed: bool) -> bool:
        codes = {reason.code for reason in causes.values()}
        if ReasonCode.ERROR in codes:  # it cannot be checked, and only a change of the batch can mend it
            return not is_changed
        if ReasonCode.LOCKED in codes:
            return self._is_locked(self._tx, batch)
        return parked.is_blocked_by(batch, causes) and self._checks.again(causes) == causes
