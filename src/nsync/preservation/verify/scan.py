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

from nsync.common.failpoints import failpoint
from nsync.core.namespace import checks
from nsync.core.namespace.keys import Did
from nsync.preservation.verify import bad_copies, local_copies, probe, progress
from nsync.preservation.verify.bad_copies import BadCopy
from nsync.preservation.verify.local_copies import FileCopy
from nsync.preservation.verify.pages import Page, PageClaim, SharedChecks
from nsync.preservation.verify.plan import VerifyJob
from nsync.preservation.verify.probe import Probed
from nsync.preservation.verify.probe_pool import (
    CAUSES,
    FAILURES,
    FINDINGS,
    REFERENCE_FILES_MAX,
    ProbePool,
    ignore_progress,
)
from nsync.preservation.verify.progress import CheckProgress
from nsync.preservation.verify.repair import Repairer
from nsync.preservation.verify.request import CHANGED, VerifyRequest, VerifyWatcher
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables import replica_marks
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.store.sql.transactions import retried

AHEAD_PER_THREAD = 8
"""How many files wait for each thread behind the first page."""

_WHY_CHANGED = "its replica was changed during the verification; run 'nsync verify' again"


_Answers = dict[Did, Optional[Probed]]
"""The answer of the storage for each file; None if its RSE was given up before it was asked."""


class _AskedPage(NamedTuple):
    """A page whose files are queued in the pool."""

    page: Page
    questions: dict[Did, Future[Optional[Probed]]]

    @property
    def weight(self) -> int:
        """Returns how many files it counts as in the queue. A page without questions counts as one,
        so that the queue is limited in any case."""
        return max(1, len(self.questions))


class _Verdicts(NamedTuple):
    """What the answers for a page mean, given the present rows of its replicas."""

    is_right: dict[Did, bool]
    """The files that were found intact or bad, in the order of the page."""
    bad: list[BadCopy]
    gone: set[Did]
    """The files that seemed bad, and whose replica has meanwhile ceased to be available."""

    @property
    def intact(self) -> list[Did]:
        """Returns the files that were found intact."""
        return [did for did, is_right in self.is_right.items() if is_right]


