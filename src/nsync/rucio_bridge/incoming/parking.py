"""Parks the facts that do not fit this Rucio, and unparks those that are written (R7.6).

atlas publishes a dataset d with its files and a new RSE, in one changeset. At cms, `Materialise`
makes one `Parking` for that changeset, and then makes attempts to write it:

1. The first attempt refuses the RSE, whose name is taken at cms, and is rolled back. An RSE may
   wait alone (`findings`).
2. The second attempt parks the RSE with its replicas, and writes the rest. If all of that fits, the
   changeset is PARTLY_WRITTEN.
3. But suppose that a dataset of cms has the DOI of d. Then this attempt is rolled back too, and
   `park_all` parks the whole changeset, since nobody may see half a record. It is PARKED.

When cms has freed the DOI, the node tries the parked batch again with a new `Parking`. That one
unparks the facts as they are written. A removal waits like any other change, and only a suspension
never waits (`suspensions`).

The kind of a batch (`BatchKind`) says how its facts wait. Those of a WHOLE batch are written
together or not at all, as in step 3. In a PARTIAL batch each waits alone, like the RSE in step 2.

The own changesets of cms come here too, just after it has signed them, since they can touch parked
facts or change other entries. They are *captured* (`is_captured`): they were read from the rows, so
these rows neither come back nor go.

The state of a `Parking` is its `_Outcome`, which says what the present attempt has written into the
table of parked facts. A rollback undoes these rows, so the outcome is then discarded whole:

    method                 from                  to
    begin_attempt          any; discards it      WRITTEN
    take_out_alone,        WRITTEN               PARTLY_WRITTEN, if anything waits
      park_partly_written,
      note_leftovers
    park_all               any; discards it      PARKED, unless all rows agree already
    park_unread            WRITTEN (no attempt)  PARKED, unless there were only suspensions
    finish                 any                   the same; this is the last step

The rest outlasts rollbacks, since no rollback makes it untrue:

    joining     which other batches the changes touch; it is settled before the first attempt
    findings    what is in the way; it only grows
    follow_up   what must be looked at again; it only grows
    _changed    which fields of the entries have changed; `Materialise` shares it with the attempts
    _removal    is only asked whose a row is, so nothing is ever put into its `Stage`

All of it ends with the `Parking`, within one transaction. What a retry must know is in the table of
parked facts (`status.parked`).

That table has `had_row` for each fact, which says whether its own row was in this Rucio when it was
parked. If it was not, a row with that name belongs to local users, and must stay when the fact
leaves the namespace.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import Enum, auto
from typing import Any, NamedTuple, Optional

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, Replica, Rse, did_of, key_bytes
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.staging import Stage
from nsync.rucio_bridge.incoming import suspensions
from nsync.rucio_bridge.incoming.checks import EntryChecks, is_row_of
from nsync.rucio_bridge.incoming.findings import ALONE_MAX, Findings, Refusals
from nsync.rucio_bridge.incoming.joining import FACTS, IsLocked, Joining
from nsync.rucio_bridge.incoming.removals import Removal
from nsync.rucio_bridge.status import outdated, parked
from nsync.rucio_bridge.status.changed_fields import ChangedFields, RowTargets, has_same_row
from nsync.rucio_bridge.status.parked import Batch
from nsync.store import withheld
from nsync.store.catalogue.changes import ChangedEntries
from nsync.store.parked_codes import BatchKind, Reason

LOG = logging.getLogger(__name__)

REASONS_MAX = 1000
"""How many facts of one attempt get a reason of their own. The others wait with them."""


class _State(Enum):
    WRITTEN = auto()
    """Nothing of the batch waits so far."""
    PARTLY_WRITTEN = auto()
    """Some facts wait alone, or their rows are left over. The rest is written."""
    PARKED = auto()
    """The batch waits as a whole."""


class _Outcome(NamedTuple):
    """What has been parked since the last rollback."""

    state: _State = _State.WRITTEN
    new_count: int = 0
    """How many facts were not parked in this way before. A retry that fails as before has none."""
    new_reasons: tuple[str, ...] = ()
    """Up to three of their reasons, for the log."""


class FollowUp(NamedTuple):
    """What must be looked at again when the batch is written or parked. An attempt that was rolled
    back may have added too much, which is then only read once more."""

    resumed: set[Did]
    """The collections whose existing rows now catch up with their entries. They were parked or
    postponed, or had a row before they had an entry. Users may have attached private data to them
    meanwhile, so `Materialise` looks at their content."""
    unstated: set[Fact]
    """The facts that users have added or changed while a DID was parked, such as a replica of a
    parked file. No drain could publish them then, so the next one must read them."""
    altered_batches: set[Batch]
    """The other batches that have lost or gained facts. `finish` renews their outdated DIDs."""


class Parking:
    """Keeps the table of parked facts right for one batch, over all attempts to write it."""

    def __init__(
        self,
        tx: RucioTransaction,
        checks: EntryChecks,
        changed: ChangedFields,
        batch: Batch,
        now_ms: int,
        is_locked: IsLocked,
    ) -> None:
        self._tx, self._checks, self._changed = tx, checks, changed
        self.batch, self.now_ms = batch, now_ms
        self._removal = Removal(tx, Stage(tx.session))
        self._parked_before = parked.count(tx.session, batch.name) if changed.has_parked else 0
        """How many facts the batch had in the table at the beginning; 0 unless this is a retry."""
        self.joining = Joining(tx, checks, batch, is_locked)
        """The other parked batches that the changes touch. `join_batches` finds them."""
        self.findings = Findings(tx, checks, changed)
        self.follow_up = FollowUp(resumed=set(), unstated=set(), altered_batches=set())
        self._outcome = _Outcome()

    # ---- before and after the attempts

    def join_batches(self, is_retry: bool = False) -> None:
        """Adds the parked facts that must be tried with the changes (`joining`)."""
        if self._changed.has_parked:
            self.joining.join(is_retry)

    def begin_attempt(self) -> Refusals:
        """Leads from any state to WRITTEN. Returns the refusals with which the attempt begins.

        If the changes need a blocked batch (`joining`), these are the causes of that batch. Such an
        attempt cannot succeed, and only looks for further reasons.
        """
        self._outcome = _Outcome()
        facts_max = ALONE_MAX if self.batch.kind is BatchKind.PARTIAL else REASONS_MAX
        return Refusals(self.joining.blocking_causes(), facts_max)

    @property
    def is_whole(self) -> bool:
        """Tells whether all of the batch is written: no fact is parked, and no row is left over."""
        return self._outcome.state is _State.WRITTEN

    @property
    def is_as_before(self) -> bool:
        """Tells whether this was a retry of a parked batch, and all its facts wait as before."""
        if not self._parked_before or self._outcome.new_count:
            return False
        return parked.count(self._tx.session, self.batch.name) == self._parked_before

    def finish(self, can_read_rows: bool = True) -> None:
        """Brings the list of outdated DIDs up to date, and logs what is newly parked. It comes
        last, since it reads the table of parked facts as the batch leaves it."""
        changesets = {batch.changeset for batch in self.joining.joined | self.follow_up.altered_batches}
        if not self.is_whole:
            changesets.add(self.batch.changeset)
        if self.is_as_before and outdated.is_listed(self._tx.connection, self.batch.changeset):
            changesets.discard(self.batch.changeset)  # a retry in vain must not read the batch again
        outdated.follow_parked(self._tx, changesets, can_read_rows)
        if self._outcome.new_count:
            reasons = "; ".join(self._outcome.new_reasons)
            LOG.warning("parked %d rows of changeset %s: %s", self._outcome.new_count, self.batch.name, reasons)

    # ---- parking single facts: from WRITTEN to PARTLY_WRITTEN

    def take_out_alone(
        self, part: ChangedEntries, only_rses_and_twins: bool = False, unpublished: Collection[Fact] = ()
    ) -> None:
        """Parks the facts of `part` that wait alone, with their dependants, and deletes them from
        `part`. The caller then writes or parks the rest. Leads to PARTLY_WRITTEN if any fact of the
        batch waits alone.

        Only `park_all` gives the other arguments. `only_rses_and_twins`: it takes out only RSEs,
        DIDs with twins, and the links of these DIDs. `unpublished` is that of `park_all`.
        """
        findings = self.findings
        # Only the inventory of these parked DIDs has changed, which is in no row. They stay in
        # their batches as they are, and are neither written nor parked again.
        for did in self.joining.staying_parked & part.keys():
            del part[did]
            part.before.pop(did, None)
        findings.add_twins(part)
        if findings.waiting_alone:
            self._enter(_State.PARTLY_WRITTEN)
        taken_out = findings.reasons_to_wait_alone(part, only_rses_and_twins)
        if not taken_out:
            return

        # The row of a twin is other data, so it is not read: the shared DID has no row here.
        actual = self._tx.rows.read([fact for fact in taken_out if findings.twin_in(fact) is None])
        # A dependant whose row is here already has nothing to wait for.
        waiting = {fact: why for fact, why in taken_out.items() if fact in findings.waiting_alone or fact not in actual}
        had_row = {fact for fact in waiting if is_row_of(actual.get(fact), part[fact])}
        self.unpark(taken_out.keys() - waiting.keys())
        self._changed.note_waiting(part, actual, waiting, unpublished)
        self._suspend_alone(part, actual, had_row)
        self._park_each(waiting, had_row)
        for fact in taken_out:  # last, since the steps above read their entries
            del part[fact]

    def _suspend_alone(self, part: ChangedEntries, actual: Mapping[Fact, Entry], had_row: Collection[Fact]) -> None:
        """Writes the suspensions among the facts that wait alone."""
        dids = [fact for fact in had_row if suspensions.state_of(part[fact]) == fields.SUSPENDED]
        targets = self._changed.targets(part, actual) if dids else {}
        private = self._checks.in_private_scopes(dids)
        to_write = {did: targets[did] for did in dids if did in targets and did not in private}
        suspensions.write(self._tx, self._removal, to_write, actual)

    def park_partly_written(self, reasons: Mapping[Fact, Reason]) -> None:
        """Parks foreign RSEs whose rows lack a change. Nothing else waits for them. Leads to
        PARTLY_WRITTEN if there are any."""
        if reasons:
            self._enter(_State.PARTLY_WRITTEN)
            self._park_each(reasons, had_row=reasons)

    def note_leftovers(self, leftovers: Mapping[Any, Reason], gone: Collection[Fact]) -> None:
        """Records the `leftovers`, whose rows stay although their facts left the namespace (R5.7),
        and leads to PARTLY_WRITTEN if there are any. The other facts of `gone` are unparked."""
        self.unpark([fact for fact in gone if fact not in leftovers])
        if leftovers:
            self._enter(_State.PARTLY_WRITTEN)
            self._park_together(leftovers, leftovers, self.batch.as_kind(BatchKind.LEFTOVER), had_row=leftovers)

    # ---- parking the whole batch: from any state to PARKED

    def park_failed(self, why: Reason) -> None:
        """Calls `park_all` because of the exception that the caller is handling. The log gets its
        traceback only the first time."""
        first = self._first_fact()
        assert first is not None, "only a change can fail to be written"
        self.park_all({first: why})
        if self._outcome.new_count:
            LOG.exception("changeset %s cannot be written here", self.batch.name)

    def park_all(
        self, reasons: Mapping[Fact, Reason], why: Optional[Reason] = None, unpublished: Collection[Fact] = ()
    ) -> None:
        """Parks each changed fact that differs from its row, and unparks the others. A fact that
        waits alone goes on waiting alone. Call it when the last attempt is rolled back. It leads to
        PARKED, unless `reasons` is empty and no fact has to wait for the reason `why`.

        - `reasons`: the facts that do not fit, for which the others wait
        - `why`: a reason that concerns no single fact, such as a lock. The first fact that waits
          gets it, if `reasons` has nothing but RSEs (see `_first_fact`).
        - `unpublished`: the facts whose rows users have changed, and which no drain has read yet
        """
        # The rollback has undone what the attempt had parked, and the RSEs that it had made.
        self._outcome = _Outcome()
        self._tx.rows.forget_rses()

        whole_batch = self._batch_to_wait_together_in(reasons)
        for part in self._all_parts(FACTS):
            self.take_out_alone(part, only_rses_and_twins=True, unpublished=unpublished)
            waiting, had_row = self._settle_all_but_waiting(part, reasons, unpublished)

            # The facts that have waited alone stay in their batches, with their present reasons.
            alone = parked.waiting_alone(self._tx.session, waiting) if self._changed.has_parked else set()
            self._park_each({fact: reasons[fact] for fact in alone if fact in reasons}, had_row)

            together = waiting - alone
            if why is not None and together and all(isinstance(fact, Rse) for fact in reasons):
                reasons = {min(together, key=key_bytes): why}  # the later parts wait for this fact
            if self.joining.blocked:
                self._park_beside_blocked_batches(together, reasons, whole_batch, had_row)
            else:
                self._park_together(together, reasons, whole_batch, had_row)
        if reasons:
            self._enter(_State.PARKED)
        # Changes that have parked nothing tie no batches together. But a retry, which joins its own
        # batch, may: facts that wait for the same reasons as before were left in their batches.
        if self._outcome.new_count or self.batch in self.joining.joined:
            self._unite(whole_batch)

    def _batch_to_wait_together_in(self, reasons: Mapping[Fact, Reason]) -> Batch:
        has_own_cause = reasons != self.joining.blocking_causes()
        batch = self.joining.batch_to_park_in(has_own_cause) or self.batch
        if batch.kind is BatchKind.PARTIAL:  # there each fact would wait alone
            return batch.as_kind(BatchKind.WHOLE)
        return batch

    def _settle_all_but_waiting(
        self, part: ChangedEntries, reasons: Mapping[Fact, Reason], unpublished: Collection[Fact]
    ) -> tuple[set[Fact], set[Fact]]:
        """Writes the suspensions of `part`, and unparks the facts that agree with their rows.
        Returns the facts that must wait, and those of them that have a row."""
        tx = self._tx
        actual = tx.rows.read(part.keys())
        private = self._checks.in_private_scopes(part.keys())
        targets = self._to_write(part, actual, private)

        # The suspensions come first. Afterwards such a row may agree, and need not be parked.
        suspended = suspensions.write(tx, self._removal, targets, actual)
        if suspended:
            actual.update(tx.rows.read(suspended))
            targets = self._to_write(part, actual, private)

        shown_in_private_scopes = {fact for fact in private if part[fact] is not None}
        refused = part.keys() & reasons.keys()
        waiting = targets.keys() | shown_in_private_scopes | refused
        had_row = {fact for fact in waiting - private.keys() if is_row_of(actual.get(fact), part[fact])}
        had_row |= {fact for fact, entry in targets.items() if entry is None}  # these wait for their removal

        # The fields of agreeing rows no longer wait. They are found by the table of parked facts,
        # so `unpark_part` comes last.
        self._changed.note_waiting(part, actual, waiting, unpublished)
        agreeing = actual.keys() - waiting
        self._changed.note_written(agreeing & parked.among(tx.session, agreeing))
        self.unpark_part(part, actual, but=waiting)
        return waiting, had_row

    def _to_write(self, part: ChangedEntries, actual: Mapping[Fact, Entry], private: Collection[Fact]) -> RowTargets:
        """Returns the rows that the batch would write or remove if it fitted."""
        targets = {fact: entry for fact, entry in self._changed.targets(part, actual).items() if fact not in private}
        to_remove = self._to_remove([fact for fact, entry in targets.items() if entry is None])
        return {fact: entry for fact, entry in targets.items() if entry is not None or fact in to_remove}

    def _to_remove(self, gone: list[Fact]) -> set[Fact]:
        """Returns the facts among `gone` whose removal must be parked."""
        to_remove = set(self.were_here(gone))
        # cms has just withdrawn its dataset, whose rows stay here as private data. If that removal
        # were parked, a retry would take it for one by another instance.
        if self._changed.is_captured:
            to_remove -= self._removal.retracted([fact for fact in to_remove if isinstance(fact, Did)])
            links = [fact for fact in to_remove if isinstance(fact, (Attachment, Constituent))]
            to_remove -= self._removal.own_links(links, is_captured=True)
        return to_remove

    def _park_beside_blocked_batches(
        self, facts: set[Fact], reasons: Mapping[Fact, Reason], whole_batch: Batch, had_row: Collection[Fact]
    ) -> None:
        """Parks facts that need other batches, which are still blocked.

        A fact that is in another WHOLE batch stays there, and a new replica goes into the batch of
        its file. The rest goes into `whole_batch`.
        """
        replicas = {fact for fact in facts if isinstance(fact, Replica)}
        their_files = {replica.did for replica in replicas}
        other_batches: dict[Batch, set[Fact]] = {}
        for batch, its_facts in parked.by_batch(self._tx.session, facts | their_files).items():
            if batch != self.batch and batch.kind is BatchKind.WHOLE:
                other_batches[batch] = its_facts

        rest = facts.difference(*other_batches.values())
        for batch, its_facts in other_batches.items():
            new_replicas = {replica for replica in replicas if replica in rest and replica.did in its_facts}
            its_causes = self.joining.blocked.get(batch, reasons)
            self._park_together(new_replicas, its_causes, batch, had_row)
            rest -= new_replicas
        self._park_together(rest, reasons, whole_batch, had_row)
        if whole_batch != self.batch:  # only the new facts, since `finish` would read the whole batch
            outdated.add_parked(self._tx, whole_batch, {fact: fact in had_row for fact in rest})

    def _unite(self, whole_batch: Batch) -> None:
        """Moves the batches that now wait together into `whole_batch`, so that none of them is
        written without the others.

        cms has parked the datasets atlas:d and atlas:e in two batches. Then one changeset of atlas
        attaches a file to each. It must appear as a whole, so the two batches become one.
        """
        if whole_batch.kind is not BatchKind.WHOLE:
            return
        joining = self.joining
        # If no batch is blocked, the joined ones were tried with the changes, and have failed with
        # them. Otherwise only those count whose collections the changes alter. A batch that they
        # merely need, as for attaching its dataset to a container, must not wait for them.
        together = (joining.with_new_content | {self.batch}) if joining.blocked else joining.joined
        for other in together - {whole_batch}:
            if other.kind is BatchKind.WHOLE and parked.move(self._tx.session, other, whole_batch):
                self.follow_up.altered_batches.update((other, whole_batch))

    # ---- parking without any attempt: from WRITTEN to PARKED

    def park_unread(self, why: Reason) -> None:
        """Parks the changed facts without reading their rows, since Rucio's tables are locked or
        unknown. In the second case it writes the suspensions, which need few columns (R7.7). It
        leads to PARKED, unless nothing else has changed."""
        tx = self._tx
        suspended: set[Fact] = set()
        finished: set[Fact] = set()  # these have no other change, now or parked
        if tx.only_suspends:
            for part in self._all_parts([fields.DID]):
                of_part = suspensions.write_unread(tx, self._removal, part, self._assumed_to_have_rows(part))
                suspended |= of_part
                only_suspended = {did for did in of_part if _differ_only_in_state(part.before.get(did), part[did])}
                finished |= only_suspended - parked.among(tx.session, of_part)
        first = self._first_fact(but=finished)
        if first is None:
            return
        self._enter(_State.PARKED)
        for part in self._all_parts(FACTS):
            # First, since parking takes the facts out of their earlier batches.
            self.follow_up.altered_batches.update(parked.by_batch(tx.session, part.keys()))
            self._changed.note_unread(part, suspended)
            self._park_together(part.keys() - finished, {first: why}, self.batch, self._assumed_to_have_rows(part))

    def _assumed_to_have_rows(self, part: ChangedEntries) -> set[Fact]:
        """Guesses which facts of `part` have rows. The guess is on the safe side: no removal must
        be published for a missing row, and no row must be removed for an own withdrawal."""
        gone = {fact for fact, entry in part.items() if entry is None}
        never_written = parked.among(self._tx.session, part.keys(), had_row=(False,))
        if not self._changed.is_captured:
            # A DID that was shown before has a row, and so has a fact that others have removed.
            shown_before = part.before.keys() | gone
            return shown_before - never_written
        # A fact that was just captured has a row. One that this instance has retracted counts as
        # having none, unless it was parked with one.
        captured = part.keys() - gone
        retracted_with_row = gone & parked.among(self._tx.session, gone, had_row=(True,))
        return captured | retracted_with_row

    def _first_fact(self, but: Collection[Fact] = ()) -> Optional[Fact]:
        """Returns the changed fact that carries a reason which concerns the whole batch. An RSE is
        the last choice: another changeset may write it, and so leave the batch without a reason."""
        kinds = [kind for kind in FACTS if kind != fields.RSE] + [fields.RSE]
        for part in self._all_parts(kinds):
            if facts := part.keys() - but:
                return min(facts, key=key_bytes)
        return None

    def _all_parts(self, kinds: Iterable[int]) -> Iterator[ChangedEntries]:
        for kind in kinds:
            yield from self._tx.catalogue.changes.parts(kind)

    # ---- unparking, which leaves the state as it is

    def were_here(self, gone: list[Fact]) -> list[Fact]:
        """Returns the facts among `gone` whose rows may be removed. All of `gone` have left the
        namespace. Call it before they are unparked. It notes the rows of local users among the
        findings, and adds to the follow-up.

        A fact that was parked all the time never got a row. So a row with its name is a different
        one, made by local users, unless its account shows that nsync wrote it.

        atlas:f is parked at cms, because a user of cms has a private file of that name. When atlas
        erases its file, that of cms must stay.
        """
        tx, made_by_users = self._tx, self.findings.made_by_users
        if not gone or not (self._changed.has_parked or made_by_users):
            return gone
        never_written = parked.among(tx.session, gone, had_row=(False,))
        with_row = tx.rows.read([fact for fact in gone if fact in never_written]).keys()
        by_nsync = self._removal.written_by_nsync(with_row)
        by_users = with_row - by_nsync
        made_by_users.update(by_users)

        # These names are free now, so the DIDs that users wanted to publish under them can enter.
        freed = {did for did in by_users if isinstance(did, Did)}
        withheld_rows = withheld.of(tx.connection, freed | tx.rows.links_of(freed))
        self.follow_up.unstated.update(row.fact for row in withheld_rows)

        must_stay = (never_written - by_nsync) | made_by_users.intersection(gone)
        return [fact for fact in gone if fact not in must_stay]

    def unpark_part(self, part: ChangedEntries, actual: Mapping[Fact, Entry], but: Collection[Fact]) -> None:
        """Unparks all facts of `part` except those in `but`, and adds to the follow-up.

        A change of atlas:f was parked at cms, and cms has copied f to an own RSE meanwhile. That
        replica could not be published. Now it becomes `unstated`, so the next drain publishes it.
        """
        tx, follow_up = self._tx, self.follow_up
        unparked = part.keys() - set(but)
        # Only the row of a collection is open or closed.
        collections = {did_of(did) for did in unparked if getattr(actual.get(did), "closed", None) is not None}
        if self._changed.has_parked:
            with_rows = {did for did in unparked if isinstance(did, Did) and did in actual and part[did] is not None}
            were_parked = with_rows & parked.among(tx.session, with_rows)
            follow_up.resumed.update(were_parked & collections)
            for did in were_parked:
                if _fields(actual[did]) - _fields(part[did]):  # users have added these to the row
                    follow_up.unstated.add(did)
            for link in tx.rows.links_of(were_parked - collections):
                if isinstance(link, Replica) and link.rse.instance == tx.me.name:
                    follow_up.unstated.add(link)
        # A collection that another instance shares anew may have a row here already, with private
        # content. If it is captured, the drain has just read that content.
        if not self._changed.is_captured:
            follow_up.resumed.update(collections - part.before.keys())
        self.unpark(unparked)  # last, since `were_parked` is read from the table

    def unpark(self, facts: Collection[Fact]) -> None:
        """Unparks the parked ones among `facts`. The batches that lose them may then leave fewer
        DIDs outdated."""
        unparked = parked.unpark(self._tx.session, facts) if self._changed.has_parked else ()
        touched = self.joining.touched  # `finish` looks after the joined batches anyway
        if not unparked or not touched:
            return
        dids = {did_of(fact) for fact in unparked if isinstance(fact, (Did, Attachment))}
        if self._tx.rows.read(dids):
            self.follow_up.altered_batches.update(touched)
        else:  # a DID without a row has no parents here, so it has outdated only itself
            outdated.forget(self._tx.connection, dids.intersection(unparked), touched)

    # ---- writing the table, and the outcome with it

    def _park_each(self, reasons: Mapping[Fact, Reason], had_row: Collection[Fact]) -> None:
        """Parks facts so that each waits alone, for its own reason."""
        batches: dict[Batch, dict[Fact, Reason]] = {}
        for fact, reason in reasons.items():
            batch = self.findings.separate_batch_of(fact) or self.batch
            batches.setdefault(batch, {})[fact] = reason

        for batch, its_reasons in batches.items():
            dependants = {fact for fact in its_reasons if self.findings.is_dependant(fact)}
            is_new = parked.park_each(self._tx.session, batch, its_reasons, self.now_ms, had_row, dependants)
            if is_new:
                with_twins = its_reasons.keys() & self.findings.with_twins.keys()
                outdated.add_parked(self._tx, batch, dict.fromkeys(with_twins, False))  # none had a row
                self._add_to_outcome(its_reasons, its_reasons)

    def _park_together(
        self, facts: Collection[Fact], reasons: Mapping[Fact, Reason], batch: Batch, had_row: Collection[Fact]
    ) -> None:
        """Parks `facts` in one batch. Those that are not in `reasons` wait for one that is."""
        if not facts:
            return
        which = "is parked" if self.joining.blocked else "came with it"  # ends "waits for X, which"
        dependants = self.findings.refused_dependants
        is_new = parked.park(self._tx.session, batch, facts, reasons, self.now_ms, had_row, dependants, which)
        if is_new:
            self._add_to_outcome(facts, reasons)

    def _add_to_outcome(self, newly_parked: Collection[Fact], reasons: Mapping[Fact, Reason]) -> None:
        before = self._outcome
        texts = {reason.text for reason in reasons.values()}.union(before.new_reasons)
        self._outcome = _Outcome(before.state, before.new_count + len(newly_parked), tuple(sorted(texts)[:3]))

    def _enter(self, state: _State) -> None:
        self._outcome = self._outcome._replace(state=state)


def _differ_only_in_state(was: Optional[Entry], entry: Optional[Entry]) -> bool:
    return isinstance(was, DidEntry) and has_same_row(was._replace(opendata=suspensions.state_of(entry)), entry)


def _fields(entry: Optional[Entry]) -> set[str]:
    return set(entry.stated()) if isinstance(entry, DidEntry) else set()
