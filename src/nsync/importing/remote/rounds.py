"""Makes this Rucio equal to what is selected at a source, in rounds.

The steps of a round, and the reason for their order:

1. It follows suspensions, so that no later failure delays them.
2. It writes the RSEs, takes up the DIDs that it has here and does not remember, and plans (`plan`).
3. It reads and writes what is due (`writing`): what is new or has changed, and then what was read
   longest ago, since no listing tells of a lost replica, a new DOI or a changed document. A *pass*
   is over when all was read once. A round of a followed source has limited time for this. If that
   ends first, the round is *cut*, and the next one goes on with the pass. A DID that would lose
   something is postponed to step 4.
4. Now it knows how much would go. If that is allowed, it reads the postponed DIDs a second time,
   writes them, and removes what is gone.
5. It corrects and hides all that still differs (`corrections`, `taken_back`). To hide is to set
   SUSPENDED here. It does so also after a failure in steps 2 to 4, and before it asks the operator,
   so that readers do not get what the source has taken back while a removal waits.

An `ImportRound` is made from the database for one round, and is discarded with all that it holds,
also after an error. These parts of it change:

    _state         how far the round has come (`RoundState`); its rows are stored at once
    _report        what the operator is told
    _times         when the source's rows were changed, which shows a restore of the source
                   (`restores`); `_store_times` stores them
    _suspensions   what the source lists as SUSPENDED. A second thread renews that during the round
    _corrections   which DIDs were corrected already, and the plan once there is one
    _hiding        how many of its requests in a row have failed
    _scopes        the names that the source's scopes have got here
"""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Optional

from more_itertools import chunked

from nsync.common.wording import counted
from nsync.core.namespace.fields import CONTAINER, FILE, PUBLIC, SUSPENDED
from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.importing.remote import advice, removals, restores, tables
from nsync.importing.remote.calls import RucioCalls
from nsync.importing.remote.choice import COLLECTIONS, OPEN_DATA, LocalScopes
from nsync.importing.remote.connection import SourceError
from nsync.importing.remote.corrections import Corrections
from nsync.importing.remote.plan import (
    ListedStates,
    Plan,
    PlannedDid,
    SourceView,
    has_states,
    listed_open_data,
    make_plan,
)
from nsync.importing.remote.reading import SourceReader
from nsync.importing.remote.report import FAILED, SKIPPED, WAITING, RoundReport
from nsync.importing.remote.round_state import RoundState, RoundTerms, has_changed
from nsync.importing.remote.storage import SourceStorage
from nsync.importing.remote.suspensions import Suspensions
from nsync.importing.remote.tables import Amount, SourceDid, total
from nsync.importing.remote.taken_back import Cause, Hiding
from nsync.importing.remote.writing import BatchWriter
from nsync.importing.writer.importer import Importer
from nsync.importing.writer.items import DRAFT, REFUSED, ImportOutcome
from nsync.importing.writer.publishing import public_among
from nsync.store.inheritance import reached_from
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import writing_unlocked

READING_PER_PLANNING = 4
"""How many times longer than it has planned a round may read, at least."""
RECOVERY_S_MAX = 70
"""How long a round waits for the node, which tries parked rows every 30 s."""
REMOVED_MAX = 200
"""Limits the DIDs that one transaction removes."""