class Scan:
    """Checks the pages of one round."""

    def __init__(
        self,
        database: RucioDatabase,
        pool: ProbePool,
        shared: SharedChecks,
        request: VerifyRequest,
        watcher: VerifyWatcher,
        now_ms: Callable[[], int],
        tick: Callable[[], None],
    ) -> None:
        self._database = database
        self._pool = pool
        self._shared = shared
        self._request = request
        self._watcher = watcher
        self._now_ms = now_ms
        self._tick = tick
        self._repairer = Repairer(database, pool, request, watcher, now_ms, tick)
        self._windows: dict[str, tuple[LocalRse, BadWindow]] = {}
        """The files that were checked at each RSE since the last decision, by its id."""
        self._stops: dict[str, str] = {}
        """Why nothing more is declared at an RSE, by its id. Its files are still checked."""
        self._with_references: set[str] = set()
        """The ids of the RSEs whose stored reference files are loaded."""

    # ---- reference files

    def look_ahead(self, jobs: Iterable[VerifyJob]) -> None:
        """Takes some files from all over these jobs as reference files for their RSEs."""
        by_rse: dict[str, list[VerifyJob]] = {}
        for job in jobs:
            by_rse.setdefault(job.rse.id, []).append(job)
        for rse_id, its_jobs in by_rse.items():
            step = math.ceil(len(its_jobs) / REFERENCE_FILES_MAX)
            sample = its_jobs[::-step]  # evenly spaced, from the last job on
            with self._database.reading() as tx:
                files = [local_copies.last_file(tx, job.did, job.did_type, rse_id) for job in sample]
                copies = local_copies.in_use_at(tx.session, rse_id, [did for did in files if did is not None])
            self._pool.references(its_jobs[0].rse).far_ahead = copies

    def _load_references(self, rse: LocalRse) -> None:
        """Gives the pool the files that earlier checks found intact at an RSE, once in a round."""
        if rse.id not in self._with_references:
            self._with_references.add(rse.id)
            with self._database.reading() as tx:
                files = progress.right_files(tx.connection, rse.id, REFERENCE_FILES_MAX)
                self._pool.references(rse).right_before = local_copies.in_use_at(tx.session, rse.id, files)

    # ---- asking

    def repair_again(self, rse: LocalRse, files: Sequence[Did]) -> None:
        """Tries again to repair bad files that have passed the test for too many before."""
        self._load_references(rse)
        self._repairer.repair(rse, files)

    def run(self, pages: Iterable[Page]) -> None:
        """Checks and stores pages. It waits for the oldest page only when enough files are queued
        behind it to keep the threads busy."""
        queue: deque[_AskedPage] = deque()
        ahead_max = AHEAD_PER_THREAD * self._request.threads
        for page in pages:
            queue.append(self._ask(page))
            while _files_behind_first(queue) >= ahead_max:
                self._finish(queue.popleft())
        while queue:
            self._finish(queue.popleft())

    def _ask(self, page: Page) -> _AskedPage:
        """Queues the available files of a page that are not known to be bad."""
        self._load_references(page.rse)
        # Suspect files are not part of the planned amount, so they do not move the progress bar.
        advance = ignore_progress if page.claim is None else self._watcher.advanced
        advance(sum(copy.bytes for copy in page.copies if copy.did in page.known_bad))
        questions = {}
        for copy in page.copies:
            if copy.is_available and copy.did not in page.known_bad:
                questions[copy.did] = self._pool.ask(page.rse, copy, page.must_read, advance)
        return _AskedPage(page, questions)

    # ---- storing

    def _finish(self, asked: _AskedPage) -> None:
        """Waits for the answers of a page, stores them, and has its bad files repaired if it is
        time. They are stored first, since a bad file stops counting as a copy at once."""
        page, rse = asked.page, asked.page.rse
        answers = {did: self._pool.answer(question) for did, question in reversed(asked.questions.items())}
        verdicts = self._store(page, answers)
        failpoint("verify-page")
        _, window = self._windows.get(rse.id, (rse, BadWindow()))
        for did, is_right in verdicts.is_right.items():
            window = window.after(did, is_right)
        self._windows[rse.id] = (rse, window)
        self._decide(rse, window, is_last=False)
        self._tick()

    @retried
    def _store(self, page: Page, answers: _Answers) -> _Verdicts:
        """Stores the progress and the bad files of a page in one transaction."""
        with self._database.writing_rucio() as tx:
            verdicts = self._judge(tx, page, answers)
            if page.claim is None:
                # Only pages of suspects ask for known bad files, so only they can end a finding.
                no_longer_bad = verdicts.intact
            else:
                no_longer_bad = []
                self._store_progress(tx, page, page.claim, answers, verdicts)
            bad_copies.store(tx, page.rse.id, verdicts.bad, no_longer_bad)
            replica_marks.confirm(tx.connection, page.rse.id, verdicts.intact)
        return verdicts

    def _judge(self, tx: RucioTransaction, page: Page, answers: _Answers) -> _Verdicts:
        """Compares the answers with the present rows. A file is bad only if its row has not changed
        since the page was read, since Rucio may have deleted or rewritten it meanwhile."""
        answered = [(copy, answer) for copy in page.copies if (answer := answers.get(copy.did)) is not None]
        rows_now = local_copies.of_files(
            tx.session, [copy.did for copy, answer in answered if answer.outcome in FINDINGS]
        )
        earlier_findings = bad_copies.of(tx.connection, page.rse.id, {did for _, did in rows_now})
        verdicts = _Verdicts(is_right={}, bad=[], gone=set())
        for copy, answer in answered:
            if answer.outcome == probe.RIGHT:
                verdicts.is_right[copy.did] = True
            elif answer.outcome in FINDINGS:
                row = rows_now.get((page.rse.id, copy.did))
                if copy.is_like(row):
                    verdicts.is_right[copy.did] = False
                    verdicts.bad.append(_bad_copy(copy, answer, earlier_findings.get(copy.did), self._now_ms()))
                elif row is None or not row.is_available:
                    verdicts.gone.add(copy.did)
        return verdicts

    def _store_progress(
        self, tx: RucioTransaction, page: Page, claim: PageClaim, answers: _Answers, verdicts: _Verdicts
    ) -> None:
        """Adds a page to its check. If the storage went down during the page, it is left open
        instead, so that all its files are asked for again later."""
        halt = self._pool.halts.get(page.rse.id)
        if halt is not None and any(answer is None or answer.outcome in FAILURES for answer in answers.values()):
            self._shared.give_up(tx, claim, halt.text)
        else:
            self._shared.finish(tx, claim, lambda check: _with_page(check, page, answers, verdicts))

    # ---- too many bad files

    def end(self) -> None:
        """Decides about the bad files that still wait for more files around them."""
        for rse, window in list(self._windows.values()):
            self._decide(rse, window, is_last=True)

    def _decide(self, rse: LocalRse, window: BadWindow, is_last: bool) -> None:
        """Repairs the bad files of a window, postpones them if they are too many, or lets the
        window grow. `is_last` says that no more files come."""
        has_answer = rse.id in self._stops or self._repairer.may_all_be_lost(rse)
        if not has_answer and window.is_too_bad(self._request.bad_share, is_last):
            self._ask_for_consent(rse, window)  # this makes one of the two conditions above true
        if rse.id in self._stops:
            del self._windows[rse.id]
            self._postpone(rse, window.bad, self._stops[rse.id])
        elif self._repairer.may_all_be_lost(rse) or is_last or window.is_full:
            del self._windows[rse.id]
            self._repairer.repair(rse, window.bad)

    def _ask_for_consent(self, rse: LocalRse, window: BadWindow) -> None:
        """Asks whether so many files are really lost. Without a yes, repairs at the RSE stop."""
        text = f"{len(window.bad)} of the last {window.checked} files at {rse.name} are missing, damaged or unreadable"
        question = f"{text}. Is its disk mounted? If they are really lost: repair all bad files at {rse.name}?"
        if self._watcher.offer(question):
            self._repairer.consents.add(rse.id)
            return
        options = "--yes" if self._request.by_reading else "--no-read --yes"
        self._stops[rse.id] = (
            f"{text}, such as {window.bad[0]}, which is more than {100 * self._request.bad_share:g} %, so they are not"
            f" declared bad. If the storage is healthy and they are really lost, run 'nsync verify --rse {rse.name}"
            f" {options}'"
        )

    @retried
    def _postpone(self, rse: LocalRse, files: Sequence[Did], why: str) -> None:
        """Stores why bad files are not repaired, unless another worker has decided about them."""
        if not files:
            return
        with self._database.writing_rucio() as tx:
            postponed = []
            for copy in bad_copies.of(tx.connection, rse.id, files).values():
                if copy.state == bad_copies.FOUND:
                    postponed.append(copy._replace(state=bad_copies.POSTPONED, why=why))
            bad_copies.store(tx, rse.id, postponed)


