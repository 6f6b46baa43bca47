"""Checks files page by page, stores what is found, and hands bad files to the repair.

The next pages are read and asked for while the first is still being answered, so the threads are
busy also with datasets of one file. Pages are stored in their order.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from typing import Callable, NamedTuple, Optional

from nsync.core.namespace import checks
from nsync.core.namespace.keys import Did
from nsync.failpoints import failpoint
from nsync.preservation.verify import bad_copies, local_copies, probe, progress, request
from nsync.preservation.verify.bad_copies import BadCopy
from nsync.preservation.verify.local_copies import FileCopy
from nsync.preservation.verify.pages import Page, SharedChecks
from nsync.preservation.verify.plan import VerifyJob
from nsync.preservation.verify.probe import Probed
from nsync.preservation.verify.probe_pool import CAUSES, FAILURES, FINDINGS, REFERENCE_FILES_MAX, ProbePool
from nsync.preservation.verify.progress import CheckProgress
from nsync.preservation.verify.repair import Repairer
from nsync.preservation.verify.request import VerifyRequest, VerifyWatcher
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables import replica_marks
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.store.sql.transactions import retried

AHEAD_PER_THREAD = 8
"""How many files wait for each thread behind the first page."""

_CHANGED = "its replica was changed during the verification; run 'nsync verify' again"


_Answers = dict[Did, Optional[Probed]]


class Scan:
    """Checks the pages of one round."""

    def __init__(
        self,
        database: RucioDatabase,
        pool: ProbePool,
        shared: SharedChecks,
        wanted: VerifyRequest,
        watcher: VerifyWatcher,
        now_ms: Callable[[], int],
        tick: Callable[[], None],
    ) -> None:
        self._database, self._pool, self._wanted, self._watcher = database, pool, wanted, watcher
        self._shared, self._now_ms, self._tick = shared, now_ms, tick
        self._repairer = Repairer(database, pool, wanted, watcher, now_ms, tick)
        self._windows: dict[str, tuple[LocalRse, BadWindow]] = {}
        self._stops: dict[str, str] = {}
        """Why nothing more is declared at an RSE, by its id. Its files are still checked."""
        self._with_references: set[str] = set()

    # ---- reference files

    def look_ahead(self, jobs: Iterable[VerifyJob]) -> None:
        """Takes some files from all over these jobs as reference files."""
        by_rse: dict[str, list[VerifyJob]] = {}
        for job in jobs:
            by_rse.setdefault(job.rse.id, []).append(job)
        for rse_id, its_jobs in by_rse.items():
            step = math.ceil(len(its_jobs) / REFERENCE_FILES_MAX)
            with self._database.reading() as tx:
                files = [local_copies.last_file(tx, job.did, job.did_type, rse_id) for job in its_jobs[::-step]]
                copies = local_copies.in_use_at(tx.session, rse_id, [did for did in files if did is not None])
            self._pool.references(its_jobs[0].rse).far_ahead = copies

    def _load_references(self, rse: LocalRse) -> None:
        if rse.id not in self._with_references:
            self._with_references.add(rse.id)
            with self._database.reading() as tx:
                files = progress.right_files(tx.connection, rse.id, REFERENCE_FILES_MAX)
                self._pool.references(rse).right_before = local_copies.in_use_at(tx.session, rse.id, files)

    # ---- asking

    def repair_again(self, rse: LocalRse, files: Sequence[Did]) -> None:
        """Gives another try to bad files that the guard has let pass before."""
        self._load_references(rse)
        self._repairer.repair(rse, files)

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
        self._load_references(page.rse)
        advance: Callable[[int], object] = int if page.claim is None else self._watcher.advanced
        advance(sum(copy.bytes for copy in page.copies if copy.did in page.known))
        wanted = [copy for copy in page.copies if copy.is_available and copy.did not in page.known]
        return {copy.did: self._pool.ask(page.rse, copy, page.must_read, advance) for copy in wanted}

    # ---- storing

    def _finish(self, page: Page, asked: dict[Did, Future[Optional[Probed]]]) -> None:
        answers = {did: self._pool.answer(future) for did, future in reversed(asked.items())}
        judged = self._commit(page, answers)
        failpoint("verify-page")
        window = self._windows.get(page.rse.id, (page.rse, BadWindow()))[1]
        for did, is_right in judged.items():
            window = window.after(did, is_right)
        self._windows[page.rse.id] = (page.rse, window)
        self._decide(page.rse, window, is_last=False)
        self._tick()

    @retried
    def _commit(self, page: Page, answers: _Answers) -> dict[Did, bool]:
        with self._database.writing_rucio() as tx:
            return self._store(tx, page, answers)

    def _store(self, tx: RucioTransaction, page: Page, answers: _Answers) -> dict[Did, bool]:
        """Stores a page. Returns of each file that was judged whether it is right."""
        outcomes = {copy.did: answer for copy in page.copies if (answer := answers.get(copy.did)) is not None}
        now = local_copies.of_files(tx.session, [did for did, probed in outcomes.items() if probed.outcome in FINDINGS])
        before = bad_copies.of(tx.connection, page.rse.id, {did for _, did in now})
        judged, bad, gone = {}, [], set()
        for copy in (copy for copy in page.copies if copy.did in outcomes):
            found, row = outcomes[copy.did], now.get((page.rse.id, copy.did))
            if found.outcome == probe.RIGHT:
                judged[copy.did] = True
            elif found.outcome in FINDINGS and copy.is_like(row):
                judged[copy.did] = False
                bad.append(_bad_copy(copy, found, before.get(copy.did), self._now_ms()))
            elif found.outcome in FINDINGS and not (row and row.is_available):
                gone.add(copy.did)
        halt, ended = self._pool.halts.get(page.rse.id), []
        if page.claim is None:
            ended = [did for did, is_right in judged.items() if is_right]
        elif halt is not None and any(answer is None or answer.outcome in FAILURES for answer in answers.values()):
            self._shared.give_up(tx, page.claim, halt.text)
        else:
            counted = page._replace(copies=[copy for copy in page.copies if copy.did not in gone])
            self._shared.finish(tx, page.claim, lambda check: _with_page(check, counted, outcomes, judged))
        bad_copies.store(tx, page.rse.id, bad, ended)
        replica_marks.confirm(tx.connection, page.rse.id, [did for did, is_right in judged.items() if is_right])
        return judged

    # ---- the guard

    def end(self) -> None:
        """Decides about the bad files that still wait for more files around them."""
        for rse, window in list(self._windows.values()):
            self._decide(rse, window, is_last=True)

    def _decide(self, rse: LocalRse, window: BadWindow, is_last: bool) -> None:
        is_decided = rse.id in self._stops or self._repairer.may_all_be_lost(rse)
        if not is_decided and window.is_too_bad(self._wanted.bad_share, is_last):
            self._ask_for_consent(rse, window)
        if rse.id in self._stops:
            del self._windows[rse.id]
            self._hold(rse, window.bad, self._stops[rse.id])
        elif self._repairer.may_all_be_lost(rse) or is_last or window.is_full:
            del self._windows[rse.id]
            self._repairer.repair(rse, window.bad)

    def _ask_for_consent(self, rse: LocalRse, window: BadWindow) -> None:
        text = f"{len(window.bad)} of the last {window.checked} files at {rse.name} are missing, damaged or unreadable"
        question = f"{text}. Is its disk mounted? If they are really lost: repair all bad files at {rse.name}?"
        if self._watcher.offer(question):
            self._repairer.consents.add(rse.id)
            return
        options = "--read --yes" if self._wanted.by_reading else "--yes"
        self._stops[rse.id] = (
            f"{text}, such as {window.bad[0]}, which is more than {100 * self._wanted.bad_share:g} %, so they are not"
            f" declared bad. If the storage is healthy and they are really lost, run 'nsync verify --rse {rse.name}"
            f" {options}'"
        )

    @retried
    def _hold(self, rse: LocalRse, files: Sequence[Did], why: str) -> None:
        if not files:
            return
        with self._database.writing_rucio() as tx:
            waiting = bad_copies.of(tx.connection, rse.id, files).values()
            held = [
                copy._replace(standing=bad_copies.HELD, why=why)
                for copy in waiting
                if copy.standing == bad_copies.FOUND
            ]
            bad_copies.store(tx, rse.id, held)


def _bad_copy(copy: FileCopy, found: Probed, before: Optional[BadCopy], now_ms: int) -> BadCopy:
    """Returns what to store of a replica that was found bad, perhaps not for the first time."""
    bad = BadCopy(copy.rse_id, copy.did, FINDINGS[found.outcome], found.text, now_ms, now_ms)
    if before is None or before.standing == bad_copies.DECLARED:  # Rucio has fetched it since
        return bad
    if bad.finding == checks.MISSING:  # if it comes back, it has the fault that it had before
        bad = bad._replace(finding=before.finding, text=before.text)
    return bad._replace(since_ms=before.since_ms)


def _with_page(check: CheckProgress, page: Page, outcomes: dict[Did, Probed], judged: dict[Did, bool]) -> CheckProgress:
    """Adds the files of a page to the counts of a check."""
    for copy in page.copies:
        found = outcomes.get(copy.did)
        if copy.did in judged or copy.did in page.known:
            check = check._replace(files=check.files + 1, bytes=check.bytes + copy.bytes)
            if found is None or not judged[copy.did]:
                check = check._replace(bad=check.bad + 1)
            elif copy.bytes:
                by_checksum = check.by_checksum or found.method == checks.BY_CHECKSUM
                check = check._replace(by_checksum=by_checksum, right_file=copy.did)
        elif found is not None and found.outcome in FINDINGS:
            check = check.without(request.CHANGED, _CHANGED)
        elif found is not None:
            check = check.without(CAUSES[found.outcome], f"{found.text} (such as {copy.did})")
    return check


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
