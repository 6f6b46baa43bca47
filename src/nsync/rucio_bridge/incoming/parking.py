"""Collects what does not fit while a batch is written, and parks it (R7.6).

To *park* a fact is to store it with a reason in place of writing its row, so that it is tried again
later. To *release* it is to delete that record. The facts of a WHOLE batch are written together or
not at all, and those of a PARTIAL batch each as soon as it fits.

At the first fact that does not fit, the writing ends, and the other parts are only searched for
more reasons. Then all is undone and parked. A fact *waits alone* if it is parked while the rest of
its batch is written. A foreign RSE always does, and a DID with a private twin (`twins`), and the
facts of a batch that the operator has accepted partially (`parked.waiting_alone`). What depends on
them by key waits with them.

Each parked fact is stored with `had_row`, which says whether its own row was in this Rucio then. If
not, a row that local users have made with that name must stay when the fact leaves the namespace.

A removal waits like any other change, and is made with its batch. Only a suspension never waits: it
needs no other row, and deletes nothing. If its own row is locked, only `rucio_bridge.readers.gate`
hides it.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from typing import Any, Optional

from sqlalchemy.exc import DBAPIError

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, Replica, Rse, did_of, ends_of, key_bytes
from nsync.rucio_access import failures
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import opendata
from nsync.rucio_access.tables.staging import Stage
from nsync.rucio_bridge.incoming.checks import EntryChecks, erased_here
from nsync.rucio_bridge.incoming.joining import FACTS, IsLocked, Joining
from nsync.rucio_bridge.incoming.removals import Removal
from nsync.rucio_bridge.status import outdated, parked, twins
from nsync.rucio_bridge.status.changed_fields import ChangedFields, RowTargets
from nsync.rucio_bridge.status.parked import Batch
from nsync.store import withheld
from nsync.store.catalogue.changes import ChangedEntries
from nsync.store.parked_codes import BatchKind, Reason

LOG = logging.getLogger(__name__)

REASONS_MAX = 1000
"""How many facts of one call get a reason of their own. The others wait with them."""
ALONE_MAX = 100_000
"""How many facts of one call can wait alone. If more do not fit, nothing is written. Each
takes some 500 bytes of memory."""


class Parking:
    """Decides for one batch what waits, over all tries to write it."""

    def __init__(
        self,
        tx: RucioTransaction,
        checks: EntryChecks,
        changed: ChangedFields,
        batch: Batch,
        now_ms: int,
        is_locked: IsLocked,
    ) -> None:
        self._tx = tx
        self.session, self.catalogue, self.rows = tx.session, tx.catalogue, tx.rows
        self.checks, self.changed, self._instance = checks, changed, tx.me.name
        self.batch, self.now_ms = batch, now_ms
        self._has_parked, self._is_captured = changed.has_parked, changed.is_captured
        self._removal = Removal(tx, Stage(tx.session))
        self._of_users: set[Fact] = set()
        """The facts that left, and whose rows local users made. A fact may be listed again
        after it was unparked."""
        self._waiting_alone: dict[Fact, Reason] = {}
        """The facts that wait alone, with their reasons."""
        self._twins: dict[Fact, twins.Twin] = {}
        """The DIDs that wait alone for a private row of their name."""
        self._dependants: set[Fact] = set()
        """The facts that would fit, but wait for another one."""
        self._without_row: set[Fact] = set()
        """The waiting facts that have no row here. What depends on them can have none
        either."""
        self._parked_before = parked.count(tx.session, batch.name) if self._has_parked else 0
        """How many facts of the batch were parked before."""
        self._joining = Joining(tx, checks, batch, is_locked)
        self._to_list_anew: set[Batch] = set()
        """The other batches that may leave fewer DIDs outdated than before."""
        self.resumed: set[Did] = set()
        """The collections whose rows were parked or postponed, or were here before their
        entries."""
        self.unstated: set[Fact] = set()
        """The own replicas of unparked files, and the unparked DIDs with further fields. No drain
        has stated what users have added meanwhile."""
        self.begin()

    def begin(self) -> None:
        """Prepares each try."""
        self.reasons: dict[Fact, Reason] = self._causes_of_others()
        """The facts that do not fit in this try."""
        self._missing_ends: set[Fact] = set()
        """The DIDs and RSEs that refused facts need, and that this Rucio lacks."""
        self._has_rest = False
        """Whether rows stay, or are written only in part."""
        self._new_count, self._new_reasons = 0, set[str]()

    def _causes_of_others(self) -> dict[Fact, Reason]:
        return {fact: reason for causes in self._joining.blocked.values() for fact, reason in causes.items()}

    @property
    def is_whole(self) -> bool:
        """Tells whether nothing of the batch waits or stays."""
        return not self.reasons and not self._has_rest and not self._waiting_alone

    @property
    def was_joined(self) -> bool:
        """Tells whether parked batches were tried with the changes."""
        return bool(self._joining.joined or self._joining.touched)

    @property
    def was_locked(self) -> bool:
        """Tells whether a batch that waits for a lock is tried with this one."""
        return self._joining.was_locked

    @property
    def is_as_before(self) -> bool:
        """Tells whether this was another try of a parked batch, and all of it waits as it did."""
        return (
            bool(self._parked_before)
            and not self._new_count
            and parked.count(self.session, self.batch.name) == self._parked_before
        )

    def finish(self, can_read_rows: bool = True) -> None:
        """Brings the list of outdated DIDs up to date, and logs what is newly parked."""
        changesets = {batch.changeset for batch in self._joining.joined | self._to_list_anew}
        if not self.is_whole:
            changesets.add(self.batch.changeset)
        if self.is_as_before and outdated.is_listed(self._tx.connection, self.batch.changeset):
            changesets.discard(self.batch.changeset)
        outdated.follow_parked(self._tx, changesets, can_read_rows)
        if self._new_count:
            reasons = "; ".join(sorted(self._new_reasons)[:3])
            LOG.warning("parked %d facts of changeset %s: %s", self._new_count, self.batch.name, reasons)

    def join_batches(self, is_listed: bool = False) -> None:
        """Adds the parked facts that must be tried with the changes (`joining`)."""
        if self._has_parked:
            self._joining.join(is_listed)

    def were_here(self, gone: list[Fact]) -> list[Fact]:
        """Returns those of the facts that left the namespace whose rows may be removed.

        A fact that was parked all the time never got a row. So a row with its name is a different
        one, made by local users, unless its account shows that nsync wrote it.

        atlas:f is parked at cms, because a user of cms has a private file of that name. When atlas
        erases its file, that of cms must stay.
        """
        if not (self._has_parked or self._of_users) or not gone:
            return gone
        never_written = parked.among(self.session, gone, had_row=(False,))
        with_row = self.rows.read([fact for fact in gone if fact in never_written]).keys()
        by_nsync = self._removal.written_by_nsync(with_row)
        self._of_users |= with_row - by_nsync
        # What users have published meanwhile under such a name can enter now.
        freed = {did for did in with_row - by_nsync if isinstance(did, Did)}
        self.unstated.update(row.fact for row in withheld.of(self._tx.connection, freed | self.rows.links_of(freed)))
        return [fact for fact in gone if (fact in by_nsync or fact not in never_written) and fact not in self._of_users]

    # ---- what does not fit, and what stays

    def refuse(self, reasons: Mapping[Fact, Reason]) -> None:
        """Notes facts that do not fit, up to a limit."""
        limit = ALONE_MAX if self.batch.kind is BatchKind.PARTIAL else REASONS_MAX
        for fact, reason in reasons.items():
            if len(self.reasons) >= limit:
                return
            self.reasons[fact] = reason

    def refuse_missing(self, fact: Optional[Fact]) -> None:
        """Refuses `fact`, if there is one: a DID or RSE that it needs is not here (R7.6)."""
        if fact is not None:
            here = self.rows.read(ends_of(fact))
            missing = next(need for need in ends_of(fact) if need not in here)
            self._missing_ends.add(missing)
            if isinstance(missing, Did) and not parked.among(self.session, [missing]):
                self.refuse({fact: erased_here(missing)})
            else:
                self._dependants.add(fact)
                self.refuse({fact: parked.waits_for(missing, "is not in this Rucio")})

    def note_leftovers(self, leftovers: Mapping[Any, Reason], gone: Collection[Fact]) -> None:
        """Records the `leftovers`, whose rows stay although their facts left the namespace (R5.7).
        The other facts of `gone` are no longer parked."""
        self.unpark([fact for fact in gone if fact not in leftovers])
        if leftovers:
            self._has_rest = True
            self._park(leftovers, leftovers, self.batch.as_kind(BatchKind.LEFTOVER), had_row=leftovers)

    def park_partly_written(self, reasons: Mapping[Fact, Reason]) -> None:
        """Parks foreign RSEs whose rows lack a change. Nothing else waits for them."""
        if reasons:
            self._has_rest = True
            self._park_each(reasons, had_row=reasons)

    def leave_out(self) -> bool:
        """Lets refused facts wait alone, so that the next try leaves them out. Returns False if
        they may not: then the whole batch must be parked.

        One changeset has a record and a new RSE whose name is taken here. The RSE and its replicas
        wait alone, and the record is written. If a file of the record is refused instead, all
        waits, since nobody may see half a record.
        """
        refused = self.reasons.keys() - self._waiting_alone.keys()
        if not refused or len(self._waiting_alone) >= ALONE_MAX:
            return False

        foreign_rses: set[Fact] = {
            fact for fact in refused if isinstance(fact, Rse) and fact.instance != self._instance
        }
        if foreign_rses:  # only these for now; the next try shows what else does not fit
            self._let_wait_alone(foreign_rses)
            self.catalogue.changes.add(foreign_rses)  # else one that only a replica needs would lose its reason
            return True

        if self._has_parked and refused == parked.waiting_alone(self.session, refused):
            self._let_wait_alone(refused)
            self._without_row |= self._missing_ends
            return True
        return False

    def _let_wait_alone(self, refused: set[Fact]) -> None:
        self.rows.forget_rses()  # the failed try may have made some, which are undone now
        entries = self.catalogue.entries(refused)
        actual = self.rows.read(refused)
        for fact in refused:
            self._waiting_alone[fact] = self.reasons[fact]
            if not is_row_of(actual.get(fact), entries.get(fact)):
                self._without_row.add(fact)

    def take_out_alone(self, part: ChangedEntries, of_rses: bool = False) -> None:
        """Takes the facts that wait alone out of `part`, with those that depend on them by key, and
        parks them. `of_rses`: only RSEs, and what names a twin."""
        for did in self._joining.untouched & part.keys():
            del part[did]
            part.before.pop(did, None)
        self._find_twins(part)
        taken_out = self._reasons_to_wait_alone(part, of_rses)
        if not taken_out:
            return
        actual = self.rows.read([fact for fact in taken_out if self._twin_in(fact) is None])
        # A dependant whose row is here already has nothing to wait for.
        waiting = {fact: why for fact, why in taken_out.items() if fact in self._waiting_alone or fact not in actual}
        had_row = {fact for fact in waiting if is_row_of(actual.get(fact), part[fact])}
        self.unpark(taken_out.keys() - waiting.keys())
        self.changed.note_waiting(part, actual, waiting)
        self._suspend_alone(part, actual, had_row)
        self._park_each(waiting, had_row)
        for fact in taken_out:  # last, since the steps above read their entries
            del part[fact]

    def _find_twins(self, part: ChangedEntries) -> None:
        """Lets the DIDs wait alone that `part` names, and whose rows here are private (R7.27)."""
        named = {end for fact in part for end in (fact, *ends_of(fact))} if self._has_parked else ()
        waiting = twins.without_row(self._tx, [did for did in named if isinstance(did, Did)])
        shown = self.catalogue.entries(waiting) if waiting else {}
        if not self._is_captured:  # else the drain has judged these rows
            shown.update((did, entry) for did in part if (entry := part[did] or part.before.get(did)))
        found = twins.find(self._tx, shown, part.new, waiting)
        hidden = parked.hidden(self.session, found)
        for did in found.keys() - self.checks.in_private_scopes(found).keys() - hidden.keys():
            if did in part and part[did] is None:
                self._of_users.add(did)
                continue
            self._twins[did], self._waiting_alone[did] = found[did], found[did].reason
            if not found[did].is_same_file:
                self._without_row.add(did)

    def links_a_twin(self, link: Fact) -> bool:
        """Tells whether one end of a link is a private row, even if the shared DID has left."""
        return any(end in self._twins or end in self._of_users for end in ends_of(link))

    def _twin_in(self, fact: Fact) -> Optional[twins.Twin]:
        """Returns the twin for which `fact` waits. The links of an equal file do not."""
        ends = (self._twins[end] for end in ends_of(fact) if end in self._twins and end in self._without_row)
        return self._twins.get(fact) or next(ends, None)

    def _reasons_to_wait_alone(self, part: ChangedEntries, of_rses: bool) -> dict[Fact, Reason]:
        """Returns the shown facts of `part` that wait alone, or depend on one that has no row."""
        reasons: dict[Fact, Reason] = {}
        if not self._waiting_alone:
            return reasons
        for fact, entry in part.items():
            if entry is None or (of_rses and not isinstance(fact, Rse) and self._twin_in(fact) is None):
                continue
            reason = self._why_alone(fact)
            if reason is not None:
                reasons[fact] = reason
        return reasons

    def _suspend_alone(self, part: ChangedEntries, actual: Mapping[Fact, Entry], had_row: Collection[Fact]) -> None:
        """Makes the suspensions among the facts that wait alone, since a suspension never waits."""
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
        """Returns a DID or RSE that `fact` needs, and that waits without a row; else None."""
        return next((end for end in ends_of(fact) if end in self._without_row), None)

    def _park_each(self, reasons: Mapping[Fact, Reason], had_row: Collection[Fact]) -> None:
        """Parks facts alone. A foreign RSE and its replicas have a batch of their own, and so have
        the DIDs of one instance that have twins."""
        batches: dict[Batch, dict[Fact, Reason]] = {}
        for fact, reason in reasons.items():
            cause = self._end_without_row(fact) or fact
            batch = self.batch
            if isinstance(cause, Rse) and cause.instance != self._instance:
                batch = parked.batch_of_rse(cause)
            elif (twin := self._twin_in(fact)) is not None:
                batch = twin.batch
            batches.setdefault(batch, {})[fact] = reason

        for batch, its_reasons in batches.items():
            dependants = {fact for fact in its_reasons if self._is_dependant(fact)}
            is_new = parked.park_each(self.session, batch, its_reasons, self.now_ms, had_row, dependants)
            if is_new:
                outdated.add_parked(self._tx, batch, dict.fromkeys(its_reasons.keys() & self._twins.keys(), False))
                self._new_count += len(its_reasons)
                self._new_reasons.update(sorted({reason.text for reason in its_reasons.values()})[:3])

    def _is_dependant(self, fact: Fact) -> bool:
        return fact in self._dependants or self._end_without_row(fact) is not None

    def unpark(self, facts: Collection[Fact]) -> None:
        """Removes `facts` from the parked ones."""
        unparked = parked.unpark(self.session, facts) if self._has_parked else ()
        if unparked and (touched := self._joining.touched):
            dids = {did_of(fact) for fact in unparked if isinstance(fact, (Did, Attachment))}
            if self.rows.read(dids):
                self._to_list_anew |= touched
            else:  # they have outdated nothing but themselves
                outdated.forget(self._tx.connection, dids.intersection(unparked), touched)

    def unpark_part(self, part: ChangedEntries, actual: Mapping[Fact, Entry], but: Collection[Fact]) -> None:
        """Unparks the other facts of `part`, and notes `resumed` and `unstated`."""
        unparked = part.keys() - set(but)
        collections = {did_of(did) for did in unparked if getattr(actual.get(did), "closed", None) is not None}
        if self._has_parked:
            dids = {did for did in unparked if isinstance(did, Did) and did in actual and part[did] is not None}
            dids &= parked.among(self.session, dids)
            self.resumed |= dids & collections
            self.unstated.update(did for did in dids if _fields(actual[did]) - _fields(part[did]))
            replicas = (link for link in self.rows.links_of(dids - collections) if isinstance(link, Replica))
            self.unstated.update(replica for replica in replicas if replica.rse.instance == self._instance)
        if not self._is_captured:
            self.resumed |= collections - part.before.keys()
        self.unpark(unparked)

    def park_failed(self, why: Reason) -> None:
        """Parks all that differs, because of the error that is being handled. The log gets its
        traceback once."""
        self.reasons = {self._first_fact(): why}
        self.park_all()
        if self._new_count:
            LOG.exception("changeset %s cannot be written here", self.batch.name)

    def park_unread(self, why: Reason, is_captured: bool) -> None:
        """Parks all changed facts without reading their rows."""
        self.reasons = {self._first_fact(): why}
        for kind in FACTS:
            for part in self.catalogue.changes.parts(kind):
                self._to_list_anew.update(parked.by_batch(self.session, part.keys()))
                self.changed.note_unread(part)
                self._park(part.keys(), self.reasons, self.batch, self._assumed_to_have_rows(part, is_captured))

    def _assumed_to_have_rows(self, part: ChangedEntries, is_captured: bool) -> set[Fact]:
        """Guesses which facts have rows, on the safe side: no removal must be published for a
        missing row, and no row must be removed for an own withdrawal."""
        gone = {fact for fact, entry in part.items() if entry is None}
        never_written = parked.among(self.session, part.keys(), had_row=(False,))
        if not is_captured:
            # What was shown before has a row, and so has what others have removed.
            return (part.before.keys() | gone) - never_written
        # What was just captured has a row. What this instance has retracted counts as having none,
        # unless it was parked with one.
        return (part.keys() - gone) | (gone & parked.among(self.session, gone, had_row=(True,)))

    def _first_fact(self) -> Fact:
        """Returns the changed fact that gets a reason which concerns all of them. An RSE comes
        last: another changeset may write it, and so leave this batch without a reason."""
        kinds = sorted(FACTS, key=lambda kind: kind == fields.RSE)
        return next(min(part, key=key_bytes) for kind in kinds for part in self.catalogue.changes.parts(kind) if part)

    def park_all(self, why: Optional[Reason] = None) -> None:
        """Parks what differs from its row, with the reasons. What agrees is unparked, and what
        waits alone goes on waiting alone. If no fact was refused, the first one that waits gets
        the reason `why`."""
        self.rows.forget_rses()  # the failed try may have made some, which are undone now
        # A fact that is parked in a PARTIAL batch thereby waits alone. Those that do so already go
        # on doing so, but the others must wait together, so they get a WHOLE batch.
        whole_batch = self._joining.batch_to_park_in(self.reasons != self._causes_of_others()) or self.batch
        if whole_batch.kind is BatchKind.PARTIAL:
            whole_batch = whole_batch.as_kind(BatchKind.WHOLE)
        for kind in FACTS:
            for part in self.catalogue.changes.parts(kind):
                self._park_part(part, whole_batch, why)
        if self._new_count or self.batch in self._joining.joined:
            self._unite(whole_batch)

    def _unite(self, whole_batch: Batch) -> None:
        """Makes one batch of all that wait together now, so that none is written without the
        others."""
        joining = self._joining
        together = joining.with_new_content | {self.batch} if joining.blocked else joining.joined
        for other in together - {whole_batch}:
            if other.kind is whole_batch.kind is BatchKind.WHOLE and parked.move(self.session, other, whole_batch):
                self._to_list_anew |= {other, whole_batch}

    def _park_part(self, part: ChangedEntries, whole_batch: Batch, why: Optional[Reason]) -> None:
        """Parks the facts of `part` that differ from their rows, and releases the others. Those
        that do not wait alone go into `whole_batch`."""
        self.take_out_alone(part, of_rses=True)
        actual = self.rows.read(part.keys())
        private = self.checks.in_private_scopes(part.keys())
        targets = self._to_write(part, actual, private)

        # A suspension never waits. Afterwards such a row may agree, so the part is compared again.
        suspended = self._suspend(targets, actual)
        if suspended:
            actual.update(self.rows.read(suspended))
            targets = self._to_write(part, actual, private)

        shown_in_private_scopes = {fact for fact in private if part[fact] is not None}
        refused = part.keys() & self.reasons.keys()
        waiting = targets.keys() | shown_in_private_scopes | refused
        had_row = {fact for fact in waiting - private.keys() if is_row_of(actual.get(fact), part[fact])}
        had_row |= {fact for fact, entry in targets.items() if entry is None}  # these wait for their removal

        self.changed.note_waiting(part, actual, waiting)
        agreeing = actual.keys() - waiting
        self.changed.note_written(agreeing & parked.among(self.session, agreeing))
        self.unpark_part(part, actual, but=waiting)
        alone = parked.waiting_alone(self.session, waiting) if self._has_parked else set()
        self._park_each({fact: self.reasons[fact] for fact in alone & self.reasons.keys()}, had_row)
        lacks_reason = all(isinstance(fact, Rse) for fact in self.reasons)  # see `_first_fact`
        if why is not None and lacks_reason and waiting - alone:
            self.reasons = {min(waiting - alone, key=key_bytes): why}
        if self._joining.blocked:
            self._park_beside_others(waiting - alone, whole_batch, had_row)
        else:
            self._park(waiting - alone, self.reasons, whole_batch, had_row)

    def _park_beside_others(self, facts: set[Fact], whole_batch: Batch, had_row: Collection[Fact]) -> None:
        """Parks facts while other batches are blocked. What is in one of these stays there, and
        gets its new replicas."""
        replicas = {fact for fact in facts if isinstance(fact, Replica)}
        batches = parked.by_batch(self.session, facts.union(map(did_of, replicas)))
        others = {batch: its for batch, its in batches.items() if batch != self.batch and batch.kind is BatchKind.WHOLE}
        rest = facts.difference(*others.values())
        for batch, its_facts in others.items():
            new = {replica for replica in replicas if replica in rest and replica.did in its_facts}
            self._park(new, self._joining.blocked.get(batch, self.reasons), batch, had_row)
            rest -= new
        self._park(rest, self.reasons, whole_batch, had_row)
        if whole_batch != self.batch:  # `finish` would read all of it
            outdated.add_parked(self._tx, whole_batch, {fact: fact in had_row for fact in rest})

    def _to_write(self, part: ChangedEntries, actual: Mapping[Fact, Entry], private: Collection[Fact]) -> RowTargets:
        """Returns the rows that the batch would write or remove if it fitted."""
        targets = {fact: entry for fact, entry in self.changed.targets(part, actual).items() if fact not in private}
        to_remove = self._to_remove([fact for fact, entry in targets.items() if entry is None])
        return {fact: entry for fact, entry in targets.items() if entry is not None or fact in to_remove}

    def _to_remove(self, gone: list[Fact]) -> set[Fact]:
        """Returns those of the facts that left the namespace whose removal must be parked."""
        to_remove = set(self.were_here(gone))
        if self._is_captured:  # a retry would take an own withdrawal for a removal by another instance
            to_remove -= self._removal.retracted([fact for fact in to_remove if isinstance(fact, Did)])
            links = [fact for fact in to_remove if isinstance(fact, (Attachment, Constituent))]
            to_remove -= self._removal.own_links(links, is_captured=True)
        return to_remove

    def _suspend(self, targets: RowTargets, actual: Mapping[Fact, Entry]) -> list[Did]:
        """Suspends the PUBLIC rows that wait to be suspended or removed. Returns them."""
        to_suspend: list[Did] = []
        gone: list[Did] = []
        for did, target in targets.items():
            if not isinstance(did, Did) or _state(actual.get(did)) != fields.PUBLIC:
                continue
            if target is None:
                gone.append(did)
            elif _state(target) == fields.SUSPENDED and is_row_of(actual[did], target):
                to_suspend.append(did)
        to_suspend += self._removal.removable(gone)
        return self._suspend_unless_refused(to_suspend)

    def _suspend_unless_refused(self, dids: list[Did]) -> list[Did]:
        """Suspends open data, and returns them. If a constraint or trigger of the site refuses one,
        that one stays parked, and holds back no other."""
        if not dids:
            return []
        try:
            with self.session.begin_nested():
                return opendata.suspend_unlocked(self.session, dids)
        except DBAPIError as error:
            if failures.is_passing(error):
                raise
        if len(dids) == 1:
            return []
        half = len(dids) // 2
        return self._suspend_unless_refused(dids[:half]) + self._suspend_unless_refused(dids[half:])

    def _park(
        self, facts: Collection[Fact], reasons: Mapping[Fact, Reason], batch: Batch, had_row: Collection[Fact] = ()
    ) -> None:
        """Parks `facts` together, and notes for `report` if that is new."""
        which = "is parked" if self._joining.blocked else "came with it"
        if facts and parked.park(self.session, batch, facts, reasons, self.now_ms, had_row, self._dependants, which):
            self._new_count += len(facts)
            self._new_reasons.update(reason.text for reason in reasons.values())


def _state(entry: Optional[Entry]) -> Optional[str]:
    return entry.opendata if isinstance(entry, DidEntry) else None


def _fields(entry: Optional[Entry]) -> set[str]:
    return set(entry.stated()) if isinstance(entry, DidEntry) else set()


def is_row_of(row: Any, entry: Any) -> bool:
    """Tells whether `row` is what `entry` shows, perhaps in another state, and not a different DID
    of the same name."""
    if isinstance(row, DidEntry) and isinstance(entry, DidEntry):
        return row.identity.agrees(entry.identity)
    return row is not None and entry is not None
