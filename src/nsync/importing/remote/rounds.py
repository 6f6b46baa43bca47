"""Makes this Rucio equal to what is selected at a source, in rounds.

A round follows suspensions first. Then it reads what is new or has changed, and then what was read
longest ago: no listing tells of a lost replica, a new DOI or a changed document. A *pass* is over
when all was read once. All that takes something away is postponed until the end of the round, and
is read a second time before it is written. Last, `corrections` and `taken_back` look at all that
still differs.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple, Optional

from more_itertools import chunked

from nsync.common.wording import counted
from nsync.core.namespace.fields import CONTAINER, FILE, PUBLIC, SUSPENDED
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError, some_of
from nsync.importing.remote import advice, removals, restores, tables
from nsync.importing.remote.calls import RucioCalls
from nsync.importing.remote.choice import COLLECTIONS, OPEN_DATA, LocalScopes, SourceChoice, UnfitData
from nsync.importing.remote.connection import SourceError
from nsync.importing.remote.corrections import Corrections
from nsync.importing.remote.plan import MISCOUNTED, ListedStates, PlannedDid, Planner, has_states, listed_open_data
from nsync.importing.remote.reading import ReadDid, Reading, SourceReader, Spool, batches, loaded
from nsync.importing.remote.report import FAILED, SKIPPED, WAITING, RoundReport
from nsync.importing.remote.storage import SourceStorage
from nsync.importing.remote.suspensions import Suspensions
from nsync.importing.remote.tables import Amount, SourceDid, total
from nsync.importing.remote.taken_back import Cause, Hiding
from nsync.importing.writer.importer import Importer
from nsync.importing.writer.items import CHANGED, CREATED, DRAFT, REFUSED, UNCHANGED, ImportedDid, ImportOutcome
from nsync.importing.writer.publishing import public_among
from nsync.store.inheritance import reached_from
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import writing_unlocked

PLANS_MAX = 3
"""Limits how often a round lists containers that disagree with the source's count."""
READING_PER_PLANNING = 4
"""How many times longer than it has planned a round may read, at least."""
RECOVERY_S_MAX = 70
"""How long a round waits for the node, which tries parked rows every 30 s."""
REMOVED_MAX = 200
"""Limits the DIDs that one transaction removes."""


class RoundTerms(NamedTuple):
    """Holds what a round is told."""

    choice: SourceChoice
    now_ms: int
    pass_ms: int
    reading_s_max: float
    is_followed: bool
    is_rechosen: bool
    may_remove: Callable[[Amount, Amount, bool, Callable[[], None]], bool]
    """Decides from what is here, what would go, and whether only an empty list says so. It calls
    the last argument before it asks the operator."""


