"""Collects what does not fit while a batch is written, and parks it (R7.6).

At the first fact that does not fit, the writing ends, and the other parts are only searched for
more reasons. Then all is undone and parked. A foreign RSE always waits alone, and so do the facts
of a batch that the operator has accepted partially (`parked.waiting_alone`). The others are then
written without them, and without what depends on them by key.

A removal waits like any other change, and is made with its batch. Only a suspension never waits: it
needs no other row, and deletes nothing.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from typing import Any, Optional

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, Rse, ends_of, key_bytes
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import opendata
from nsync.rucio_access.tables.staging import Stage
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.changed_fields import ChangedFields, RowTargets
from nsync.rucio_bridge.materialise.checks import EntryChecks
from nsync.rucio_bridge.materialise.removals import Removal
from nsync.rucio_bridge.parked import Batch
from nsync.store.catalogue.changes import ChangedEntries
from nsync.store.parked_codes import BatchKind, Reason

LOG = logging.getLogger(__name__)

REASONS_MAX = 1000
"""How many facts of one call get a reason of their own. The others wait with them."""
ALONE_MAX = 100_000
"""How many facts of one call can wait alone. If more do not fit, nothing is written. Each
takes some 500 bytes of memory."""

FACTS = (fields.SCOPE, fields.RSE, fields.DID, fields.ATTACHMENT, fields.CONSTITUENT, fields.REPLICA)
"""The lists of changes in the order in which they are written: what others refer to comes
first."""


class Parking:
    """Decides for one batch what waits, over all tries to write it."""

    def __init__(
        self, tx: RucioTransaction, checks: EntryChecks, changed: ChangedFields, batch: Batch, now_ms: int
    ) -> None:
        self.session, self.catalogue, self.rows = tx.session, tx.catalogue, tx.rows
        self.checks, self.changed, self._instance = checks, changed, tx.me.name
        self.batch, self.now_ms = batch, now_ms
        self._has_parked, self._is_captured = changed.has_parked, changed.is_captured
        self._removal = Removal(tx, Stage(tx.session))
        self._of_users: set[Fact] = set()
        """The facts that left, and whose rows local users made. A fact may be listed again
        after it was released."""
        self._waiting_alone: dict[Fact, Reason] = {}
        """The facts that wait alone, with their reasons."""
        self._dependants: set[Fact] = set()
        """The facts that would fit, but wait for another one."""
        self._without_row: set[Fact] = set()
        """The waiting facts that have no row here. What depends on them can have none
        either."""
        self._parked_before = parked.count(tx.session, batch.name) if self._has_parked else 0
        """How many facts of the batch were parked before."""
        self.begin()

    def begin(self) -> None:
        """Prepares each try."""
        self.reasons: dict[Fact, Reason] = {}
        """The facts that do not fit in this try."""
        self._missing_ends: set[Fact] = set()
        """The DIDs and RSEs that refused facts need, and that this Rucio lacks."""
        self._has_kept = False
        self._new_count, self._new_reasons = 0, set[str]()

    @property
    def is_whole(self) -> bool:
        """Tells whether nothing of the batch waits or stays."""
        return not self.reasons and not self._has_kept and not self._waiting_alone

    @property
    def is_as_before(self) -> bool:
        """Tells whether this was another try of a parked batch, and all of it waits as it did."""
        return (
            bool(self._parked_before)
            and not self._new_count
            and parked.count(self.session, self.batch.name) == self._parked_before
        )

    def report(self) -> None:
        """Logs what is newly parked."""
        if self._new_count:
            reasons = "; ".join(sorted(self._new_reasons)[:3])
            LOG.warning("parked %d facts of changeset %s: %s", self._new_count, self.batch.name, reasons)

    def join_batches(self) -> None:
        """Adds the parked batches that hold something that changed or that a change needs: they are
        tried together.

        A batch that does not fit does not hold up an RSE that does. So the RSE of a replica does
        not count as needed here.
        """
        changes = self.catalogue.changes
        joined: set[str] = set()
        for kind in FACTS if self._has_parked else ():
            for part in changes.parts(kind):
                needed = {need for fact in part for need in ends_of(fact) if not isinstance(need, Rse)}
                for name in parked.batches_with(self.session, part.keys() | needed) - joined:
                    joined.add(name)
                    parked.list_batch(self.session, name, changes)

    def were_here(self, gone: list[Fact]) -> list[Fact]:
        """Leaves out what has been waiting all the time. A row with such a name is a different one,
        made by local users, unless its account shows that nsync wrote it."""
        if not self._has_parked or not gone:
            return gone
        never = parked.among(self.session, gone, had_row=(False,))
        here = self.rows.read([fact for fact in gone if fact in never]).keys()
        written = self._removal.written_by_nsync(here)
        self._of_users |= here - written
        return [fact for fact in gone if (fact in written or fact not in never) and fact not in self._of_users]

    # ---- what does not fit, and what stays

    def refuse(self, reasons: Mapping[Fact, Reason]) -> None:
        """Notes facts that do not fit."""
        for fact, reason in reasons.items():
            if len(self.reasons) >= (ALONE_MAX if self.batch.kind is BatchKind.PARTIAL else REASONS_MAX):
                return
            self.reasons[fact] = reason

    def refuse_missing(self, fact: Optional[Fact]) -> None:
        """Parks `fact`, which needs something that is not here because it is parked (R7.6)."""
        if fact is not None:
            here = self.rows.read(ends_of(fact))
            missing = next(need for need in ends_of(fact) if need not in here)
            self._missing_ends.add(missing)
            self._dependants.add(fact)
            self.refuse({fact: parked.waits_for(missing, "is not in this Rucio")})

    def keep(self, kept: Mapping[Any, Reason], gone: Collection[Fact]) -> None:
        """Records which of the facts that left the namespace stay here."""
        self.release([fact for fact in gone if fact not in kept])
        if kept:
            self._has_kept = True
            self._park(kept, kept, self.batch.as_kind(BatchKind.KEPT), kept)

    def leave_out(self) -> bool:
        """Tells whether all refused facts may wait alone. If so, the next try leaves them out."""
        refused = self.reasons.keys() - self._waiting_alone.keys()
        rses = {fact for fact in refused if isinstance(fact, Rse) and fact.instance != self._instance}
        if not refused or len(self._waiting_alone) >= ALONE_MAX:
            return False
        if rses:
            refused = set(rses)
        elif not self._has_parked or refused != parked.waiting_alone(self.session, refused):
            return False
        self.rows.forget_rses()
        entries, actual = self.catalogue.entries(refused), self.rows.read(refused)
        self._waiting_alone.update((fact, self.reasons[fact]) for fact in refused)
        self._without_row |= {fact for fact in refused if not is_row_of(actual.get(fact), entries.get(fact))}
        self._without_row |= set() if rses else self._missing_ends
        return True

    def take_out_alone(self, part: ChangedEntries, of_rses: bool = False) -> None:
        """Takes the facts that wait alone out of `part`, and those that depend on them by key. They
        are parked too. `of_rses`: only RSEs."""
        reasons = {
            fact: reason
            for fact, entry in (part.items() if self._waiting_alone else ())
            if entry is not None
            and (not of_rses or isinstance(fact, Rse))
            and (reason := self._why_alone(fact)) is not None
        }
        if not reasons:
            return
        actual = self.rows.read(reasons)
        waits = {fact: reason for fact, reason in reasons.items() if fact in self._waiting_alone or fact not in actual}
        had_row = {fact for fact in waits if is_row_of(actual.get(fact), part[fact])}
        self.release(reasons.keys() - waits.keys())
        self.changed.note_waiting(part, actual, waits)
        self._suspend_alone(part, actual, had_row)
        self._park_each(waits, had_row)
        for fact in reasons:
            del part[fact]

    def _suspend_alone(self, part: ChangedEntries, actual: Mapping[Fact, Entry], had_row: Collection[Fact]) -> None:
        dids = [fact for fact in had_row if _state(part[fact]) == fields.SUSPENDED]
        targets = self.changed.targets(part, actual) if dids else {}
        private = self.checks.in_private_scopes(dids)
        self._suspend({did: targets[did] for did in dids if did in targets and did not in private}, actual)

    def _why_alone(self, fact: Fact) -> Optional[Reason]:
        if fact in self._waiting_alone:
            return self._waiting_alone[fact]
        end = self._end_without_row(fact)
        return None if end is None else parked.waits_for(end, "does not fit here")

    def _end_without_row(self, fact: Fact) -> Optional[Fact]:
        return next((end for end in ends_of(fact) if end in self._without_row), None)

    def _park_each(self, reasons: Mapping[Fact, Reason], had_row: Collection[Fact]) -> None:
        """Parks facts alone. An RSE and its replicas have a batch of their own."""
        batches: dict[Batch, dict[Fact, Reason]] = {}
        for fact, reason in reasons.items():
            cause = self._end_without_row(fact) or fact
            batch = self.batch
            if isinstance(cause, Rse) and cause.instance != self._instance:
                batch = parked.batch_of_rse(cause)
            batches.setdefault(batch, {})[fact] = reason
        for batch, of_batch in batches.items():
            waiting = {fact for fact in of_batch if fact in self._dependants or self._end_without_row(fact) is not None}
            if parked.park_each(self.session, batch, of_batch, self.now_ms, had_row, waiting):
                self._new_count += len(of_batch)
                self._new_reasons.update(sorted({reason.text for reason in of_batch.values()})[:3])

    def release(self, facts: Collection[Fact]) -> None:
        """Removes `facts` from the parked ones."""
        if self._has_parked:
            parked.release(self.session, facts)

    def park_because(self, why: Reason) -> None:
        """Parks all that differs, for a reason that concerns no single fact."""
        self.reasons = {self._first(): why}
        self.park_all()

    def park_failed(self, why: Reason) -> None:
        """Parks all that differs, because of the error that is being handled. The log gets its
        traceback once."""
        self.park_because(why)
        if self._new_count:
            LOG.exception("changeset %s cannot be written here", self.batch.name)

    def park_unread(self, why: Reason, is_captured: bool) -> None:
        """Parks all changed facts. It assumes that those which others removed have rows, and that
        the others have none unless they were just captured. So no removal is published for a
        missing row, and no row is removed for an own withdrawal."""
        self.reasons = {self._first(): why}
        for part in (part for kind in FACTS for part in self.catalogue.changes.parts(kind)):
            gone = {fact for fact, entry in part.items() if entry is None}
            had_row = part.before.keys() - gone if is_captured else part.before.keys() | gone
            had_row -= parked.among(self.session, part.keys(), had_row=(False,))
            if is_captured:
                had_row |= (part.keys() - gone) | (gone & parked.among(self.session, gone, had_row=(True,)))
            self._park(part.keys(), self.reasons, self.batch, had_row)

    def _first(self) -> Fact:
        """Returns the fact that stands for all of them."""
        return next(min(part, key=key_bytes) for kind in FACTS for part in self.catalogue.changes.parts(kind) if part)

    def park_all(self) -> None:
        """Parks what differs from its row, with the reasons. What agrees is released, and what
        waits alone goes on waiting alone."""
        self.rows.forget_rses()
        together = self.batch.as_kind(BatchKind.WHOLE) if self.batch.kind is BatchKind.PARTIAL else self.batch
        for kind in FACTS:
            for part in self.catalogue.changes.parts(kind):
                self.take_out_alone(part, of_rses=True)
                actual, private = self.rows.read(part.keys()), self.checks.in_private_scopes(part.keys())
                in_private_scope = {fact for fact in private if part[fact] is not None}
                targets = self._to_write(part, actual, private)
                if suspended := self._suspend(targets, actual):
                    actual.update(self.rows.read(suspended))
                    targets = self._to_write(part, actual, private)
                waits = targets.keys() | in_private_scope | part.keys() & self.reasons.keys()
                had_row = {fact for fact in waits if is_row_of(actual.get(fact), part[fact])}
                had_row |= {fact for fact, entry in targets.items() if entry is None}
                self.changed.note_waiting(part, actual, waits)
                self.release(part.keys() - waits)
                alone = parked.waiting_alone(self.session, waits) if self._has_parked else set()
                self._park_each({fact: self.reasons[fact] for fact in alone & self.reasons.keys()}, had_row)
                self._park(waits - alone, self.reasons, together, had_row)

    def _to_write(self, part: ChangedEntries, actual: Mapping[Fact, Entry], private: Collection[Fact]) -> RowTargets:
        """Returns the rows that the batch would write or remove if it fitted."""
        targets = {fact: entry for fact, entry in self.changed.targets(part, actual).items() if fact not in private}
        gone = set(self.were_here([fact for fact, entry in targets.items() if entry is None]))
        if self._is_captured:  # a retry would take an own withdrawal for the word of another
            gone -= self._removal.retracted([fact for fact in gone if isinstance(fact, Did)])
            gone -= self._removal.own_links([key for key in gone if isinstance(key, (Attachment, Constituent))], True)
        return {fact: entry for fact, entry in targets.items() if entry is not None or fact in gone}

    def _suspend(self, targets: RowTargets, actual: Mapping[Fact, Entry]) -> list[Did]:
        """Suspends the PUBLIC rows that wait to be suspended or removed. Returns them."""
        public = [did for did in targets if isinstance(did, Did) and _state(actual.get(did)) == fields.PUBLIC]
        dids = [
            did for did in public if _state(targets[did]) == fields.SUSPENDED and is_row_of(actual[did], targets[did])
        ]
        dids += self._removal.removable([did for did in public if targets[did] is None])
        opendata.suspend(self.session, dids)
        return dids

    def _park(
        self, facts: Collection[Fact], reasons: Mapping[Fact, Reason], batch: Batch, had_row: Collection[Fact] = ()
    ) -> None:
        if facts and parked.park(self.session, batch, facts, reasons, self.now_ms, had_row, self._dependants):
            self._new_count += len(facts)
            self._new_reasons.update(reason.text for reason in reasons.values())


def _state(entry: Optional[Entry]) -> Optional[str]:
    return entry.opendata if isinstance(entry, DidEntry) else None


def is_row_of(row: Any, entry: Any) -> bool:
    """Tells whether `row` is what `entry` shows, perhaps in another state, and not a different DID
    of the same name."""
    if isinstance(row, DidEntry) and isinstance(entry, DidEntry):
        return row.identity.agrees(entry.identity)
    return row is not None and entry is not None
