"""Reads the DIDs that are due, in batches, and writes each that can be written without harm.

Suppose that the source has detached a file from atlas.open:d1, and added one to atlas.open:d2. The
first `BatchWriter` of a round writes d2. It postpones d1, since only at the end is it known how
much the whole round would take away. If that may go, a second writer reads d1 again and writes it.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Executor, Future
from dataclasses import dataclass
from typing import Optional

from nsync.common.wording import counted
from nsync.core.namespace.fields import CONTAINER, PUBLIC
from nsync.core.namespace.keys import Did
from nsync.importing.remote import removals
from nsync.importing.remote.calls import RucioCalls
from nsync.importing.remote.choice import UnfitData
from nsync.importing.remote.connection import SourceError
from nsync.importing.remote.plan import PlannedDid
from nsync.importing.remote.reading import ReadDid, Reading, SourceReader, Spool, batches, loaded
from nsync.importing.remote.report import FAILED, SKIPPED, RoundReport
from nsync.importing.remote.round_state import RoundState, RoundTerms
from nsync.importing.remote.suspensions import Suspensions
from nsync.importing.remote.tables import Amount, SourceDid
from nsync.importing.remote.taken_back import Cause
from nsync.importing.writer.items import CHANGED, CREATED, REFUSED, UNCHANGED, ImportedDid, ImportOutcome
from nsync.store.inheritance import reached_from


@dataclass(frozen=True)
class BatchWriter:
    """Goes once through a list of DIDs. It has no state of its own: the result for each DID goes
    into `state` and `report`."""

    calls: RucioCalls
    terms: RoundTerms
    report: RoundReport
    state: RoundState
    suspensions: Suspensions
    reader: SourceReader
    pool: Executor
    """Reads the next batches."""
    refuse_restored: Callable[[], None]
    """Raises SourceError once an answer has shown that the source was restored from a backup."""
    causes: Callable[[Collection[SourceDid]], Mapping[Did, Cause]]
    """Tells why some of these DIDs must not be shown to readers."""
    until_s: float
    """When the time for reading ends, by the monotonic clock."""
    allowed: Mapping[Did, Amount]
    """How much each DID may lose. Any other that would lose something is postponed."""

    def write(self, due: Sequence[PlannedDid]) -> None:
        """Writes each batch while the next ones are read."""
        ahead: deque[tuple[list[PlannedDid], Spool, Future[list[Reading]]]] = deque()

        def write_first() -> None:
            batch, spool, reading = ahead[0]
            for part in loaded(batch, reading.result(), spool):
                self._write(part)
            ahead.popleft()
            spool.close()

        try:
            for batch in self._in_time(due):
                spool = Spool()
                ahead.append((batch, spool, self.pool.submit(self.reader.read, batch, spool)))
                if len(ahead) > self.calls.connection.limits.parallel:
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
            if self.reader.given_up is not None:
                return
            row = self.state.rows.get(self.state.local(batch[0].did))
            is_retry = row is not None and bool(row.problem) and row.stamp == batch[0].stamp  # the pass is over
            if number and not is_retry and time.monotonic() > self.until_s:
                self.report.is_cut = True
                break
            yield batch
        yield from batches(planned for planned in due if planned.row.did_type == CONTAINER)

    def _write(self, batch: Sequence[tuple[PlannedDid, Reading]]) -> None:
        """Writes the DIDs of a batch that are ready, in one transaction, and stores their rows."""
        self.refuse_restored()
        self.report.done += len(batch)
        ready = []
        for planned, read in batch:
            if isinstance(read, Exception):
                self.leave(planned, FAILED if isinstance(read, SourceError) else REFUSED, str(read))
            elif self._is_ready(read):
                ready.append(read)
        # A row is stored before its DID is written, so that a later round knows of the DID and its
        # state even if this process ends in between. The empty stamp makes that round read it.
        announced = []
        for read in ready:
            row = self.state.row_of(read.planned)
            if row.did not in self.state.rows or (read.state and not row.state):
                announced.append(row._replace(state=read.state, stamp=""))
        self.state.store(announced)
        # Under the lock, a suspension that has arrived since the reading cannot be overwritten.
        with self.suspensions.lock:
            ready, suspended = self._with_suspended_parts(ready)
            outcomes = self._write_items([read.item for read in ready if read.item is not None], suspended)
        self.state.store([self._written(read, outcome) for read, outcome in zip(ready, outcomes)])

    def _with_suspended_parts(self, ready: Sequence[ReadDid]) -> tuple[list[ReadDid], list[Did]]:
        """Returns the DIDs of which it is known which parts are SUSPENDED, and these parts."""
        known, suspended = [], []
        for read in ready:
            try:
                suspended += self.suspensions.among(read.item) if read.item else []
                known.append(read)
            except (SourceError, UnfitData) as error:
                self.leave(read.planned, FAILED, f"it is not known whether some content is SUSPENDED: {error}")
        return known, suspended

    def _is_ready(self, read: ReadDid) -> bool:
        """Tells whether a DID can be written now. If not, it is left or postponed."""
        planned, state = read.planned, self.state
        if read.item is None:
            self.leave(planned, SKIPPED, read.waits)
        elif self._is_elsewhere(read):
            self.leave(planned, SKIPPED, f"it has no state, and no file at --rse {self.terms.choice.rse}")
        elif lacking := set(read.item.children) - state.here - state.equal:
            if lacking <= state.postponed.keys():
                state.postponed[read.item.did] = (planned, Amount())
            elif not self.report.is_cut:  # otherwise the child may only be waiting for the next round
                self.leave(planned, SKIPPED, f"it waits for {min(lacking)}, which is not imported", is_read=False)
        elif unchecked := self._unchecked_content(planned):
            if not self.report.is_cut:
                self._leave_or_postpone(planned, f"{min(unchecked)} in it cannot be published")
        elif cause := self._would_show(planned, read.item):
            self._leave_or_postpone(planned, cause)
        else:
            return not self._must_wait(read)
        return False

    def _unchecked_content(self, container: PlannedDid) -> list[Did]:
        """Returns the drafts here that a container would make public, although they have not passed
        the checks before publishing: they were refused, or this pass has not written them."""
        checked = self.reader.checked
        if container.did not in checked:
            return []
        unchecked = []
        for did in reached_from(container.children, self.state.plan.children):
            if did in checked and not checked[did] and self.state.local(did) not in self.state.equal:
                row = self.state.row_of(self.state.plan.selected[did])
                if row.problem or row.read_ms < self.terms.pass_ms:
                    unchecked.append(row.did)
        return unchecked

    def _write_items(self, items: Sequence[ImportedDid], suspended: Sequence[Did]) -> list[ImportOutcome]:
        """Writes items. In a dry run, a container is written without the children that earlier
        batches would have added, and its outcome says that it would gain them."""
        reduced = [item._replace(children=[did for did in item.children if did in self.state.here]) for item in items]
        outcomes = self.state.importer.write(reduced, suspended=suspended)
        for index, (item, written) in enumerate(zip(items, reduced)):
            if outcomes[index].result == UNCHANGED and len(written.children) < len(item.children):
                outcomes[index] = outcomes[index]._replace(result=CHANGED, changes=("collections added",))
        return outcomes

    def _is_elsewhere(self, read: ReadDid) -> bool:
        """Tells whether only its scope speaks for a new dataset, and it lies at other RSEs. It may
        be private, and what is published cannot be recalled."""
        planned, counts = read.planned, read.files.counts
        if planned.is_content or read.state or self.state.local(planned.did) in self.state.here:
            return False
        return planned.is_marked and 0 < counts["files"] == counts["nowhere"]

    def _must_wait(self, read: ReadDid) -> bool:
        """Tells whether a DID is not written now because it would lose something. It is then
        postponed to the end of the round, or fails if the loss is uncertain or more than
        `allowed`."""
        planned, did = read.planned, self.state.local(read.planned.did)
        if did not in self.state.here:
            return False
        try:
            going = Amount() if planned.row.did_type == CONTAINER else self._retain_lost_files(read)
        except (SourceError, UnfitData) as error:
            self.leave(planned, FAILED, f"it lacks files, and it is not known whether they are lost: {error}")
            return True
        if going.replicas and read.files.misfits:
            self.leave(planned, FAILED, f"{_misfits(read)}, so it is not known which are lost")
        elif did in self.allowed and not going.is_within(self.allowed[did]):
            self.leave(planned, FAILED, "the source has removed more of its content during this import")
        elif did not in self.allowed and (any(going) or self.state.drops_removed_child(planned)):
            self.state.postponed[did] = (planned, going)
        else:
            return False
        return True

    def _retain_lost_files(self, read: ReadDid) -> Amount:
        """Adds the files that the source has lost to those that were read. Returns what would still
        go here, which includes their replicas. Raises SourceError and UnfitData."""
        database = self.state.importer.database
        unlisted = removals.unlisted(database, self.state.local(read.planned.did), read.files)
        lost = removals.lost_files(self.calls, read, removals.source_names(self.state.scopes, unlisted.files))
        for files in removals.without_replicas(database, {did: unlisted.files[did] for did in lost}):
            read.files.add_lost(files)
        return Amount(0, len(unlisted.files) - len(read.files.lost), unlisted.replicas)

    def _written(self, read: ReadDid, outcome: ImportOutcome) -> SourceDid:
        """Reports the outcome of a DID that was given to the writer. Returns its row to store."""
        planned, counts, report = read.planned, read.files.counts, self.report
        if read.files.misfits:
            outcome = outcome._replace(notes=(*outcome.notes, ("address", f"{_misfits(read)}; they are left out")))
        if read.files.lost:
            outcome = outcome._replace(notes=(*outcome.notes, ("lost", _lost(read.files.lost))))
        report.add(outcome)
        if outcome.result == REFUSED:
            problem = "; ".join(text for _, text in outcome.notes)
            return self.state.row_of(planned)._replace(stamp=planned.stamp, problem=problem)

        self.state.equal.add(outcome.did)
        if not self.state.importer.dry_run:
            self.state.here.add(outcome.did)
        report.files += counts["files"]
        report.replicas += counts["replicas"]
        report.nowhere += counts["nowhere"]
        if outcome.result == CREATED and planned.is_marked and not (read.state or self.terms.choice.publish):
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
            read_ms=self.terms.now_ms,
        )

    def leave(self, planned: PlannedDid, result: str, reason: str, is_read: bool = True) -> None:
        """Leaves a DID as it is. Without a reason it is nothing of this source, such as open data
        of another VO."""
        row = self.state.row_of(planned)._replace(stamp=planned.stamp, problem=reason or "it is not open data")
        if reason:
            self.report.add(ImportOutcome(row.did, result, notes=((result, reason),)))
            if result == SKIPPED and planned.state == PUBLIC:  # its curator has published it, so it is asked for
                self.report.is_unfinished = True
        if row.source_scope == planned.did.scope:
            self.state.store([row._replace(read_ms=self.terms.now_ms) if result == SKIPPED and is_read else row])

    def _would_show(self, container: PlannedDid, item: ImportedDid) -> Optional[str]:
        """Says why a container must not get its state or its new children yet: readers would get
        something that the source has taken out of them."""
        if not self.state.unproven_below(container.children):
            return None
        with self.state.importer.database.reading() as tx:
            row = tx.rows.read_states([item.did]).get(item.did)
        is_public = row is not None and row.opendata == PUBLIC
        shown = set(container.children)
        if is_public or item.opendata is None or item.opendata.state != PUBLIC:
            shown -= set(self.state.row_of(container).children)
        causes = self.causes(self.state.unproven_below(shown))
        return min((cause.text for cause in causes.values() if cause.hides_parents), default=None)

    def _leave_or_postpone(self, planned: PlannedDid, cause: str) -> None:
        """The removals at the end of the round may end the cause."""
        if self.state.local(planned.did) in self.allowed:
            self.leave(planned, FAILED, f"it stays as it is, since {cause}")
        else:
            self.state.postponed[self.state.local(planned.did)] = (planned, Amount())


def _lost(files: Sequence[Did]) -> str:
    return (
        f"the source has lost {counted(len(files), 'file')}, such as {files[0]}, which only mirrors can serve now;"
        " restore what is lost there, or accept the loss by opening and closing the dataset there"
    )


def _misfits(read: ReadDid) -> str:
    at = ", ".join(f"{counted(count, 'replica')} at {rse}" for rse, count in sorted(read.files.misfits.items()))
    return f"for {at} the source lists no address that fits a protocol of the RSE"
