"""Checks files page by page, stores what is found, and hands bad files to the repair.

The next pages are read and asked for while the first is still being answered, so the threads are
busy also with datasets of one file. Pages are stored in their order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future
from typing import Callable, NamedTuple, Optional

from nsync.core.namespace import checks
from nsync.core.namespace.keys import Did
from nsync.failpoints import failpoint
from nsync.preservation.verify import bad_copies, local_copies, probe, progress, request
from nsync.preservation.verify.bad_copies import BadCopy
from nsync.preservation.verify.local_copies import FileCopy
from nsync.preservation.verify.plan import VerifyJob
from nsync.preservation.verify.probe import Probed
from nsync.preservation.verify.probe_pool import CAUSES, FINDINGS, Halt, ProbePool
from nsync.preservation.verify.progress import CheckProgress
from nsync.preservation.verify.repair import Repairer
from nsync.preservation.verify.request import VerifyRequest, VerifyWatcher
from nsync.rucio_bridge.database import RucioDatabase, RucioTransaction
from nsync.rucio_bridge.tables.rse_rows import LocalRse

PAGE_FILES = 200
PAGE_BYTES = 4 << 30
"""After how many bytes a page ends. A killed run checks its last pages again."""
AHEAD_PER_THREAD = 8
"""How many files wait for each thread behind the first page."""

_CHANGED = "its replica was changed during the check; run 'nsync verify' again"


class Page(NamedTuple):
    """Holds replicas at one RSE that are stored together."""

    rse: LocalRse
    copies: Sequence[FileCopy]
    known: frozenset[Did] = frozenset()
    """Those that are known to be bad. They are not asked for again."""
    job: Optional[VerifyJob] = None
    """None for single files that are suspect. These are read, whatever the operator has chosen."""
    is_last: bool = True


_Answers = dict[Did, Optional[Probed]]


class Scan:
    """Checks the pages of one round."""

    def __init__(
        self,
        database: RucioDatabase,
        pool: ProbePool,
        wanted: VerifyRequest,
        watcher: VerifyWatcher,
        now_ms: Callable[[], int],
        tick: Callable[[], None],
    ) -> None:
        self._database, self._pool, self._wanted, self._watcher = database, pool, wanted, watcher
        self._now_ms, self._tick = now_ms, tick
        self.repairer = Repairer(database, pool, watcher, now_ms, tick)
        self._windows: dict[str, tuple[LocalRse, BadWindow]] = {}
        self._consents: set[str] = set()
        self._cut: set[str] = set()
        """The RSEs of which no further page is stored."""
        self.checks: dict[tuple[Did, str], CheckProgress] = {}
        """The stored progress of the jobs that were begun."""
        self._began: dict[tuple[Did, str], int] = {}

    # ---- reading and asking

    def pages_of(self, jobs: Iterable[VerifyJob], is_over: Callable[[], bool]) -> Iterator[Page]:
        """Yields the pages of these jobs until `is_over`."""
        for job in jobs:
            after, is_last = job.resumed and job.resumed.after, False
            self._began[job.did, job.rse.id] = self._now_ms()
            while not is_last and job.rse.id not in self._pool.halts:
                if is_over():
                    return
                with self._database.reading() as tx:
                    page = _next_page(tx, job, after)
                yield page
                after, is_last = page.copies[-1].did if page.copies else after, page.is_last

    def run(self, pages: Iterable[Page]) -> None:
        """Checks and stores pages."""
        pending: deque[tuple[Page, dict[Did, Future[Optional[Probed]]]]] = deque()
        ahead_max = AHEAD_PER_THREAD * self._wanted.threads
        for page in pages:
            pending.append((page, self._ask(page)))
            while sum(max(1, len(asked)) for _, asked in pending) - max(1, len(pending[0][1])) >= ahead_max:
                self._finish(*pending.popleft())
        while pending:
            self._finish(*pending.popleft())

    def _ask(self, page: Page) -> dict[Did, Future[Optional[Probed]]]:
        advance: Callable[[int], object] = int if page.job is None else self._watcher.advanced
        advance(sum(copy.bytes for copy in page.copies if copy.did in page.known))
        wanted = (copy for copy in page.copies if copy.is_available and copy.did not in page.known)
        return {copy.did: self._pool.ask(page.rse, copy, page.job is None, advance) for copy in wanted}

    # ---- storing

    def _finish(self, page: Page, asked: dict[Did, Future[Optional[Probed]]]) -> None:
        answers = {did: self._pool.answer(future) for did, future in reversed(asked.items())}
        if page.rse.id in self._cut:
            return
        halt = self._pool.halts.get(page.rse.id)
        if halt is not None and (answered := _until_the_last_answer(page, answers)) != page.copies:
            page = page._replace(copies=answered, is_last=False)
            self._cut.add(page.rse.id)
        with self._database.writing_rucio() as tx:
            judged = self._store(tx, page, answers, halt if page.rse.id in self._cut else None)
        failpoint("verify-page")
        window = self._windows.get(page.rse.id, (page.rse, BadWindow()))[1]
        for did, is_right in judged.items():
            window = window.after(did, is_right)
        self._windows[page.rse.id] = (page.rse, window)
        self._decide(page.rse, window, is_last=False)
        self._tick()

    def _store(self, tx: RucioTransaction, page: Page, answers: _Answers, halt: Optional[Halt]) -> dict[Did, bool]:
        """Stores a page. Returns of each file that was judged whether it is right."""
        outcomes = {copy.did: answer for copy in page.copies if (answer := answers.get(copy.did)) is not None}
        now = local_copies.of_files(tx.session, [did for did, probed in outcomes.items() if probed.outcome in FINDINGS])
        judged, bad, gone = {}, [], set()
        for copy in (copy for copy in page.copies if copy.did in outcomes):
            found, row = outcomes[copy.did], now.get((page.rse.id, copy.did))
            if found.outcome == probe.RIGHT:
                judged[copy.did] = True
            elif found.outcome in FINDINGS and copy.is_like(row):
                judged[copy.did] = False
                bad.append(BadCopy(page.rse.id, copy.did, FINDINGS[found.outcome], found.text, self._now_ms()))
            elif found.outcome in FINDINGS and not (row and row.is_available):
                gone.add(copy.did)
        ended = [did for did, is_right in judged.items() if is_right] if page.job is None else []
        if page.job is not None:
            self._advance(tx, page, page.job, outcomes, judged, gone, halt)
        bad_copies.store(tx, page.rse.id, bad, ended)
        return judged

    def _advance(
        self,
        tx: RucioTransaction,
        page: Page,
        job: VerifyJob,
        outcomes: dict[Did, Probed],
        judged: dict[Did, bool],
        gone: set[Did],
        halt: Optional[Halt],
    ) -> None:
        key = (job.did, job.rse.id)
        check = self.checks.get(key) or job.resumed or CheckProgress(self._began[key], is_opened=True)
        for copy in page.copies:
            found = outcomes.get(copy.did)
            if copy.did in judged or copy.did in page.known:
                check = check._replace(files=check.files + 1, bytes=check.bytes + copy.bytes)
                if not judged.get(copy.did):
                    check = check._replace(bad=check.bad + 1)
                elif found is not None and found.method == checks.BY_CHECKSUM:
                    check = check._replace(by_checksum=True)
            elif found is not None and copy.did not in gone:
                if found.outcome in FINDINGS:
                    check = check.without(request.CHANGED, _CHANGED)
                else:
                    check = check.without(CAUSES[found.outcome], found.text)
            elif found is None and copy.is_available:
                check = check.without(*self._pool.halts[job.rse.id])
        check = check._replace(after=page.copies[-1].did if page.copies else check.after, is_done=page.is_last)
        trouble = halt.text if halt else next((left_out.text for left_out in check.left_out), None)
        progress.save(tx.connection, job.did, job.rse.id, check, trouble, self._now_ms())
        self.checks[key] = check

    # ---- the guard

    def end(self) -> None:
        """Decides about the bad files that still wait for more files around them."""
        for rse, window in list(self._windows.values()):
            self._decide(rse, window, is_last=True)

    def _decide(self, rse: LocalRse, window: BadWindow, is_last: bool) -> None:
        share = self._wanted.bad_share
        has_consent = self._wanted.has_consent or share >= 1 or rse.id in self._consents
        if not has_consent and window.is_too_bad(share, is_last):
            text = f"{len(window.bad)} of the last {window.checked} files at {rse.name} are missing or damaged"
            question = f"{text}. Is its disk mounted? If they are really lost: repair all bad files at {rse.name}?"
            if not (has_consent := bool(self._watcher.offer(question))):
                self._stop(rse, window, f"{text}, such as {window.bad[0]}, which is more than {100 * share:g} %")
                return
            self._consents.add(rse.id)
        if has_consent or is_last or window.is_full:
            del self._windows[rse.id]
            self.repairer.repair(rse, window.bad)

    def _stop(self, rse: LocalRse, window: BadWindow, text: str) -> None:
        options = "--read --yes" if self._wanted.by_reading else "--yes"
        why = (
            f"{text}, so they are not declared bad. If the storage is in order and they are really lost, run"
            f" 'nsync verify --rse {rse.name} {options}'"
        )
        self._pool.halts[rse.id] = Halt(request.STOPPED, why)
        self._cut.add(rse.id)
        del self._windows[rse.id]
        with self._database.writing_rucio() as tx:
            waiting = (copy for copy in bad_copies.of(tx.connection, rse.id, window.bad).values())
            held = [
                copy._replace(standing=bad_copies.HELD, why=why)
                for copy in waiting
                if copy.standing == bad_copies.FOUND
            ]
            bad_copies.store(tx, rse.id, held)


def _next_page(tx: RucioTransaction, job: VerifyJob, after: Optional[Did]) -> Page:
    files = local_copies.page(tx, job.did, job.did_type, job.rse.id, after, PAGE_FILES + 1)
    rows, copies, size = local_copies.of_files(tx.session, files[:PAGE_FILES]), list[FileCopy](), 0
    found = [rows[job.rse.id, did] for did in files[:PAGE_FILES] if (job.rse.id, did) in rows]
    while len(copies) < len(found) and size < PAGE_BYTES:
        copies.append(found[len(copies)])
        size += copies[-1].bytes
    known = frozenset(bad_copies.of(tx.connection, job.rse.id, [copy.did for copy in copies]))
    is_last = len(copies) == len(found) and (len(files) <= PAGE_FILES or not found)
    return Page(job.rse, local_copies.with_addresses(tx.session, copies), known, job, is_last)


def _until_the_last_answer(page: Page, answers: _Answers) -> Sequence[FileCopy]:
    """Returns the replicas of a page without those at its end that the storage did not answer for.
    The next run begins with them."""
    copies = list(page.copies)
    while copies and copies[-1].did in answers:
        found = answers[copies[-1].did]
        if found is not None and found.outcome not in (probe.DOWN, probe.REFUSED):
            break
        copies.pop()
    return copies


# ---- Decides when the bad files of an RSE may be declared, and when they are too many.
#
# A disk that is not mounted answers 404 for every file. So bad files wait until enough files around
# them are checked. The share is taken over a window and not over the run: a million right files
# must not hide that all files since ten minutes are missing.


WINDOW_FILES = 200
"""Says over how many files in a row the share is taken."""
WINDOW_FILES_MAX = 2000
"""When a window ends although its last file is bad."""
SAMPLE_FILES_MIN = 20
"""Says as how many files a smaller sample counts. One bad file of two says nothing of the RSE."""


class BadWindow(NamedTuple):
    """Holds the files that were checked at an RSE since the last decision."""

    checked: int = 0
    bad: tuple[Did, ...] = ()
    ends_right: bool = False
    """Tells whether the last file was right, so that the storage was there after the bad ones."""

    def after(self, did: Did, is_right: bool) -> BadWindow:
        """Returns the window with one more file. A bad one counts once, however often it comes."""
        if did in self.bad:
            return self
        return BadWindow(self.checked + 1, self.bad if is_right else (*self.bad, did), is_right)

    def is_too_bad(self, share: float, is_last: bool) -> bool:
        """Tells whether more than `share` is bad, whatever the rest of the window brings.
        `is_last`: no more files come."""
        return len(self.bad) > share * max(self.checked, SAMPLE_FILES_MIN if is_last else WINDOW_FILES)

    @property
    def is_full(self) -> bool:
        """Tells whether enough is known to decide."""
        return self.checked >= (WINDOW_FILES if self.ends_right else WINDOW_FILES_MAX)