def _files_behind_first(queue: deque[_AskedPage]) -> int:
    return sum(asked.weight for asked in queue) - queue[0].weight


def _bad_copy(copy: FileCopy, answer: Probed, earlier: Optional[BadCopy], now_ms: int) -> BadCopy:
    """Returns what to store of a replica that was found bad, perhaps not for the first time."""
    bad = BadCopy(copy.rse_id, copy.did, FINDINGS[answer.outcome], answer.reason, checked_ms=now_ms, since_ms=now_ms)
    if earlier is None or earlier.state == bad_copies.DECLARED:  # Rucio has fetched it since
        return bad
    if bad.finding == checks.MISSING:  # if it comes back, it has the fault that it had before
        bad = bad._replace(finding=earlier.finding, text=earlier.text)
    return bad._replace(since_ms=earlier.since_ms)


def _with_page(check: CheckProgress, page: Page, answers: _Answers, verdicts: _Verdicts) -> CheckProgress:
    """Adds the files of a page to the counts of a check. Replicas that have gone are not
    counted."""
    for copy in page.copies:
        if copy.did in verdicts.gone:
            continue
        answer = answers.get(copy.did)
        is_right = verdicts.is_right.get(copy.did)
        if is_right is False or copy.did in page.known_bad:
            check = check._replace(files=check.files + 1, bytes=check.bytes + copy.bytes, bad=check.bad + 1)
        elif answer is None:
            continue
        elif is_right:
            check = _with_intact_file(check, copy, answer)
        elif answer.outcome in FINDINGS:  # it seemed bad, but its row has changed
            check = check.with_left_out(CHANGED, _WHY_CHANGED)
        else:
            check = check.with_left_out(CAUSES[answer.outcome], f"{answer.text} (such as {copy.did})")
    return check


def _with_intact_file(check: CheckProgress, copy: FileCopy, answer: Probed) -> CheckProgress:
    check = check._replace(files=check.files + 1, bytes=check.bytes + copy.bytes)
    if not copy.bytes:  # an empty file has no bytes to read, and cannot show that a disk works
        return check
    by_checksum = check.by_checksum or answer.method == checks.BY_CHECKSUM
    return check._replace(by_checksum=by_checksum, right_file=copy.did)


# ---- When the bad files of an RSE may be declared, and when they are too many
#
# A disk that is not mounted answers 404 for every file. So bad files wait until enough files around
# them are checked. The share is taken over a window and not over the whole verification: a million
# right files must not hide that all files since ten minutes are missing.


WINDOW_FILES = 200
"""The number of consecutive files over which the share of bad ones is taken."""
WINDOW_FILES_MAX = 2000
"""The size at which a window ends even if its last file is bad."""
SAMPLE_FILES_MIN = 20
"""A last window with fewer files is treated as if it had this many, because one bad file out of two
says nothing about the RSE."""


class BadWindow(NamedTuple):
    """The files that were checked at an RSE since the last decision."""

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
