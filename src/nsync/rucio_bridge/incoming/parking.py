"""Parks the facts that do not fit this Rucio, and unparks those that are written (R7.6).

`Materialise` makes one `Parking` for a changeset, and then makes attempts to write it. Each attempt
collects the facts that do not fit in its `Refusals`. If there are any, the attempt is rolled back.
Then either `leave_out` lets these facts wait alone, and another attempt writes the rest, or
`park_all` parks the whole changeset.

Three kinds of facts wait alone: a foreign RSE, a DID that has a twin, and the facts of a batch that
the operator has accepted partially. Their dependants wait with them.

Each parked fact is stored with `had_row`, which says whether its own row was in this Rucio then. If
it was not, a row with that name belongs to local users, and must stay when the fact leaves the
namespace.

A removal waits like any other change, and is made with its batch. Only a suspension never waits: it
needs no other row, and deletes nothing. If its own row is locked, `rucio_bridge.readers.gate` hides
the DID from readers meanwhile.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain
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
from nsync.rucio_bridge.status.changed_fields import ChangedFields, RowTargets, has_same_row
from nsync.rucio_bridge.status.parked import Batch
from nsync.store import withheld
from nsync.store.catalogue.changes import ChangedEntries
from nsync.store.parked_codes import BatchKind, Reason

LOG = logging.getLogger(__name__)

REASONS_MAX = 1000
"""How many facts of one attempt get a reason of their own. The others wait with them."""
ALONE_MAX = 100_000
"""How many facts of one batch can wait alone. If more do not fit, nothing is written. Each takes
about 500 bytes of memory."""


class Refusals:
    """The facts that one attempt has refused. The attempt succeeds only if there are none."""

    def __init__(self, reasons: dict[Fact, Reason], facts_max: int) -> None:
        self.reasons, self._facts_max = reasons, facts_max
        self.missing_ends: set[Fact] = set()
        """The DIDs and RSEs that refused links need, and that this Rucio lacks."""

    def add(self, reasons: Mapping[Fact, Reason]) -> None:
        """Notes facts that do not fit, until the limit is reached."""
        for fact, reason in reasons.items():
            if len(self.reasons) >= self._facts_max:
                return
            self.reasons[fact] = reason

    def add_link(self, link: Fact, missing_end: Fact, reason: Reason) -> None:
        """Notes a link that does not fit because one of its ends has no row."""
        self.missing_ends.add(missing_end)
        self.add({link: reason})


class Parking:
    """Decides which facts of one batch wait. It lasts over all attempts to write that batch."""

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
        self._checks, self._changed, self._instance = checks, changed, tx.me.name
        self.batch, self.now_ms = batch, now_ms
        self._has_parked, self._is_captured = changed.has_parked, changed.is_captured
        self._removal = Removal(tx, Stage(tx.session))
        self._made_by_users: set[Fact] = set()
        """The facts that have left the namespace, and whose rows belong to local users. This is
        remembered, since a later part may list such a fact again, after it was unparked."""
        self._waiting_alone: dict[Fact, Reason] = {}
        """The facts that wait alone, with their reasons."""
        self._twins: dict[Fact, twins.Twin] = {}
        """The DIDs that wait alone because they have a twin."""
        self._dependants: set[Fact] = set()
        """The links that were refused only because an end is parked, or is a missing RSE."""
        self._without_row: set[Fact] = set()
        """The waiting facts that have no row here. Their links can have none either."""
        self._parked_before = parked.count(tx.session, batch.name) if self._has_parked else 0
        """How many facts of the batch were parked before."""
        self._joining = Joining(tx, checks, batch, is_locked)
        self._altered_batches: set[Batch] = set()
        """The other batches that have lost or gained facts. Their outdated DIDs are listed anew."""
        self._unpublished: Collection[Fact] = ()
        """The facts whose rows users have just changed, if the batch is parked for that reason."""
        self.resumed: set[Did] = set()
        """The collections whose existing rows now catch up with their entries. They were parked or
        postponed, or had a row before they had an entry. Users may have attached private data to
        them meanwhile, so their content must be looked at again."""
        self.unstated: set[Fact] = set()
        """The facts that users have added or changed while a DID was parked, such as a replica of
        a parked file. No drain could publish them then, so the next one must read them."""
        self._forget_notes_of_attempt()

    def _forget_notes_of_attempt(self) -> None:
        """Resets the notes about parked facts that the rollback of an attempt makes untrue."""
        self._batch_reasons: dict[Fact, Reason] = {}
        """The reasons for which the whole batch is parked; empty if it is not."""
        self._has_partial_result = False
        """Whether there are leftovers, or RSEs that are written only in part."""
        self._new_count, self._new_reasons = 0, set[str]()

    def begin_attempt(self) -> Refusals:
        """Forgets the last attempt, and returns the refusals with which the next one begins.

        If the changes need a blocked batch (`joining`), these are the causes of that batch. Such an
        attempt cannot succeed, and only looks for further reasons.
        """
        self._forget_notes_of_attempt()
        facts_max = ALONE_MAX if self.batch.kind is BatchKind.PARTIAL else REASONS_MAX
        return Refusals(self._causes_of_blocked_batches(), facts_max)

    def _causes_of_blocked_batches(self) -> dict[Fact, Reason]:
        all_causes: dict[Fact, Reason] = {}
        for causes in self._joining.blocked.values():
            all_causes.update(causes)
        return all_causes

    @property
    def is_whole(self) -> bool:
        """Tells whether all of the batch is written: no fact is parked, and no row is left over."""
        return not self._batch_reasons and not self._has_partial_result and not self._waiting_alone

    @property
    def was_joined(self) -> bool:
        """Tells whether the changes touch any parked batch."""
        return bool(self._joining.joined or self._joining.touched)

    @property
    def has_joined_locked_batch(self) -> bool:
        """Tells whether a batch that was parked for a locked row is tried with the changes."""
        return self._joining.has_joined_locked_batch

    @property
    def is_as_before(self) -> bool:
        """Tells whether this was a retry of a parked batch, and all its facts wait as before."""
        return (
            bool(self._parked_before)
            and not self._new_count
            and parked.count(self.session, self.batch.name) == self._parked_before
        )

    def finish(self, can_read_rows: bool = True) -> None:
        """Brings the list of outdated DIDs up to date, and logs what is newly parked."""
        changesets = {batch.changeset for batch in self._joining.joined | self._altered_batches}
        if not self.is_whole:
            changesets.add(self.batch.changeset)
        if self.is_as_before and outdated.is_listed(self._tx.connection, self.batch.changeset):
            changesets.discard(self.batch.changeset)
        outdated.follow_parked(self._tx, changesets, can_read_rows)
        if self._new_count:
            reasons = "; ".join(sorted(self._new_reasons)[:3])
            LOG.warning("parked %d facts of changeset %s: %s", self._new_count, self.batch.name, reasons)

    def join_batches(self, is_retry: bool = False) -> None:
        """Adds the parked facts that must be tried with the changes (`joining`)."""
        if self._has_parked:
            self._joining.join(is_retry)

    def were_here(self, gone: list[Fact]) -> list[Fact]:
        """Returns the facts among `gone` whose rows may be removed. All of `gone` have left the
        namespace.

        A fact that was parked all the time never got a row. So a row with its name is a different
        one, made by local users, unless its account shows that nsync wrote it.

        atlas:f is parked at cms, because a user of cms has a private file of that name. When atlas
        erases its file, that of cms must stay.
        """
        if not gone or not (self._has_parked or self._made_by_users):
            return gone
        never_written = parked.among(self.session, gone, had_row=(False,))
        with_row = self.rows.read([fact for fact in gone if fact in never_written]).keys()
        by_nsync = self._removal.written_by_nsync(with_row)
        by_users = with_row - by_nsync
        self._made_by_users |= by_users

        # These names are free now, so the DIDs that users wanted to publish under them can enter.
        freed = {did for did in by_users if isinstance(did, Did)}
        withheld_rows = withheld.of(self._tx.connection, freed | self.rows.links_of(freed))
        self.unstated.update(row.fact for row in withheld_rows)

        must_stay = (never_written - by_nsync) | self._made_by_users.intersection(gone)
        return [fact for fact in gone if fact not in must_stay]

    # ---- during an attempt

    def missing_end_of(self, link: Fact) -> tuple[Fact, Reason]:
        """Returns the end of `link` that has no row here, and the reason for refusing the link.

        atlas attaches f to d, and cms has no row of f. If f is parked, the link is its dependant.
        Otherwise somebody has erased f at cms, and the reason tells the operator to restore it.
        """
        here = self.rows.read(ends_of(link))
        missing = next(end for end in ends_of(link) if end not in here)
        if isinstance(missing, Did) and not parked.among(self.session, [missing]):
            return missing, erased_here(missing)
        self._dependants.add(link)
        return missing, parked.waits_for(missing, "is not in this Rucio")

    def note_leftovers(self, leftovers: Mapping[Any, Reason], gone: Collection[Fact]) -> None:
        """Records the `leftovers`, whose rows stay although their facts left the namespace (R5.7).
        The other facts of `gone` are no longer parked."""
        self.unpark([fact for fact in gone if fact not in leftovers])
        if leftovers:
            self._has_partial_result = True
            self._park(leftovers, leftovers, self.batch.as_kind(BatchKind.LEFTOVER), had_row=leftovers)

    def park_partly_written(self, reasons: Mapping[Fact, Reason]) -> None:
        """Parks foreign RSEs whose rows lack a change. Nothing else waits for them."""
        if reasons:
            self._has_partial_result = True
            self._park_each(reasons, had_row=reasons)

    # ---- facts that wait alone

    def leave_out(self, refusals: Refusals) -> bool:
        """Lets the facts that an attempt has refused wait alone, so that the next attempt leaves
        them out. Returns False if they may not wait alone: then the whole batch must be parked.

        A changeset of atlas has a record, and a new RSE whose name is taken at cms. The RSE and its
        replicas wait alone, and the record is written. If a file of the record is refused instead,
        the whole changeset waits, since nobody may see half a record.
        """
        refused = refusals.reasons.keys() - self._waiting_alone.keys()
        if not refused or len(self._waiting_alone) >= ALONE_MAX:
            return False

        foreign_rses = {fact for fact in refused if self._is_foreign_rse(fact)}
        if foreign_rses:  # only these for now; the next attempt shows what else does not fit
            self._let_wait_alone(foreign_rses, refusals)
            # An RSE that only a replica needs is not among the changes, and would not be parked.
            self.catalogue.changes.add(foreign_rses)
            return True

        have_all_waited_alone = self._has_parked and refused == parked.waiting_alone(self.session, refused)
        if have_all_waited_alone:
            self._let_wait_alone(refused, refusals)
            self._without_row |= refusals.missing_ends
            return True
        return False

    def _is_foreign_rse(self, fact: Fact) -> bool:
        return isinstance(fact, Rse) and fact.instance != self._instance

    def _let_wait_alone(self, refused: set[Fact], refusals: Refusals) -> None:
        self.rows.forget_rses()  # the failed attempt may have made some, which are undone now
        entries = self.catalogue.entries(refused)
        actual = self.rows.read(refused)
        for fact in refused:
            self._waiting_alone[fact] = refusals.reasons[fact]
            if not is_row_of(actual.get(fact), entries.get(fact)):
                self._without_row.add(fact)

    def take_out_alone(self, part: ChangedEntries, only_rses_and_twins: bool = False) -> None:
        """Parks the facts of `part` that wait alone, with their dependants, and deletes them from
        `part`. The caller then writes or parks the rest.

        `only_rses_and_twins`: it takes out only RSEs, DIDs with twins, and the links of these DIDs.
        """
        for did in self._joining.staying_parked & part.keys():
            del part[did]
            part.before.pop(did, None)
        self._let_twins_wait_alone(part)
        taken_out = self._reasons_to_wait_alone(part, only_rses_and_twins)
        if not taken_out:
            return

        # The row of a twin is other data, so it is not read: the shared DID has no row here.
        actual = self.rows.read([fact for fact in taken_out if self._twin_in(fact) is None])
        # A dependant whose row is here already has nothing to wait for.
        waiting = {fact: why for fact, why in taken_out.items() if fact in self._waiting_alone or fact not in actual}
        had_row = {fact for fact in waiting if is_row_of(actual.get(fact), part[fact])}
        self.unpark(taken_out.keys() - waiting.keys())
        self._changed.note_waiting(part, actual, waiting, self._unpublished)
        self._suspend_alone(part, actual, had_row)
        self._park_each(waiting, had_row)
        for fact in taken_out:  # last, since the steps above read their entries
            del part[fact]

    def _let_twins_wait_alone(self, part: ChangedEntries) -> None:
        """Lets each DID that `part` names wait alone if it has a twin (R7.27).

        atlas publishes atlas:f, and a user of cms has a private file of that name. At cms, f waits
        alone with its links. If both files are equal, the links are written all the same.
        """
        named: set[Fact] = set()
        if self._has_parked:
            named.update(part, chain.from_iterable(map(ends_of, part)))
        parked_without_row = twins.without_row(self._tx, [did for did in named if isinstance(did, Did)])
        shown = self.catalogue.entries(parked_without_row) if parked_without_row else {}
        if not self._is_captured:  # else the drain has judged these rows
            for fact, new_entry in part.items():
                entry = new_entry or part.before.get(fact)
                if entry:
                    shown[fact] = entry
        found = twins.find(self._tx, shown, part.new, parked_without_row)

        # A DID that the operator hides, or that lies in a private scope, is parked for that reason.
        hidden = parked.hidden(self.session, found)
        in_private_scopes = self._checks.in_private_scopes(found)
        for did, twin in found.items():
            if did in hidden or did in in_private_scopes:
                continue
            has_left = did in part and part[did] is None
            if has_left:
                self._made_by_users.add(did)
                continue
            self._twins[did], self._waiting_alone[did] = twin, twin.reason
            if not twin.is_same_file:
                self._without_row.add(did)

    def links_a_twin(self, link: Fact) -> bool:
        """Tells whether one end of a link is a private row, even if the shared DID has left."""
        return any(end in self._twins or end in self._made_by_users for end in ends_of(link))

    def _twin_in(self, fact: Fact) -> Optional[twins.Twin]:
        """Returns the twin for which a DID or link waits. The links of an equal file do not."""
        if fact in self._twins:
            return self._twins[fact]
        for end in ends_of(fact):
            if end in self._twins and end in self._without_row:
                return self._twins[end]
        return None

    def _reasons_to_wait_alone(self, part: ChangedEntries, only_rses_and_twins: bool) -> dict[Fact, Reason]:
        """Returns the facts of `part` that wait alone, and their dependants, each with its reason.
        A removal is never among them."""
        reasons: dict[Fact, Reason] = {}
        if not self._waiting_alone:
            return reasons
        for fact, entry in part.items():
            if entry is None:
                continue
            if only_rses_and_twins and not isinstance(fact, Rse) and self._twin_in(fact) is None:
                continue
            reason = self._why_alone(fact)
            if reason is not None:
                reasons[fact] = reason
        return reasons

    def _suspend_alone(self, part: ChangedEntries, actual: Mapping[Fact, Entry], had_row: Collection[Fact]) -> None:
        """Makes the suspensions among the facts that wait alone, since a suspension never waits."""
        dids = [fact for fact in had_row if _state(part[fact]) == fields.SUSPENDED]
        targets = self._changed.targets(part, actual) if dids else {}
        private = self._checks.in_private_scopes(dids)
        changed = [did_of(did) for did in dids if did in targets and did not in private]
        self._suspend(targets, [did for did in changed if _is_public_row(actual.get(did), targets[did])])

    def _why_alone(self, fact: Fact) -> Optional[Reason]:
        if fact in self._waiting_alone:
            return self._waiting_alone[fact]
        end = self._end_without_row(fact)
        return None if end is None else parked.waits_for(end, "does not fit here")

    def _end_without_row(self, fact: Fact) -> Optional[Fact]:
        """Returns a DID or RSE that `fact` needs, and that waits without a row; else None."""
        return next((end for end in ends_of(fact) if end in self._without_row), None)

    def _park_each(self, reasons: Mapping[Fact, Reason], had_row: Collection[Fact]) -> None:
        """Parks facts so that each waits alone, for its own reason."""
        batches: dict[Batch, dict[Fact, Reason]] = {}
        for fact, reason in reasons.items():
            batches.setdefault(self._batch_to_wait_alone_in(fact), {})[fact] = reason

        for batch, its_reasons in batches.items():
            dependants = {fact for fact in its_reasons if self._is_dependant(fact)}
            is_new = parked.park_each(self.session, batch, its_reasons, self.now_ms, had_row, dependants)
            if is_new:
                with_twins = its_reasons.keys() & self._twins.keys()
                outdated.add_parked(self._tx, batch, dict.fromkeys(with_twins, False))  # none had a row
                self._new_count += len(its_reasons)
                texts = {reason.text for reason in its_reasons.values()}
                self._new_reasons.update(sorted(texts)[:3])

    def _batch_to_wait_alone_in(self, fact: Fact) -> Batch:
        """Returns the batch for a fact that waits alone. A foreign RSE and its replicas have a
        batch of their own, and so have the DIDs of one instance that have twins."""
        cause = self._end_without_row(fact) or fact
        if isinstance(cause, Rse) and self._is_foreign_rse(cause):
            return parked.batch_of_rse(cause)
        twin = self._twin_in(fact)
        return self.batch if twin is None else twin.batch

    def _is_dependant(self, fact: Fact) -> bool:
        return fact in self._dependants or self._end_without_row(fact) is not None

    # ---- unparking

    def unpark(self, facts: Collection[Fact]) -> None:
        """Unparks the parked ones among `facts`. The batches that lose them may then leave fewer
        DIDs outdated."""
        unparked = parked.unpark(self.session, facts) if self._has_parked else ()
        touched = self._joining.touched
        if not unparked or not touched:
            return
        dids = {did_of(fact) for fact in unparked if isinstance(fact, (Did, Attachment))}
        if self.rows.read(dids):
            self._altered_batches |= touched
        else:  # a DID without a row has no parents here, so it has outdated only itself
            outdated.forget(self._tx.connection, dids.intersection(unparked), touched)

    def unpark_part(self, part: ChangedEntries, actual: Mapping[Fact, Entry], but: Collection[Fact]) -> None:
        """Unparks all facts of `part` except those in `but`, and adds to `resumed` and `unstated`.

        A change of atlas:f was parked at cms, and cms has copied f to an own RSE meanwhile. That
        replica could not be published. Now it becomes `unstated`, so the next drain publishes it.
        """
        unparked = part.keys() - set(but)
        # Only the row of a collection is open or closed.
        collections = {did_of(did) for did in unparked if getattr(actual.get(did), "closed", None) is not None}
        if self._has_parked:
            with_rows = {did for did in unparked if isinstance(did, Did) and did in actual and part[did] is not None}
            were_parked = with_rows & parked.among(self.session, with_rows)
            self.resumed |= were_parked & collections
            self.unstated.update(did for did in were_parked if _fields(actual[did]) - _fields(part[did]))
            for link in self.rows.links_of(were_parked - collections):
                if isinstance(link, Replica) and link.rse.instance == self._instance:
                    self.unstated.add(link)
        if not self._is_captured:
            self.resumed |= collections - part.before.keys()
        self.unpark(unparked)

    # ---- parking the whole batch

    def park_failed(self, why: Reason) -> None:
        """Parks the batch because of the exception that the caller is handling. The log gets its
        traceback only the first time."""
        first = self._first_fact()
        assert first is not None, "only a change can fail to be written"
        self.park_all({first: why})
        if self._new_count:
            LOG.exception("changeset %s cannot be written here", self.batch.name)

    def park_in_use(self, why: Reason, unpublished: Collection[Fact]) -> None:
        """Parks the batch because others are working on its rows. `unpublished` are the facts whose
        rows users have changed, and which no drain has read yet."""
        self._forget_notes_of_attempt()
        self._unpublished = unpublished
        self.park_all(self._causes_of_blocked_batches(), why)

    def park_unread(self, why: Reason) -> None:
        """Parks the changed facts without reading their rows, since Rucio's tables are locked or
        unknown. In the second case it writes the suspensions, which need few columns (R7.7)."""
        suspended, finished = set[Fact](), set[Fact]()
        if self._tx.only_suspends:
            for part in self._all_parts([fields.DID]):
                of_part = self._suspend_unread(part)
                suspended |= of_part
                finished |= _only_in_state(part, of_part) - parked.among(self.session, of_part)
        if (first := self._first_fact(but=finished)) is None:
            return
        self._batch_reasons = {first: why}
        for part in self._all_parts(FACTS):
            self._altered_batches.update(parked.by_batch(self.session, part.keys()))
            self._changed.note_unread(part, suspended)
            self._park(part.keys() - finished, self._batch_reasons, self.batch, self._assumed_to_have_rows(part))

    def _suspend_unread(self, part: ChangedEntries) -> set[Fact]:
        """Writes the suspensions of `part`. Returns its DIDs that are SUSPENDED in both the
        catalogue and their rows."""
        rows = self.rows.read_states(list(map(did_of, self._assumed_to_have_rows(part))), alone=True)
        written = self._suspend(part, [did for did, row in rows.items() if row.opendata == fields.PUBLIC])
        as_rows = {*written, *(did for did, row in rows.items() if row.opendata == fields.SUSPENDED)}
        return {did for did in as_rows if _state(part[did]) == fields.SUSPENDED}

    def _all_parts(self, kinds: Iterable[int]) -> Iterator[ChangedEntries]:
        for kind in kinds:
            yield from self.catalogue.changes.parts(kind)

    def _assumed_to_have_rows(self, part: ChangedEntries) -> set[Fact]:
        """Guesses which facts of `part` have rows. The guess is on the safe side: no removal must
        be published for a missing row, and no row must be removed for an own withdrawal."""
        gone = {fact for fact, entry in part.items() if entry is None}
        never_written = parked.among(self.session, part.keys(), had_row=(False,))
        if not self._is_captured:
            # A DID that was shown before has a row, and so has a fact that others have removed.
            shown_before = part.before.keys() | gone
            return shown_before - never_written
        # A fact that was just captured has a row. One that this instance has retracted counts as
        # having none, unless it was parked with one.
        captured = part.keys() - gone
        retracted_with_row = gone & parked.among(self.session, gone, had_row=(True,))
        return captured | retracted_with_row

    def _first_fact(self, but: Collection[Fact] = ()) -> Optional[Fact]:
        """Returns the changed fact that carries a reason which concerns the whole batch. An RSE is
        the last choice: another changeset may write it, and so leave the batch without a reason."""
        kinds = [kind for kind in FACTS if kind != fields.RSE] + [fields.RSE]
        for part in self._all_parts(kinds):
            if facts := part.keys() - but:
                return min(facts, key=key_bytes)
        return None

    def park_all(self, reasons: dict[Fact, Reason], why: Optional[Reason] = None) -> None:
        """Parks each changed fact that differs from its row, and unparks the others. A fact that
        waits alone goes on waiting alone.

        `reasons` has the facts that do not fit, for which the others wait. If it has none except
        RSEs, the first fact that waits gets the reason `why`.
        """
        self._batch_reasons = reasons
        self._new_count, self._new_reasons = 0, set()  # what the failed attempt has parked is undone
        self.rows.forget_rses()  # the failed attempt may have made some, which are undone now
        has_own_cause = reasons != self._causes_of_blocked_batches()
        whole_batch = self._joining.batch_to_park_in(has_own_cause) or self.batch
        # In a PARTIAL batch these facts would wait alone, but they must wait together.
        if whole_batch.kind is BatchKind.PARTIAL:
            whole_batch = whole_batch.as_kind(BatchKind.WHOLE)
        for part in self._all_parts(FACTS):
            self._park_part(part, whole_batch, why)
        if self._new_count or self.batch in self._joining.joined:
            self._unite(whole_batch)

    def _unite(self, whole_batch: Batch) -> None:
        """Moves the batches that now wait together into `whole_batch`, so that none of them is
        written without the others.

        cms has parked the datasets atlas:d and atlas:e in two batches. Then one changeset of atlas
        attaches a file to each. It must appear as a whole, so the two batches become one.
        """
        if whole_batch.kind is not BatchKind.WHOLE:
            return
        joining = self._joining
        together = (joining.with_new_content | {self.batch}) if joining.blocked else joining.joined
        for other in together - {whole_batch}:
            if other.kind is BatchKind.WHOLE and parked.move(self.session, other, whole_batch):
                self._altered_batches |= {other, whole_batch}

    def _park_part(self, part: ChangedEntries, whole_batch: Batch, why: Optional[Reason]) -> None:
        """Does the work of `park_all` for one part."""
        self.take_out_alone(part, only_rses_and_twins=True)
        actual = self.rows.read(part.keys())
        private = self._checks.in_private_scopes(part.keys())
        targets = self._to_write(part, actual, private)

        # A suspension never waits. Afterwards such a row may agree, so the part is compared again.
        public = [did_of(fact) for fact, target in targets.items() if _is_public_row(actual.get(fact), target)]
        suspended = self._suspend(targets, public)
        if suspended:
            actual.update(self.rows.read(suspended))
            targets = self._to_write(part, actual, private)

        shown_in_private_scopes = {fact for fact in private if part[fact] is not None}
        refused = part.keys() & self._batch_reasons.keys()
        waiting = targets.keys() | shown_in_private_scopes | refused
        had_row = {fact for fact in waiting - private.keys() if is_row_of(actual.get(fact), part[fact])}
        had_row |= {fact for fact, entry in targets.items() if entry is None}  # these wait for their removal

        # The facts that agree with their rows no longer wait, and neither do their fields.
        self._changed.note_waiting(part, actual, waiting, self._unpublished)
        agreeing = actual.keys() - waiting
        self._changed.note_written(agreeing & parked.among(self.session, agreeing))
        self.unpark_part(part, actual, but=waiting)

        # The facts that have waited alone stay in their batches, with their present reasons.
        alone = parked.waiting_alone(self.session, waiting) if self._has_parked else set()
        self._park_each({fact: self._batch_reasons[fact] for fact in alone & refused}, had_row)

        together = waiting - alone
        lacks_reason = all(isinstance(fact, Rse) for fact in self._batch_reasons)  # see `_first_fact`
        if why is not None and lacks_reason and together:
            self._batch_reasons = {min(together, key=key_bytes): why}
        if self._joining.blocked:
            self._park_beside_blocked_batches(together, whole_batch, had_row)
        else:
            self._park(together, self._batch_reasons, whole_batch, had_row)

    def _park_beside_blocked_batches(self, facts: set[Fact], whole_batch: Batch, had_row: Collection[Fact]) -> None:
        """Parks facts that need other batches, which are still blocked.

        A fact that is in another WHOLE batch stays there, and a new replica goes into the batch of
        its file. The rest goes into `whole_batch`.
        """
        replicas = {fact for fact in facts if isinstance(fact, Replica)}
        their_files = {replica.did for replica in replicas}
        other_batches: dict[Batch, set[Fact]] = {}
        for batch, its_facts in parked.by_batch(self.session, facts | their_files).items():
            if batch != self.batch and batch.kind is BatchKind.WHOLE:
                other_batches[batch] = its_facts

        rest = facts.difference(*other_batches.values())
        for batch, its_facts in other_batches.items():
            new_replicas = {replica for replica in replicas if replica in rest and replica.did in its_facts}
            its_causes = self._joining.blocked.get(batch, self._batch_reasons)
            self._park(new_replicas, its_causes, batch, had_row)
            rest -= new_replicas
        self._park(rest, self._batch_reasons, whole_batch, had_row)
        if whole_batch != self.batch:  # only the new facts, since `finish` would read the whole batch
            outdated.add_parked(self._tx, whole_batch, {fact: fact in had_row for fact in rest})

    def _to_write(self, part: ChangedEntries, actual: Mapping[Fact, Entry], private: Collection[Fact]) -> RowTargets:
        """Returns the rows that the batch would write or remove if it fitted."""
        targets = {fact: entry for fact, entry in self._changed.targets(part, actual).items() if fact not in private}
        to_remove = self._to_remove([fact for fact, entry in targets.items() if entry is None])
        return {fact: entry for fact, entry in targets.items() if entry is not None or fact in to_remove}

    def _to_remove(self, gone: list[Fact]) -> set[Fact]:
        """Returns the facts among `gone` whose removal must be parked."""
        to_remove = set(self.were_here(gone))
        if self._is_captured:  # a retry would take an own withdrawal for a removal by another instance
            to_remove -= self._removal.retracted([fact for fact in to_remove if isinstance(fact, Did)])
            links = [fact for fact in to_remove if isinstance(fact, (Attachment, Constituent))]
            to_remove -= self._removal.own_links(links, is_captured=True)
        return to_remove

    def _suspend(self, targets: RowTargets, public: Collection[Did]) -> list[Did]:
        """Suspends the `public` rows whose suspension or removal is about to be parked, and returns
        their DIDs.

        atlas erases a record, in a changeset that cms must park. The rows stay at cms until the
        batch fits, but readers lose access at once.
        """
        to_suspend = [did for did in public if _state(targets[did]) == fields.SUSPENDED]
        gone = [did for did in public if targets[did] is None]
        to_suspend += self._removal.removable(gone) | self._tx.forged(gone)
        return self._suspend_unless_refused(to_suspend)

    def _suspend_unless_refused(self, dids: list[Did]) -> list[Did]:
        """Suspends open data, and returns the DIDs for which that has worked. If a constraint or
        trigger of the site refuses one, the list is halved until that DID is found, so that it
        holds back no other."""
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
        """Parks `facts` together. If that is new, it counts them for the warning of `finish`."""
        which = "is parked" if self._joining.blocked else "came with it"
        if facts and parked.park(self.session, batch, facts, reasons, self.now_ms, had_row, self._dependants, which):
            self._new_count += len(facts)
            self._new_reasons.update(reason.text for reason in reasons.values())


def _state(entry: Optional[Entry]) -> Optional[fields.OpenDataState]:
    return entry.opendata if isinstance(entry, DidEntry) else None


def _is_public_row(row: Optional[Entry], target: Optional[Entry]) -> bool:
    return _state(row) == fields.PUBLIC and (target is None or is_row_of(row, target))


def _only_in_state(part: ChangedEntries, dids: Collection[Fact]) -> set[Fact]:
    """Returns those of `dids` of which no column but the state changes."""
    pairs = ((did, part.before.get(did), part[did]) for did in dids)
    return {
        did
        for did, was, entry in pairs
        if isinstance(was, DidEntry) and has_same_row(was._replace(opendata=_state(entry)), entry)
    }


def _fields(entry: Optional[Entry]) -> set[str]:
    return set(entry.stated()) if isinstance(entry, DidEntry) else set()


def is_row_of(row: Any, entry: Any) -> bool:
    """Tells whether `row` is the fact that `entry` shows, perhaps in another state, and not a
    different DID of the same name."""
    if isinstance(row, DidEntry) and isinstance(entry, DidEntry):
        return row.identity.agrees(entry.identity)
    return row is not None and entry is not None