class ImportRound:
    """Does one round. Its methods raise NsyncError where it cannot go on."""

    def __init__(self, calls: RucioCalls, importer: Importer, terms: RoundTerms, report: RoundReport) -> None:
        self._calls, self._importer, self._terms, self._report = calls, importer, terms, report
        self._database = importer.database
        with self._database.engine.connect() as connection:
            self._rows = {source_did.did: source_did for source_did in tables.dids_of(connection, importer.source)}
            self._times = calls.times = restores.read(connection, importer.source)
        self._here = importer.known().keys() & self._rows.keys()
        """The DIDs of this source that are imported, by their names here."""
        imported = {self._rows[did].source_scope for did in self._here}
        self._scopes = LocalScopes(
            terms.choice, self._database.charter, self._database.me, calls.received_scopes, imported
        )
        self._would_be: set[Did] = set()
        """Those that a dry run would have added."""
        self._going: set[Did] = set()
        """Those that are to be removed whole."""
        self._postponed: dict[Did, tuple[PlannedDid, Amount]] = {}
        """Those that would lose something, each with how much, and the containers that wait for
        them."""
        self._selected: dict[Did, PlannedDid] = {}
        self._children: dict[Did, set[Did]] = {}
        self._equal: set[Did] = set()
        """Those that this round has made equal to the source."""
        self._lowered: set[Did] = set()
        """Those that lie in SUSPENDED data, and have a state only here."""
        self._suspensions = Suspensions(calls, importer, self._scopes, self._rows.values(), self._here, report)
        self._corrections = Corrections(calls, importer, terms.choice, self._scopes, report)
        self._hiding = Hiding(calls, importer, terms.choice, self._scopes, terms.is_rechosen)

    @property
    def amount_here(self) -> Amount:
        """Counts what is here of this source."""
        return total(Amount(1, self._rows[did].files, self._rows[did].replicas) for did in self._here)

    @property
    def as_of_ms(self) -> int:
        """Returns when that DID was read which was read longest ago."""
        return min((self._rows[did].read_ms or self._terms.now_ms for did in self._here), default=self._terms.now_ms)

    def run(self) -> None:
        """Suspends, plans, reads, writes, removes and hides."""
        count = self._calls.connection.limits.parallel
        with ThreadPoolExecutor(count) as self._asking, ThreadPoolExecutor(count) as self._reading:
            try:
                self._run()
            except BaseException:
                self._calls.connection.stopped.set()
                raise
            finally:
                self._store_times(is_last=True)
        if self._times.is_restored:  # in a dry run, or found by the last requests
            self._report.lack(self._restore_text())

    def _run(self) -> None:
        began_s, listed = time.monotonic(), listed_open_data(self._calls, self._terms.choice)
        # Suspensions come first, so that no later failure of the round delays them.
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
                self._claim()
                self._update(listed, storage, began_s)
            except (SourceError, ConfigError):
                self._hide()
                raise
            self._hide()
            if not self._terms.is_followed and self._report.read_before and not self._only_suspends:
                self._correct_read_before()
        if not (self._importer.dry_run or self._report.is_cut):
            self._report.warnings += advice.on_unclaimed(self._importer, self._scopes)
        unread = [self._rows[did] for did in self._suspensions.written & self._here]
        self._store([row._replace(state=SUSPENDED, stamp="") for row in unread if row.state != SUSPENDED])

    def _update(self, listed: ListedStates, storage: SourceStorage, began_s: float) -> None:
        """Writes all that takes nothing away. Then it removes the rest, if that is allowed."""
        report = self._report
        amount_before = self.amount_here  # removals are compared with this, not with what the round adds
        planner, selected = self._plan(listed, storage)
        self._refuse_restored()
        self._store_times()
        self._selected, self._children = selected, {did: set(planned.children) for did, planned in selected.items()}
        if report.preview is not None:  # a dry run attaches no new collection to its container
            public = [did for did, planned in selected.items() if PUBLIC in (planned.state, planned.default_state)]
            report.preview.in_public = set(map(self._local, reached_from(public, self._children)))
        self._reader = SourceReader(self._calls, self._asking, storage, self._terms.choice, self._scopes)
        self._reader.checked = self._published_by_option()
        report.selected, report.files_read = len(selected), lambda: self._reader.files_read

        due = self._due(selected.values())
        report.due, report.read_before = len(due), len(selected) - len(due)
        now_s = time.monotonic()
        self._until_s = now_s + max(self._terms.reading_s_max, READING_PER_PLANNING * (now_s - began_s))
        self._import(due, allowed={})
        if self._reader.given_up is not None:
            raise self._reader.given_up
        if self._reader.sample is not None and self._terms.choice.metadata == COLLECTIONS:
            report.warnings += advice.on_file_metadata(self._calls, self._reader.sample)
        self._report_empty_scopes({did.scope for did in (*selected, *planner.failed)})
        self._warn_of_unused_names(storage)
        suspended = [did for did in selected if planner.kept.get(did) == SUSPENDED]
        staying = [self._local(did) for did in suspended if selected[did].default_state != PUBLIC]
        report.warnings += advice.on_suspended(self._importer, staying)

        whole_dids = [Amount(1, self._rows[did].files, self._rows[did].replicas) for did in self._going]
        losses = [loss for _, loss in self._postponed.values()]
        going = total([*whole_dids, *losses])
        if not any(going) or self._terms.may_remove(amount_before, going, planner.is_unproven, self._hide):
            self._remove()
        else:
            self._wait(going)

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

    def _claim(self) -> None:
        """Takes up the DIDs that no round has read: suspended files, and what a restored sidecar
        has got back. The source may have erased these since, and would then never name them."""
        recovered = self._importer.recovered(self._scopes.is_selected_here)
        types = {did: entry.identity.type for did, entry in recovered.items()}
        types |= {did: FILE for did, kind in self._importer.known().items() if kind == FILE and did not in self._here}
        rows = []
        for did, names in removals.source_names(self._scopes, types).items():
            existing = self._calls.rows(sorted(names)) if len(names) > 1 else {}
            has_own_state = did in recovered and self._terms.choice.select == OPEN_DATA
            state = recovered[did].opendata if has_own_state else None
            rows.append(SourceDid(did, min(existing or names, default=did).scope, types[did], state))
        self._store(rows)
        self._here.update(types)
        begins_pass = self._terms.pass_ms == self._terms.now_ms
        for dids in chunks(self._here if begins_pass else recovered):
            self._importer.claim(dids)

    def _plan(self, listed: ListedStates, storage: SourceStorage) -> tuple[Planner, dict[Did, PlannedDid]]:
        """Finds what is selected and what is gone."""
        imported = self._imported_by_source_name()
        states_here = self._importer.given_states
        new_planner = partial(
            Planner, self._calls, self._asking, self._terms.choice, self._scopes, imported, states_here
        )
        planner, attached_files = new_planner(self._terms.pass_ms, listed), self._attached_files(imported.values())
        selected = planner.selected(storage.names, attached_files)
        for _ in range(PLANS_MAX - 1):
            if MISCOUNTED in planner.failed.values():
                # With the present as the start of the pass, no stored list of children is trusted.
                planner = new_planner(self._terms.now_ms, listed_open_data(self._calls, self._terms.choice))
                selected = planner.selected(storage.names, attached_files)
        self._lowered = {imported[did].did for did in planner.lowered}
        self._suspensions.follow_parents(self._lowered)
        unchanged, now_ms = planner.unchanged(selected), self._terms.now_ms
        self._corrections.selected, self._corrections.unchanged = selected, unchanged
        skipped = planner.skipped | {did: f"{planner.skipped[did]}; it stays here as it was" for did in unchanged}
        # These were looked at, so the source is not stale. With a problem, each round asks again.
        self._store([self._rows[imported[did].did]._replace(read_ms=now_ms, problem=skipped[did]) for did in unchanged])
        for result, reasons in ((FAILED, planner.failed), (SKIPPED, skipped)):
            for did, reason in sorted(reasons.items()):
                self._report.add(ImportOutcome(self._local(did), result, notes=((result, reason),)))

        renamed = self._here - {row.did for row in imported.values()}
        self._going = renamed | {imported[did].did for did in planner.gone(selected)}
        self._drop(self._rows.keys() - self._here - set(map(self._local, selected)))
        return planner, selected

    def _published_by_option(self) -> dict[Did, bool]:
        """Returns the DIDs that --publish makes public, also as content, and that the source has
        not published itself. Tells for each whether it is public here already."""
        unpublished = {did: planned for did, planned in self._selected.items() if planned.state in (None, DRAFT)}
        marked = [did for did, planned in unpublished.items() if planned.default_state == PUBLIC and not planned.state]
        here = {did: self._local(did) for did in reached_from(marked, self._children) & unpublished.keys()}
        with self._database.reading() as tx:
            public = public_among(tx, self._here.intersection(here.values()))
        return {did: local in public for did, local in here.items()}

    def _imported_by_source_name(self) -> dict[Did, SourceDid]:
        """Returns the imported DIDs, except those to which the options now give another name."""
        rows = (self._rows[did] for did in self._here)
        return {row.at_source: row for row in rows if self._local(row.at_source) == row.did}

    def _attached_files(self, rows: Iterable[SourceDid]) -> set[Did]:
        """Returns the files among `rows` that are in this source's datasets, by their names
        there."""
        files = {row.did: row.at_source for row in rows if row.did_type == FILE}
        with self._database.reading() as tx:
            content = tx.rows.ancestors_of(files)
        return {files[child] for parent in content.keys() & self._here for child in content[parent] if child in files}

    def _due(self, selected: Iterable[PlannedDid]) -> list[PlannedDid]:
        """Returns what is to be read: first what is new or has changed, then what was not read in
        this pass, then what has failed, and last the containers, which need their content."""
        changed: list[PlannedDid] = []
        old: list[PlannedDid] = []
        failed: list[PlannedDid] = []
        containers: list[PlannedDid] = []
        for planned in selected:
            row = self._rows.get(self._local(planned.did))
            if row is None or _has_changed(row, planned):
                queue = changed
            elif row.problem:
                queue = failed
            elif row.read_ms < self._terms.pass_ms or self._drops_removed_child(planned):
                queue = old
            else:
                continue
            if planned.row.did_type == CONTAINER:
                queue = containers
            queue.append(planned)

        def read_ms(planned: PlannedDid) -> int:
            return self._row(planned).read_ms

        changed.sort(key=lambda planned: not planned.was_imported)  # only these can take something back
        return [*changed, *sorted(old, key=read_ms), *sorted(failed, key=read_ms), *containers]

    def _drops_removed_child(self, planned: PlannedDid) -> bool:
        """Tells whether a container has lost a child that is to be removed here."""
        row = self._rows.get(self._local(planned.did))
        return row is not None and any(
            self._local(child) in self._going for child in set(row.children) - set(planned.children)
        )

    def _local(self, did: Did) -> Did:
        return Did(self._scopes.proposed(did.scope), did.name)

    # ---- reading and writing

    def _import(self, due: Sequence[PlannedDid], allowed: dict[Did, Amount]) -> None:
        """Writes each batch while the next ones are read. `allowed` says how much a DID may lose;
        any other that would lose something is postponed."""
        ahead: deque[tuple[list[PlannedDid], Spool, Future[list[Reading]]]] = deque()

        def write_first() -> None:
            batch, spool, reading = ahead[0]
            for part in loaded(batch, reading.result(), spool):
                self._write(part, allowed)
            ahead.popleft()
            spool.close()

        try:
            for batch in self._in_time(due):
                spool = Spool()
                ahead.append((batch, spool, self._reading.submit(self._reader.read, batch, spool)))
                if len(ahead) > self._calls.connection.limits.parallel:
                    write_first()
            while ahead:
                write_first()
        finally:
            for _, spool, _ in ahead:
                spool.close()

    def _in_time(self, due: Sequence[PlannedDid]) -> Iterator[list[PlannedDid]]:
        """Yields batches until the time for reading is over. The first batch, retries and
        containers are read in any case."""
        for number, batch in enumerate(batches(planned for planned in due if planned.row.did_type != CONTAINER)):
            if self._reader.given_up is not None:
                return
            row = self._rows.get(self._local(batch[0].did))
            is_retry = row is not None and bool(row.problem) and row.stamp == batch[0].stamp  # the pass is over
            if number and not is_retry and time.monotonic() > self._until_s:
                self._report.is_cut = True
                break
            yield batch
        yield from batches(planned for planned in due if planned.row.did_type == CONTAINER)

    def _write(self, batch: Sequence[tuple[PlannedDid, Reading]], allowed: dict[Did, Amount]) -> None:
        """Writes the DIDs of a batch that are ready, in one transaction, and stores their rows."""
        self._refuse_restored()
        self._report.done += len(batch)
        ready = self._ready(batch, allowed)
        # A row is stored before its DID is written, so that a later round knows of the DID and its
        # state even if this process ends in between.
        rows = [(self._row(read.planned), read.state) for read in ready]
        new = [(row, state) for row, state in rows if row.did not in self._rows or (state and not row.state)]
        self._store([row._replace(state=state, stamp="") for row, state in new])
        with self._suspensions.lock:
            ready, suspended = self._with_suspended_parts(ready)
            outcomes = self._write_items([read.item for read in ready if read.item is not None], suspended)
        self._store([self._written(read, outcome) for read, outcome in zip(ready, outcomes)])

    def _with_suspended_parts(self, ready: Sequence[ReadDid]) -> tuple[list[ReadDid], list[Did]]:
        """Returns the DIDs of which it is known which parts are SUSPENDED, and these parts."""
        known, suspended = [], []
        for read in ready:
            try:
                suspended += self._suspensions.among(read.item) if read.item else []
                known.append(read)
            except (SourceError, UnfitData) as error:
                self._leave(read.planned, FAILED, f"it is not known whether a part of it is SUSPENDED: {error}")
        return known, suspended

    def _ready(self, batch: Sequence[tuple[PlannedDid, Reading]], allowed: dict[Did, Amount]) -> list[ReadDid]:
        """Returns the DIDs that can be written now. The others are reported or postponed."""
        ready: list[ReadDid] = []
        for planned, read in batch:
            if isinstance(read, Exception):
                self._leave(planned, FAILED if isinstance(read, SourceError) else REFUSED, str(read))
            elif read.item is None:
                self._leave(planned, SKIPPED, read.waits)
            elif self._is_elsewhere(read):
                self._leave(planned, SKIPPED, f"it has no state, and no file at --rse {self._terms.choice.rse}")
            elif lacking := set(read.item.children) - self._here - self._would_be:
                if lacking <= self._postponed.keys():
                    self._postponed[read.item.did] = (planned, Amount())
                elif not self._report.is_cut:  # otherwise the child may only be waiting for the next round
                    self._leave(planned, SKIPPED, f"it waits for {min(lacking)}, which is not imported", is_read=False)
            elif unchecked := self._unchecked_content(planned):
                if not self._report.is_cut:
                    self._leave_or_postpone(planned, f"{min(unchecked)} in it cannot be published", allowed)
            elif cause := self._would_show(planned, read.item):
                self._leave_or_postpone(planned, cause, allowed)
            elif not self._must_wait(read, allowed):
                ready.append(read)
        return ready

    def _unchecked_content(self, container: PlannedDid) -> list[Did]:
        """Returns the drafts here that a container would make public, although they have not passed
        the checks before publishing: they were refused, or this pass has not written them."""
        checked, unchecked = self._reader.checked, []
        for did in reached_from(container.children, self._children) if container.did in checked else ():
            if did in checked and not checked[did] and self._local(did) not in self._equal:
                row = self._row(self._selected[did])
                if row.problem or row.read_ms < self._terms.pass_ms:
                    unchecked.append(row.did)
        return unchecked

    def _write_items(self, items: Sequence[ImportedDid], suspended: Sequence[Did]) -> list[ImportOutcome]:
        """Writes items. In a dry run, a container is written without the children that earlier
        batches would have added, and its outcome says that it would gain them."""
        reduced = []
        for item in items:
            reduced.append(item._replace(children=[did for did in item.children if did not in self._would_be]))
        outcomes = self._importer.write(reduced, suspended=suspended)
        for index, (item, written) in enumerate(zip(items, reduced)):
            if outcomes[index].result == UNCHANGED and len(written.children) < len(item.children):
                outcomes[index] = outcomes[index]._replace(result=CHANGED, changes=("collections added",))
        return outcomes

    def _is_elsewhere(self, read: ReadDid) -> bool:
        """Tells whether only its scope speaks for a new dataset, and it lies at other RSEs. It may
        be private, and what is published cannot be recalled."""
        planned, counts = read.planned, read.files.counts
        is_new = planned.is_marked and not (planned.is_content or read.state or self._local(planned.did) in self._here)
        return is_new and 0 < counts["files"] == counts["nowhere"]

    def _must_wait(self, read: ReadDid, allowed: dict[Did, Amount]) -> bool:
        """Tells whether a DID is not written now because it would lose something. It is then
        postponed to the end of the round, or fails if the loss is uncertain or more than
        `allowed`."""
        planned, did = read.planned, self._local(read.planned.did)
        if did not in self._here:
            return False
        try:
            going = Amount() if planned.row.did_type == CONTAINER else self._retain_lost_files(read)
        except (SourceError, UnfitData) as error:
            self._leave(planned, FAILED, f"it lacks files, and it is not known whether they are lost: {error}")
            return True
        if going.replicas and read.files.misfits:
            self._leave(planned, FAILED, f"{_misfits(read)}, so it is not known which are lost")
        elif did in allowed and not going.is_within(allowed[did]):
            self._leave(planned, FAILED, "the source has removed more of its content during this import")
        elif did not in allowed and (any(going) or self._drops_removed_child(planned)):
            self._postponed[did] = (planned, going)
        else:
            return False
        return True

    def _retain_lost_files(self, read: ReadDid) -> Amount:
        """Adds the files that the source has lost to those that were read. Returns what would still
        go here, which includes their replicas. Raises SourceError and UnfitData."""
        unlisted = removals.unlisted(self._database, self._local(read.planned.did), read.files)
        lost = removals.lost_files(self._calls, read, removals.source_names(self._scopes, unlisted.files))
        for files in removals.without_replicas(self._database, {did: unlisted.files[did] for did in lost}):
            read.files.add_lost(files)
        return Amount(0, len(unlisted.files) - len(read.files.lost), unlisted.replicas)

    def _written(self, read: ReadDid, outcome: ImportOutcome) -> SourceDid:
        """Reports the outcome of a DID that was given to the writer. Returns its row to store."""
        planned, counts, report = read.planned, read.files.counts, self._report
        if read.files.misfits:
            outcome = outcome._replace(notes=(*outcome.notes, ("address", f"{_misfits(read)}; they are left out")))
        if read.files.lost:
            outcome = outcome._replace(notes=(*outcome.notes, ("lost", _lost(read.files.lost))))
        report.add(outcome)
        if outcome.result == REFUSED:
            problem = "; ".join(text for _, text in outcome.notes)
            return self._row(planned)._replace(stamp=planned.stamp, problem=problem)

        self._equal.add(outcome.did)
        if not self._importer.dry_run:
            self._here.add(outcome.did)
        elif outcome.did not in self._here:
            self._would_be.add(outcome.did)
        report.files += counts["files"]
        report.replicas += counts["replicas"]
        report.nowhere += counts["nowhere"]
        if outcome.result == CREATED and planned.is_marked and not (read.state or self._terms.choice.publish):
            report.drafts += 1
        return SourceDid(
            outcome.did,
            planned.did.scope,
            planned.row.did_type,
            read.state,
            planned.stamp,
            planned.children,
            files=counts["files"],
            replicas=counts["replicas"],
            read_ms=self._terms.now_ms,
        )

    def _leave(self, planned: PlannedDid, result: str, reason: str, is_read: bool = True) -> None:
        """Leaves a DID as it is. Without a reason it is nothing of this source, such as open data
        of another VO."""
        row = self._row(planned)._replace(stamp=planned.stamp, problem=reason or "it is not open data")
        if reason:
            self._report.add(ImportOutcome(row.did, result, notes=((result, reason),)))
            if result == SKIPPED and planned.state == PUBLIC:  # its curator has published it, so it is asked for
                self._report.is_unfinished = True
        if row.source_scope == planned.did.scope:
            self._store([row._replace(read_ms=self._terms.now_ms) if result == SKIPPED and is_read else row])

    def _row(self, planned: PlannedDid) -> SourceDid:
        did = self._local(planned.did)
        return self._rows.get(did) or SourceDid(did, planned.did.scope, planned.row.did_type)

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
        if report.selected and not (
            report.read_before or report.is_cut or report.results[FAILED] or report.lacking or self._postponed
        ):
            for text in self._scopes.unused_renames(storage.names):
                report.lack(text)
            report.warnings += self._scopes.unused_prefix()

    # ---- removing

    def _remove(self) -> None:
        """Reads the postponed DIDs again and writes them, each with at most the loss that was
        counted. Then it removes the DIDs that are gone, containers before their content."""
        postponed, self._postponed, self._until_s = self._postponed, {}, float("inf")
        self._report.due += len(postponed)
        self._import(
            [planned for planned, _ in postponed.values()], {did: amount for did, (_, amount) in postponed.items()}
        )
        going = sorted(self._going, key=lambda did: (self._rows[did].did_type != CONTAINER, did))
        for dids in chunked(going, REMOVED_MAX):
            outcomes = self._importer.remove(dids)
            for outcome in outcomes:
                self._report.add(outcome)
            self._drop({outcome.did for outcome in outcomes if outcome.result != REFUSED})

    def _wait(self, amount: Amount) -> None:
        """Reports all that would go as waiting for the operator's consent."""
        self._report.waiting = amount
        for planned, lost in self._postponed.values():
            what = f"{counted(lost.files, 'file')} and {counted(lost.replicas, 'replica')}"
            if any(lost) or self._drops_removed_child(planned):
                self._leave(planned, WAITING, f"it would lose {what if any(lost) else 'a collection'}")
            else:
                self._leave(planned, WAITING, "it holds a collection that differs from the source")
        for did in sorted(self._going):
            self._report.add(
                ImportOutcome(did, WAITING, self._rows[did].files, notes=((WAITING, "it would be removed"),))
            )

    # ---- hiding

    def _hide(self) -> None:
        """Asks about all that still differs from the source. What a cut round has not reached comes
        first in the next one."""
        rows, doubtful = {did: self._rows[did] for did in self._here}, []
        for did in sorted(self._here - self._equal):
            row, planned = rows[did], self._selected.get(rows[did].at_source)
            is_left_behind = bool(row.problem) or did in self._going or did in self._postponed
            was_reached = row.did_type == CONTAINER or not self._report.is_cut
            if planned is None or is_left_behind or (was_reached and _has_changed(row, planned)):
                doubtful.append(row)
        # Nothing is shown again unless all in it is known to be as the source has it.
        hidden = [rows[did].at_source for did in self._importer.hidden() & self._here]
        causes = self._causes({*doubtful, *self._unproven_below(hidden)})
        with self._suspensions.lock:
            items = {did: rows[did] for did in self._here - self._lowered}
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
        planned_rows = (self._rows[did] for did in map(self._local, self._selected) if did in self._here)
        rows = [row for row in planned_rows if row.did not in self._equal and not row.problem]
        if causes := self._corrections.write(self._asking, rows, do_files_wait=False):
            self._store([self._rows[did]._replace(problem=cause.text) for did, cause in causes.items()])
            self._hide()

    def _would_show(self, container: PlannedDid, item: ImportedDid) -> Optional[str]:
        """Says why a container must not get its state or its new children yet: readers would get
        something that the source has taken out of them."""
        if not self._unproven_below(container.children):
            return None
        with self._database.reading() as tx:
            row = tx.rows.read_states([item.did]).get(item.did)
        is_public = row is not None and row.opendata == PUBLIC
        shown = set(container.children)
        if is_public or item.opendata is None or item.opendata.state != PUBLIC:
            shown -= set(self._row(container).children)
        causes = self._causes(self._unproven_below(shown))
        return min((cause.text for cause in causes.values() if cause.hides_parents), default=None)

    def _unproven_below(self, start: Iterable[Did]) -> list[SourceDid]:
        """Returns the collections at or below `start` that may have more here than at the
        source."""
        unproven = []
        for did in reached_from(start, self._children):
            if did in self._selected and self._local(did) in self._here and self._local(did) not in self._equal:
                planned, row = self._selected[did], self._rows[self._local(did)]
                is_changed = _has_changed(row, planned) or row.did in self._postponed
                if is_changed or row.problem or not planned.row.counts_content:
                    unproven.append(row)
        return unproven

    def _leave_or_postpone(self, planned: PlannedDid, cause: str, allowed: dict[Did, Amount]) -> None:
        """The removals at the end of the round may end the cause."""
        if self._local(planned.did) in allowed:
            self._leave(planned, FAILED, f"it stays as it is, since {cause}")
        else:
            self._postponed[self._local(planned.did)] = (planned, Amount())

    # ---- what is remembered

    def _store(self, rows: Sequence[SourceDid]) -> None:
        self._rows.update((row.did, row) for row in rows)
        self._persist(tables.put_dids, rows)

    def _drop(self, dids: set[Did]) -> None:
        self._here -= dids
        self._persist(tables.drop_dids, dids)

    def _persist(self, write: Callable[..., None], values: Any) -> None:
        if values and not self._importer.dry_run:
            with writing_unlocked(self._database.engine) as connection:
                write(connection, self._importer.source, values)


def _has_changed(row: SourceDid, planned: PlannedDid) -> bool:
    return (row.stamp, row.children) != (planned.stamp, planned.children)


def _lost(files: Sequence[Did]) -> str:
    return (
        f"the source has lost {counted(len(files), 'file')}, such as {files[0]}, which only mirrors can serve now;"
        " restore what is lost there, or accept the loss by opening and closing the dataset there"
    )


def _misfits(read: ReadDid) -> str:
    at = ", ".join(f"{counted(count, 'replica')} at {rse}" for rse, count in sorted(read.files.misfits.items()))
    return f"for {at} the source lists no address that fits a protocol of the RSE"