class ImportRound:
    """Does one round. Its methods raise NsyncError where it cannot go on."""

    def __init__(self, calls: RucioCalls, importer: Importer, terms: RoundTerms, report: RoundReport) -> None:
        self._calls, self._importer, self._terms, self._report = calls, importer, terms, report
        self._database = importer.database
        with self._database.engine.connect() as connection:
            rows = {source_did.did: source_did for source_did in tables.dids_of(connection, importer.source)}
            self._times = calls.times = restores.read(connection, importer.source)
        here = importer.known().keys() & rows.keys()
        imported = {rows[did].source_scope for did in here}
        self._scopes = LocalScopes(
            terms.choice, self._database.charter, self._database.me, calls.received_scopes, imported
        )
        self._state = RoundState(importer, self._scopes, rows, here)
        self._suspensions = Suspensions(calls, importer, self._scopes, rows.values(), here, report)
        self._corrections = Corrections(calls, importer, terms.choice, self._scopes, report)
        self._hiding = Hiding(calls, importer, terms.choice, self._scopes, terms.is_rechosen)
        # A thread that reads a batch waits for its requests, so the two cannot share a pool.
        self._asking = ThreadPoolExecutor(calls.connection.limits.parallel)
        self._reading = ThreadPoolExecutor(calls.connection.limits.parallel)

    @property
    def amount_here(self) -> Amount:
        """Counts what is here of this source."""
        return self._state.amount_of(self._state.here)

    @property
    def as_of_ms(self) -> int:
        """Returns when that DID was read which was read longest ago."""
        state, now_ms = self._state, self._terms.now_ms
        return min((state.rows[did].read_ms or now_ms for did in state.here), default=now_ms)

    def run(self) -> None:
        """Suspends, plans, reads, writes, removes and hides."""
        with self._asking, self._reading:
            try:
                self._run()
            except BaseException:
                self._calls.connection.stopped.set()  # or the pools would wait for all their requests
                raise
            finally:
                self._store_times(is_last=True)
        if self._times.is_restored:  # in a dry run, or found by the last requests
            self._report.lack(self._restore_text())

    def _run(self) -> None:
        began_s, listed = time.monotonic(), listed_open_data(self._calls, self._terms.choice)
        self._suspensions.follow(self._calls, listed)
        states = self._calls.unknown_states
        chosen_first = sorted(states, key=lambda did: (not self._terms.choice.has_scope(did.scope), did))
        if unknown := [f"{did} ({states[did]})" for did in chosen_first]:
            self._report.warn(f"states that nsync does not know count as SUSPENDED: {some_of(unknown)}")
        with self._suspensions.watched() if has_states(self._calls, self._terms.choice) else nullcontext():
            try:
                self._store_times()
                self._refuse_restored()
                storage = self._write_storage()
                self._await_recovery(listed)
                # After the recovery, which brings these DIDs back, and before the plan, which asks
                # the source about all that is `here`.
                self._take_up_unknown()
                self._update(listed, storage, began_s)
            except Exception:  # also a failure here, such as a locked row, which may come in each round
                self._hide()
                raise
            self._hide()
            # This run has resumed a stopped one, and has skipped what that had read. Without
            # --follow, no next pass comes to find what the source has corrected there since.
            if not self._terms.is_followed and self._report.read_before and not self._only_suspends:
                self._correct_read_before()
        # A dry run claims nothing, and the rest of a cut pass may still import these DIDs.
        if not (self._importer.dry_run or self._report.is_cut):
            self._report.warnings += advice.on_unclaimed(self._importer, self._scopes)
        # A DID that was suspended without being read is due in the next round.
        unread = [self._state.rows[did] for did in self._suspensions.written & self._state.here]
        self._state.store([row._replace(state=SUSPENDED, stamp="") for row in unread if row.state != SUSPENDED])

    def _update(self, listed: ListedStates, storage: SourceStorage, began_s: float) -> None:
        """Writes all that takes nothing away. Then it removes the rest, if that is allowed."""
        state = self._state
        amount_before = self.amount_here  # removals are compared with this, not with what the round adds
        plan = self._plan(listed, storage)
        # The answers for the plan can show that the source was restored. Then the round ends before
        # it takes the plan, and so `_hide` asks about every DID.
        self._refuse_restored()
        self._store_times()
        state.plan = plan

        writer = self._write_due(storage, began_s)
        self._advise(storage, writer.reader.sample)

        losses = [loss for _, loss in state.postponed.values()]
        going = total([state.amount_of(plan.going), *losses])
        if not any(going) or self._terms.may_remove(amount_before, going, plan.is_unproven, self._hide):
            self._remove(writer)
        else:
            self._wait(writer, going)

    def _write_due(self, storage: SourceStorage, began_s: float) -> BatchWriter:
        """Reads and writes what is due, as far as the time allows. Returns the writer."""
        plan, report = self._state.plan, self._report
        if report.preview is not None:  # a dry run attaches no new collection to its container
            public = [did for did, planned in plan.selected.items() if PUBLIC in (planned.state, planned.default_state)]
            report.preview.in_public = set(map(self._state.local, reached_from(public, plan.children)))
        checked = self._published_by_option()
        reader = SourceReader(self._calls, self._asking, storage, self._terms.choice, self._scopes, checked)
        due = self._due()
        report.selected, report.files_read = len(plan.selected), lambda: reader.files_read
        report.due, report.read_before = len(due), len(plan.selected) - len(due)
        now_s = time.monotonic()
        writer = BatchWriter(
            self._calls,
            self._terms,
            report,
            self._state,
            self._suspensions,
            reader,
            self._reading,
            self._refuse_restored,
            self._causes,
            until_s=now_s + max(self._terms.reading_s_max, READING_PER_PLANNING * (now_s - began_s)),
            allowed={},
        )
        writer.write(due)
        if reader.given_up is not None:
            raise reader.given_up
        return writer

    # ---- a restored source

    @property
    def _only_suspends(self) -> bool:
        """A dry run goes on, to show what the operator would approve."""
        return self._times.is_restored and not self._importer.dry_run

    def _refuse_restored(self) -> None:
        if self._only_suspends:
            raise SourceError(self._restore_text())

    def _restore_text(self) -> str:
        return (
            "only suspensions are imported, since the source seems restored from a backup: it has an older version of"
            f" {self._times.older()}; let its curators repeat their changes, read --dry-run, and run 'nsync import"
            f" source approve {self._importer.source}'"
        )

    def _store_times(self, is_last: bool = False) -> None:
        if not self._importer.dry_run:
            with writing_unlocked(self._database.engine) as connection:
                tables.find(connection, self._importer.source, locks=True)  # an approval writes them too
                self._times.store_times(connection, self._importer.source)
                if is_last:
                    self._times.store_restore(connection, self._importer.source)

    # ---- planning

    def _write_storage(self) -> SourceStorage:
        storage = SourceStorage(self._calls, self._terms.choice)
        self._report.warnings += storage.left_out
        self._report.lacking += len(storage.unsupported)
        self._importer.storage(list(storage.rses.values()))
        names = [rse.name for rse in storage.rses.values()]
        self._report.warnings += self._importer.rse_warnings(names)
        for text in storage.unused_options + self._importer.unshared(names):
            self._report.lack(text)
        return storage

    def _await_recovery(self, listed: ListedStates) -> None:
        """What a restored sidecar gets back may wait for the RSEs. Without its rows, a record would
        look new, and be published with all that the logs have in it. Raises SourceError."""
        until_s, has_waited = time.monotonic() + RECOVERY_S_MAX, False
        while self._importer.is_recovering(self._scopes.is_selected_here):
            if self._importer.dry_run or time.monotonic() >= until_s:
                raise SourceError(
                    "nothing is imported, since the database was restored, and the node has not yet written all that"
                    " it has fetched from its peers; start it, see 'nsync conflict list', and run the import again"
                    " without --dry-run"
                )
            has_waited = True
            time.sleep(1)
        if has_waited:
            self._suspensions.follow(self._calls, listed)

    def _take_up_unknown(self) -> None:
        """Takes up the DIDs that no round has read: suspended files, and what a restored sidecar
        has got back. The source may have erased these since, and would then never name them."""
        here, recovered = self._state.here, self._importer.recovered(self._scopes.is_selected_here)
        types = {did: entry.identity.type for did, entry in recovered.items()}
        types |= {did: FILE for did, kind in self._importer.known().items() if kind == FILE and did not in here}
        rows = []
        for did, names in removals.source_names(self._scopes, types).items():
            existing = self._calls.rows(sorted(names)) if len(names) > 1 else {}
            has_own_state = did in recovered and self._terms.choice.select == OPEN_DATA
            state = recovered[did].opendata if has_own_state else None
            rows.append(SourceDid(did, min(existing or names, default=did).scope, types[did], state))
        self._state.store(rows)
        here.update(types)
        # A restored sidecar has also got attachments back that the import does not remember, even
        # in known collections. `claim` notes them as this source's, so that the import can remove
        # them. It reads all attachments of these DIDs, so the known ones have their turn once in a
        # pass.
        begins_pass = self._terms.pass_ms == self._terms.now_ms
        for dids in chunks(here if begins_pass else recovered):
            self._importer.claim(dids)

    def _plan(self, listed: ListedStates, storage: SourceStorage) -> Plan:
        """Finds what is selected and what is gone, and does what needs no reading."""
        state, terms = self._state, self._terms
        # A DID to which the options now give another name is new, and goes under its old name.
        renamed = {did for did in state.here if state.local(state.rows[did].at_source) != did}
        imported = {state.rows[did].at_source: state.rows[did] for did in state.here - renamed}
        attached_files = self._attached_files(imported.values())
        view = SourceView(self._calls, self._asking, terms.choice, imported, terms.pass_ms, listed)
        plan = make_plan(view, self._scopes, self._importer.given_states, storage.names, attached_files, terms.now_ms)

        self._suspensions.follow_parents(plan.in_suspended)
        self._corrections.plan = plan
        stays = {did: f"{plan.skipped[did]}; it stays here as it was" for did in plan.unchanged}
        # These were looked at, so the source is not stale. With a problem, each round asks again.
        state.store([imported[did]._replace(read_ms=terms.now_ms, problem=why) for did, why in stays.items()])
        for result, reasons in ((FAILED, plan.failed), (SKIPPED, {**plan.skipped, **stays})):
            for did, reason in sorted(reasons.items()):
                self._report.add(ImportOutcome(state.local(did), result, notes=((result, reason),)))
        # The row of a DID that could not be imported is needed only while that is selected.
        state.drop(state.rows.keys() - state.here - set(map(state.local, plan.selected)))
        return plan._replace(going=plan.going | renamed)

    def _published_by_option(self) -> dict[Did, bool]:
        """Returns the DIDs that --publish makes public, also as content, and that the source has
        not published itself. Tells for each whether it is public here already."""
        plan = self._state.plan
        unpublished = {did: planned for did, planned in plan.selected.items() if planned.state in (None, DRAFT)}
        marked = [did for did, planned in unpublished.items() if planned.default_state == PUBLIC and not planned.state]
        here = {did: self._state.local(did) for did in reached_from(marked, plan.children) & unpublished.keys()}
        with self._database.reading() as tx:
            public = public_among(tx, self._state.here.intersection(here.values()))
        return {did: local in public for did, local in here.items()}

    def _attached_files(self, rows: Iterable[SourceDid]) -> set[Did]:
        """Returns the files among `rows` that are in this source's datasets, by their names
        there."""
        files = {row.did: row.at_source for row in rows if row.did_type == FILE}
        with self._database.reading() as tx:
            content = tx.rows.ancestors_of(files)
        datasets = content.keys() & self._state.here
        return {files[child] for dataset in datasets for child in content[dataset] if child in files}

    def _due(self) -> list[PlannedDid]:
        """Returns what is to be read: first what is new or has changed, then what was not read in
        this pass, then what has failed, and last the containers, which need their content."""
        changed: list[PlannedDid] = []
        old: list[PlannedDid] = []
        failed: list[PlannedDid] = []
        containers: list[PlannedDid] = []
        for planned in self._state.plan.selected.values():
            row = self._state.rows.get(self._state.local(planned.did))
            if row is None or has_changed(row, planned):
                queue = changed
            elif row.problem:
                queue = failed
            elif row.read_ms < self._terms.pass_ms or self._state.drops_removed_child(planned):
                queue = old
            else:
                continue
            if planned.row.did_type == CONTAINER:
                queue = containers
            queue.append(planned)

        def read_ms(planned: PlannedDid) -> int:
            return self._state.row_of(planned).read_ms

        changed.sort(key=lambda planned: not planned.was_imported)  # only these can take something back
        return [*changed, *sorted(old, key=read_ms), *sorted(failed, key=read_ms), *containers]

    # ---- advice

    def _advise(self, storage: SourceStorage, sample: Optional[Did]) -> None:
        """Warns of what the options leave out. `sample` is a file that the round has read."""
        plan, report = self._state.plan, self._report
        if sample is not None and self._terms.choice.metadata == COLLECTIONS:
            report.warnings += advice.on_file_metadata(self._calls, sample)
        self._report_empty_scopes({did.scope for did in (*plan.selected, *plan.failed)})
        self._warn_of_unused_names(storage)
        suspended = [planned for did, planned in plan.selected.items() if plan.states_here.get(did) == SUSPENDED]
        staying = [self._state.local(planned.did) for planned in suspended if planned.default_state != PUBLIC]
        report.warnings += advice.on_suspended(self._importer, staying)

    def _report_empty_scopes(self, used: set[str]) -> None:
        """Names each --scope in which nothing is selected. That is a fault unless it exists."""
        if not (empty := set(self._terms.choice.scopes) - used):
            return
        existing: set[str] = set()
        with suppress(SourceError):  # the removals of this round must not wait for the answer
            existing = self._calls.scopes()
        for scope in sorted(empty):
            if scope in existing:
                self._report.warn(f"nothing is selected in --scope {scope}")
            else:
                self._report.lack(f"nothing is selected in --scope {scope}; is that its name at the source?")

    def _warn_of_unused_names(self, storage: SourceStorage) -> None:
        """Warns only after a round that has read all, since any file may have another scope."""
        report = self._report
        is_partial = report.read_before or report.is_cut or report.results[FAILED] or report.lacking
        if report.selected and not is_partial and not self._state.postponed:
            for text in self._scopes.unused_renames(storage.names):
                report.lack(text)
            report.warnings += self._scopes.unused_prefix()

    # ---- removing

    def _remove(self, writer: BatchWriter) -> None:
        """Reads the postponed DIDs again and writes them, each with at most the loss that was
        counted. Then it removes the DIDs that are gone, containers before their content."""
        due = [planned for planned, _ in self._state.postponed.values()]
        allowed = {did: loss for did, (_, loss) in self._state.postponed.items()}
        self._state.postponed.clear()  # a container must not wait for them again
        self._report.due += len(due)
        replace(writer, allowed=allowed, until_s=math.inf).write(due)
        going = sorted(self._state.plan.going, key=lambda did: (self._state.rows[did].did_type != CONTAINER, did))
        for dids in chunked(going, REMOVED_MAX):
            outcomes = self._importer.remove(dids)
            for outcome in outcomes:
                self._report.add(outcome)
            self._state.drop({outcome.did for outcome in outcomes if outcome.result != REFUSED})

    def _wait(self, writer: BatchWriter, amount: Amount) -> None:
        """Reports all that would go as waiting for the operator's consent."""
        self._report.waiting = amount
        for planned, lost in self._state.postponed.values():
            what = f"{counted(lost.files, 'file')} and {counted(lost.replicas, 'replica')}"
            if any(lost) or self._state.drops_removed_child(planned):
                writer.leave(planned, WAITING, f"it would lose {what if any(lost) else 'a collection'}")
            else:
                writer.leave(planned, WAITING, "it contains a collection that differs from the source")
        for did in sorted(self._state.plan.going):
            self._report.add(
                ImportOutcome(did, WAITING, self._state.rows[did].files, notes=((WAITING, "it would be removed"),))
            )

    # ---- hiding

    def _hide(self) -> None:
        """Asks the source about each DID that may still differ from it, and hides or shows by the
        answers. What a cut round has not reached comes first in the next one.

        For example, the source has detached a file from atlas:d, and that removal waits for the
        operator. So d is asked about, and the PUBLIC container above it is hidden.
        """
        state, differing = self._state, []
        for did in sorted(state.here - state.equal):  # what this round has written is as the source has it
            row = state.rows[did]
            planned = state.plan.selected.get(row.at_source)
            is_left_behind = bool(row.problem) or did in state.plan.going or did in state.postponed
            was_reached = row.did_type == CONTAINER or not self._report.is_cut
            if planned is None or is_left_behind or (was_reached and has_changed(row, planned)):
                differing.append(row)
        # Nothing is shown again unless all in it is known to be as the source has it. So it also
        # asks about the *unproven* collections in hidden DIDs: those that this round has not
        # written, and whose listings do not rule out that they have lost content.
        hidden = [state.rows[did].at_source for did in self._importer.hidden() & state.here]
        causes = self._causes({*differing, *state.unproven_below(hidden)})
        with self._suspensions.lock:
            items = {did: state.rows[did] for did in state.here - self._suspensions.in_suspended}
            self._hiding.write(causes, items, self._report, may_show=not self._only_suspends)

    def _causes(self, rows: Collection[SourceDid]) -> dict[Did, Cause]:
        """Corrects the values of these DIDs. Returns why some must still not be shown."""
        causes = self._hiding.causes(self._asking, rows)
        for did, cause in self._corrections.write(self._asking, () if self._only_suspends else rows).items():
            if did not in causes or (cause.is_certain and not causes[did].is_certain):
                causes[did] = cause
        return causes

    def _correct_read_before(self) -> None:
        """Rereads the values of what an interrupted run has read. No later round would do that."""
        state = self._state
        earlier = [did for did in map(state.local, state.plan.selected) if did in state.here and did not in state.equal]
        rows = [state.rows[did] for did in earlier if not state.rows[did].problem]
        if causes := self._corrections.write(self._asking, rows, do_files_wait=False):
            state.store([state.rows[did]._replace(problem=cause.text) for did, cause in causes.items()])
            self._hide()
