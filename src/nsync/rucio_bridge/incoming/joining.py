"""Decides which parked batches are tried together with a new change (R7.6). `Parking` asks this
before the first row of the change is written.

cms has parked a changeset of atlas with the dataset d, because a DID of cms has the same DOI.
Later, atlas attaches d to a container. That attachment can have no row while d has none. So cms
must either write both changesets together, or park the second one too.

A parked batch may have a million facts, and a small change must stay cheap. So a batch that the
changes touch is joined only if that can help:

    the batch is still blocked      the changes are parked too, and the batch is not read
    the touched facts wait alone,   only these facts are added to the changes
    and still do not fit
    otherwise                       the batch is joined
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from itertools import chain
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
"""The kinds of facts in the order in which they are written. A row comes before the rows that refer
to it."""
CAUSES_MAX = 10
"""How many causes of a batch are checked. One is enough to block it."""
SMALL_FACTS_MAX = 1000
"""Up to this number of facts, a batch whose causes cannot be checked is simply tried again."""

IsLocked = Callable[[RucioTransaction, Batch], bool]
"""Tells whether the lock that a batch has met is still there."""


class Joining:
    """Adds parked facts to the changes of one batch, and remembers which batches these touch."""

    def __init__(self, tx: RucioTransaction, checks: EntryChecks, batch: Batch, is_locked: IsLocked) -> None:
        self._tx, self._checks, self._own_batch, self._is_locked = tx, checks, batch, is_locked
        self.joined: set[Batch] = set()
        """The batches of which all facts are now among the changes."""
        self.touched: set[Batch] = set()
        """The batches that the changes touch, and that were not joined."""
        self.blocked: dict[Batch, dict[Fact, Reason]] = {}
        """The touched batches that are blocked, each with up to CAUSES_MAX of its causes."""
        self.staying_parked: set[Fact] = set()
        """The parked DIDs among the changes that are not tried, since their change is in no row."""
        self.has_joined_locked_batch = False
        """Whether a joined batch was parked because another transaction had locked its rows."""
        self.with_new_content: set[Batch] = set()
        """The batches with a collection or archive whose content the changes alter. They must be
        written together with the changes, so that nobody sees half a record."""
        self._has_new_links = False
        """Whether a part that touches another batch has an attachment or constituent of its own."""
        self._added_singly: set[Fact] = set()
        """The parked facts that were added to the changes without the rest of their batches."""

    def join(self, is_retry: bool = False) -> None:
        """Finds the parked batches that the changes touch, and decides about each of them.

        `is_retry`: the changes are a parked batch themselves, so they have its facts already.
        """
        batch_of_same_row: dict[Fact, Batch] = {}
        for kind in FACTS:
            for part in self._tx.catalogue.changes.parts(kind):
                batches = parked.by_batch(self._tx.session, part.keys() | _needed_dids(part))
                if batches and kind in (fields.ATTACHMENT, fields.CONSTITUENT):
                    self._note_new_content(part.keys(), batches)

                # A new inventory (the summary of a collection's content) changes no row. One
                # changeset has those of many unrelated collections, so it must not join batches.
                same_rows = {did for did, was in part.before.items() if has_same_row(was, part[did])}
                for batch, facts in batches.items():
                    batch_of_same_row.update(dict.fromkeys(facts & same_rows, batch))
                    touched_facts = facts - same_rows
                    if touched_facts and batch not in self.joined:
                        self._decide_about(batch, touched_facts, part, is_retry)

        # This comes last, since any part may have joined the batch of such a DID.
        not_joined = {did for did, batch in batch_of_same_row.items() if batch not in self.joined}
        self.staying_parked = not_joined - self._added_singly

    def blocking_causes(self) -> dict[Fact, Reason]:
        """Returns the causes of all blocked batches, in a new dictionary."""
        all_causes: dict[Fact, Reason] = {}
        for causes in self.blocked.values():
            all_causes.update(causes)
        return all_causes

    def batch_to_park_in(self, has_own_cause: bool) -> Optional[Batch]:
        """Returns the earlier batch into which the changes are parked; None if they get their own.

        A batch is written as a whole, so it must not receive facts that may wait for another cause.
        Suppose that cms has parked the dataset atlas:d with its files:

            atlas attaches a file to d          into the batch, so that d appears complete
            atlas adds replicas of d's files    into the batch, if nothing else holds them back
            atlas attaches d to a container     into a new batch: d does not need the container

        `has_own_cause`: one of the changes does not fit, apart from the blocked batches.
        """
        if not self.blocked:
            return None
        if self.with_new_content:
            return min(self.with_new_content, key=lambda batch: batch.name)
        if len(self.blocked) > 1 or self.joined or self._has_new_links or has_own_cause:
            return None
        (only_blocked_batch,) = self.blocked
        return only_blocked_batch

    def _note_new_content(self, links: Collection[Fact], batches: Mapping[Batch, set[Fact]]) -> None:
        """Notes the other batches that contain the parent of one of the changed `links`. A link
        that is parked in such a batch itself does not count."""
        other_batches: dict[Batch, set[Fact]] = {}
        for batch, facts in batches.items():
            if batch != self._own_batch and batch.kind is BatchKind.WHOLE:
                other_batches[batch] = facts
        new_links = set(links).difference(*other_batches.values())
        parents = {did_of(link) for link in new_links}
        for batch, facts in other_batches.items():
            if facts & parents:
                self.with_new_content.add(batch)
        if other_batches and new_links:
            self._has_new_links = True

    def _decide_about(self, batch: Batch, touched_facts: set[Fact], part: ChangedEntries, is_retry: bool) -> None:
        """Decides how much of a parked batch is tried with the changes: nothing, the facts that
        `part` touches, or all. These are the three cases in the table of this module."""
        session, changes = self._tx.session, self._tx.catalogue.changes
        is_other_batch = batch != self._own_batch
        causes = parked.causes(session, batch, CAUSES_MAX) if batch.kind is BatchKind.WHOLE else {}

        # atlas attaches d to a container, and a DID of cms still has the DOI of d.
        new_entries = [part[fact] for fact in touched_facts if fact in part]
        if is_other_batch and self._is_blocked(batch, causes, new_entries):
            self.blocked[batch] = causes
            self.touched.add(batch)
            return

        # atlas attaches f to a dataset, and f waits alone for a private file of that name at cms.
        # Only f is tried with the new link, which then waits with it.
        non_links = {fact for fact in touched_facts if not ends_of(fact)} - self._added_singly
        waits_alone = batch.kind in (BatchKind.PARTIAL, BatchKind.HIDDEN)
        if is_other_batch and waits_alone and self._are_all_refused(non_links):
            self.touched.add(batch)
            self._added_singly |= non_links
            changes.add(non_links - part.keys())
            return

        # atlas gives d another DOI, so the batch may fit now. This overrules an earlier part.
        self.blocked.pop(batch, None)
        self.touched.discard(batch)
        self.joined.add(batch)
        if any(reason.code is ReasonCode.LOCKED for reason in causes.values()):
            self.has_joined_locked_batch = True
        if is_other_batch or not is_retry:
            parked.add_to_changes(session, batch.name, changes)

    def _are_all_refused(self, facts: set[Fact]) -> bool:
        return self._checks.again(facts).keys() == facts

    def _is_blocked(self, batch: Batch, causes: dict[Fact, Reason], new_entries: Collection[Optional[Entry]]) -> bool:
        """Tells whether another try of `batch` is expected to fail as the last one did.

        `new_entries` are the entries of its facts that are among the changes; None is a removal.
        """
        codes = {reason.code for reason in causes.values()}
        if ReasonCode.ERROR in codes:
            # Only writing shows whether an error comes again, for example from a trigger of the
            # site. That is worth its cost if the batch loses a fact, or changes and is small.
            if not new_entries:
                return True
            has_removal = None in new_entries
            return not has_removal and parked.count(self._tx.session, batch.name) > SMALL_FACTS_MAX
        if ReasonCode.LOCKED in codes:
            return self._is_locked(self._tx, batch)
        return parked.is_blocked_by(batch, causes) and self._checks.again(causes) == causes


def _needed_dids(part: ChangedEntries) -> set[Fact]:
    """Returns the DIDs that the links in `part` connect.

    The RSE of a replica is left out. An RSE that fits is written even if the rest of its batch does
    not, so a replica never has to wait for that batch.
    """
    ends = chain.from_iterable(map(ends_of, part))
    return {end for end in ends if not isinstance(end, Rse)}
