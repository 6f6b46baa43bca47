"""Decides which parked batches are tried together with a change that touches them (R7.6).

A changeset with the dataset d is parked, and a later one attaches d to a container. That link
cannot have a row without d, so both are written, or both wait. The causes of the batch tell which,
and so a change costs by its own size:

    the batch is still blocked      the change is parked, and the batch is not read
    the touched facts wait alone,   only these are tried with the change
    and are still refused
    otherwise                       the whole batch is tried with the change

A batch must not come to wait for the cause of another one. So a change is parked into a batch only
if it changes the content of a collection there, or concerns no other batch and links nothing of it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Optional

from nsync.core.catalogue.entries import Entry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Fact, Rse, did_of, ends_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.incoming.checks import EntryChecks
from nsync.rucio_bridge.status import parked
from nsync.rucio_bridge.status.changed_fields import has_same_row
from nsync.rucio_bridge.status.parked import Batch
from nsync.store.catalogue.changes import ChangedEntries
from nsync.store.parked_codes import BatchKind, Reason, ReasonCode

FACTS = (fields.SCOPE, fields.RSE, fields.DID, fields.ATTACHMENT, fields.CONSTITUENT, fields.REPLICA)
"""The lists of changes in the order in which they are written: what others refer to comes
first."""
CAUSES_MAX = 10
"""How many causes of a batch are checked. One is enough to block it."""
SMALL_FACTS_MAX = 1000
"""Up to how many facts a batch is simply tried, if its causes cannot be checked."""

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
        self.with_new_content: set[Batch] = set()
        """The batches with a collection whose content changes. They are written with the changes,
        so that nobody sees half a record."""
        self._links_parked = False
        self._listed: set[Fact] = set()

    def batch_to_park_in(self, has_own_cause: bool) -> Optional[Batch]:
        """Returns the earlier batch into which blocked changes go; None if they get their own."""
        is_only_one = len(self.blocked) == 1 and not (self.joined or self._links_parked or has_own_cause)
        candidates = self.with_new_content or (self.blocked.keys() if is_only_one else ())
        return min(candidates, key=lambda batch: batch.name, default=None) if self.blocked else None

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
                batches = parked.by_batch(session, part.keys() | needed)
                if batches and kind in (fields.ATTACHMENT, fields.CONSTITUENT):
                    self._note_links(part.keys(), batches)
                for batch, facts in batches.items():
                    with_same_rows.update(dict.fromkeys(facts & same_rows, batch))
                    if facts - same_rows and batch not in self.joined:
                        self._meet(batch, facts - same_rows, part, is_listed)
        self.untouched = {did for did, batch in with_same_rows.items() if batch not in self.joined} - self._listed

    def _note_links(self, links: Collection[Fact], batches: Mapping[Batch, set[Fact]]) -> None:
        others = {
            batch: facts for batch, facts in batches.items() if batch != self._batch and batch.kind is BatchKind.WHOLE
        }
        parents = set(map(did_of, set(links).difference(*others.values())))
        self.with_new_content.update(batch for batch, facts in others.items() if facts & parents)
        self._links_parked |= bool(others and parents)

    def _meet(self, batch: Batch, facts: set[Fact], part: ChangedEntries, is_listed: bool) -> None:
        """Decides about a batch whose `facts` are in a `part` of the changes, or needed by it."""
        tx = self._tx
        causes = parked.causes(tx.session, batch, CAUSES_MAX) if batch.kind is BatchKind.WHOLE else {}
        if batch != self._batch and self._is_blocked(batch, causes, [part[fact] for fact in facts if fact in part]):
            self.blocked[batch] = causes
            self.touched.add(batch)
            return

        ends = {fact for fact in facts if not ends_of(fact)} - self._listed
        waits_alone = batch.kind in (BatchKind.PARTIAL, BatchKind.HIDDEN)
        if batch != self._batch and waits_alone and self._checks.again(ends).keys() == ends:
            self.touched.add(batch)
            self._listed |= ends
            tx.catalogue.changes.add(ends - part.keys())
            return

        self.blocked.pop(batch, None)
        self.touched.discard(batch)
        self.joined.add(batch)
        self.was_locked |= any(reason.code is ReasonCode.LOCKED for reason in causes.values())
        if batch != self._batch or not is_listed:
            parked.list_batch(tx.session, batch.name, tx.catalogue.changes)

    def _is_blocked(self, batch: Batch, causes: dict[Fact, Reason], changed: Collection[Optional[Entry]]) -> bool:
        codes = {reason.code for reason in causes.values()}
        if ReasonCode.ERROR in codes:  # it cannot be checked, and only a change of the batch can mend it
            return not changed or (None not in changed and parked.count(self._tx.session, batch.name) > SMALL_FACTS_MAX)
        if ReasonCode.LOCKED in codes:
            return self._is_locked(self._tx, batch)
        return parked.is_blocked_by(batch, causes) and self._checks.again(causes) == causes
