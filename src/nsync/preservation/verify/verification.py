"""Runs a verification (`nsync verify`): one round, or rounds without end.

A round checks the suspect files, then the datasets that are due, and signs the results. Everything
that it needs to resume is in the database, so several workers can share a verification.
"""

from __future__ import annotations

import time
from collections.abc import Generator, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Callable, NamedTuple, Optional

from rucio.common.config import Config

from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.errors import CharterChanged, ConfigError
from nsync.instance import config, systemd
from nsync.instance.clock_guard import clock_problem_here
from nsync.instance.open import bridge_of
from nsync.preservation.verify import local_copies, plan, progress, signed_results, suspects
from nsync.preservation.verify.bad_copies import POSTPONED, BadCopy
from nsync.preservation.verify.credentials import StorageAccess, operator_access
from nsync.preservation.verify.local_copies import NEVER_ASKED
from nsync.preservation.verify.pages import BEAT_S, Page, SharedChecks, VerifyWorker
from nsync.preservation.verify.plan import VerifyJob, VerifyScope
from nsync.preservation.verify.probe import Prober
from nsync.preservation.verify.probe_pool import Halt, ProbePool
from nsync.preservation.verify.progress import CheckProgress, OpenVerification, Verified
from nsync.preservation.verify.repair import report_of
from nsync.preservation.verify.request import BadReplicaReport, Unchecked, VerifyReport, VerifyRequest, VerifyWatcher
from nsync.preservation.verify.scan import Scan
from nsync.preservation.verify.signed_results import OpenReport
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.store.sql.transactions import retried

LISTED_MAX = 1000
"""Limits the bad replicas that a report names. It counts all."""
SIGNED_AT_ONCE = 50
"""Limits the results in one changeset: each may have 50 kB."""
TICK_MS = 1000 * BEAT_S
"""How often a worker signs what is done, and notes that it is at work."""
ROUND_MS = 900_000
"""After how long a continuous verification looks for reports and new data again."""
LOOK_S = 60.0
"""How long it waits when nothing is due."""
OTHERS_S = 0.5
"""How often a single verification looks whether the other workers have finished their last
pages."""
PLANNING_SHARE = 0.05
"""Limits the share of its time in which it looks for work in the database."""
HALTED_MS = 600_000
"""After how long it asks again for an RSE that was down, and for bad files that were too many."""
UNREPAIRED_MS = 3_600_000
"""After how long it tries a repair again. That reads the file at each holder."""


def verify(request: VerifyRequest, watcher: VerifyWatcher) -> Generator[VerifyReport, None, None]:
    """Checks the instance that rucio.cfg names, and yields the report of each round. Raises
    ConfigError. If the charter changes, the verification goes on with the new one."""
    while True:
        try:
            bridge = bridge_of(settings := config.read())
            access, clock_problem = operator_access(bridge.me.url), partial(clock_problem_here, bridge.engine, settings)
            yield from Verification(bridge, request, watcher, access, clock_problem=clock_problem).rounds()
            return
        except CharterChanged:
            request = request._replace(restart=False)


def unit_text(request: VerifyRequest) -> str:
    """Returns the unit by which systemd runs a continuous verification. Raises ConfigError."""
    settings = config.read()
    with bridge_of(settings).database.reading() as tx:
        plan.scope_of(tx, request)
    return systemd.verify_unit_text(Path(Config().configfile), settings.key_file, request.arguments)


class _RoundTotals:
    """Adds up the checks of a round."""

    def __init__(self) -> None:
        self.files = self.bytes = self.bad = 0
        self.by_checksum = False
        self.unchecked: dict[tuple[str, str], Unchecked] = {}
        """The files that were not checked, by the name of the RSE and the cause."""

    def add(self, job: VerifyJob, check: Optional[CheckProgress], halt: Optional[Halt] = None) -> None:
        """Adds the check of a job, or None if it has not begun. `halt` says why its rest was not
        checked."""
        check = check or CheckProgress(0)
        self.files += check.files
        self.bytes += check.bytes
        self.bad += check.bad
        if check.by_checksum:
            self.by_checksum = True
        left_out = list(check.left_out)
        if halt is not None and not check.is_done:
            rest = job.share.files - check.files - sum(part.files for part in left_out)
            left_out.append(progress.LeftOut(halt.cause, max(1, rest), halt.text))
        for cause, files, text in left_out:
            so_far = self.unchecked.get((job.rse.name, cause), Unchecked(job.rse.name, cause, 0, text))
            self.unchecked[job.rse.name, cause] = so_far._replace(files=so_far.files + files)


class _PastHalt(NamedTuple):
    """Says since when and why an RSE is asked no more."""

    since_ms: int
    halt: Halt


class Verification:
    """One worker's part in a verification."""

    def __init__(
        self,
        bridge: Bridge,
        request: VerifyRequest,
        watcher: VerifyWatcher,
        access: Optional[StorageAccess] = None,
        now_ms: Callable[[], int] = wall_ms,
        clock_problem: Optional[Callable[[], Optional[str]]] = None,
    ) -> None:
        self._database = bridge.database
        self._publisher = bridge.publisher
        self._request = request
        self._watcher = watcher
        self._access = access
        self._now_ms = now_ms
        self._clock_problem = clock_problem
        self._worker = VerifyWorker(request.key)

        self._started_ms = now_ms()
        """When this process started."""
        self._began_ms = self._started_ms
        """When the verification began, which is earlier if this process has resumed or joined
        it."""
        self._round_ms = self._started_ms
        """When the present round came to the datasets."""
        self._ticked_ms = self._started_ms
        self._planning_s = 0.0
        """How long the last search for due datasets took."""

        self._halts: dict[str, _PastHalt] = {}
        """The RSEs that earlier rounds have given up, by their ids."""
        self._last_suspect: Optional[BadCopy] = None
        """After which known bad file the next round goes on, if this one had no time for all."""
        self._answered: set[OpenReport] = set()
        """The reports of others whose files the last round has checked."""
        self._reported: dict[tuple[Did, str], int] = {}
        """When others have last found bad files of a dataset at an RSE here."""

    def rounds(self) -> Iterator[VerifyReport]:
        """Yields the report of the one round, or of each round of a continuous verification."""
        self._begin()
        try:
            if self._request.every_s is not None:
                yield from self._without_end(self._request.every_s)
            report = self._round()
            self._end()
        finally:
            self._worker.leave(self._database)
        yield report

    def _without_end(self, every_s: float) -> Iterator[VerifyReport]:
        """Yields the report of one round after another. It ends only with an exception."""
        try:
            while True:
                began_ms = self._now_ms()
                yield self._round()
                if self._now_ms() - began_ms < ROUND_MS:  # a longer round may have left work undone
                    look_s = min(LOOK_S, every_s, self._request.repair_after_s)
                    self._rest(max(look_s, self._planning_s / PLANNING_SHARE))
        except (KeyboardInterrupt, GeneratorExit):  # it was meant to end, so `status` shall not miss it
            self._end()
            raise

    # ---- the whole verification

    @retried
    def _begin(self) -> None:
        """Checks the request, and stores the verification. A single one resumes or joins a stored
        one with the same key, by taking over the time at which that began. One that reads replaces
        the same one that does not."""
        with self._database.reading() as tx:
            if not self._database.is_known(tx):
                raise ConfigError(f"nothing is verified: {self._database.unknown_schema}")
            for text in plan.parts_left_out(tx, self._request.names):
                self._watcher.warn(text)
            plan.scope_of(tx, self._request)  # it raises for a wrong name, before anything is stored
        with self._database.writing() as tx:  # one transaction, so that workers which start together agree
            stored = {other.key: other for other in progress.open_verifications(tx.connection)}
            resumed = None if self._request.restart or self._request.is_continuous else stored.get(self._request.key)
            if resumed is not None:
                self._began_ms = resumed.began_ms
            if self._request.by_reading:
                progress.end_verifications(tx.connection, [self._request._replace(by_reading=False).key])
            self._note_alive(tx)
        if resumed is not None:
            since = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(resumed.began_ms // 1000))
            self._watcher.note(
                f"Resuming the verification that began at {since} UTC. --restart starts from the beginning."
            )

    def _note_alive(self, tx: RucioTransaction) -> None:
        """Stores that the verification is at work, and renews this worker's heartbeat."""
        self._ticked_ms = self._now_ms()
        progress.note_verification(
            tx.connection,
            OpenVerification(
                self._request.key, self._request.command, self._began_ms, self._ticked_ms, self._request.by_reading
            ),
        )
        self._worker.beat(tx.session)

    @retried
    def _end(self) -> None:
        """Forgets this verification. One that has checked everything also ends those that stopped
        before it began, unless they read all bytes and this one did not."""
        request = self._request
        has_checked_everything = not (request.names or request.rses or request.is_continuous)
        with self._database.writing() as tx:
            ended_keys = [request.key]
            for other in progress.open_verifications(tx.connection):
                is_as_thorough = request.by_reading or not other.by_reading
                if has_checked_everything and is_as_thorough and other.seen_ms < self._began_ms:
                    ended_keys.append(other.key)
            progress.end_verifications(tx.connection, ended_keys)

    @retried
    def _tick(self) -> None:
        """Shows from time to time that this worker is alive, and signs the finished checks. All
        that waits or takes long calls it."""
        if self._now_ms() - self._ticked_ms >= TICK_MS:
            with self._database.writing() as tx:
                self._note_alive(tx)
            self._sign(only_done=True)

    def _rest(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        while (left_s := until - time.monotonic()) > 0:
            time.sleep(min(left_s, TICK_MS / 1000))
            self._tick()

    def _retry_cutoff_ms(self, wait_ms: int) -> int:
        """Returns the time before which a failed attempt is due again: `wait_ms` ago, but at most
        one interval `--every` ago. For a single verification, that is now."""
        return self._now_ms() - min(wait_ms, int(1000 * (self._request.every_s or 0)))

    def _shared_now_ms(self) -> int:
        """Returns the time, but none before the verification began: the clock of the worker that
        began it may be ahead."""
        return max(self._now_ms(), self._began_ms)

    def _is_mine(self, did: Did) -> bool:
        """Tells whether this worker looks after a suspect file. A single verification has no later
        round in which it could take over from a dead worker, so it looks after all."""
        return not self._request.is_continuous or self._worker.is_assigned(did)

    # ---- a round

    @retried
    def _begin_round(self, scope: plan.VerifyScope) -> None:
        with self._database.writing() as tx:
            progress.forget_what_is_not_public(tx.connection, but=scope.not_public)
            self._worker.beat(tx.session)

    @retried
    def _beat(self) -> None:
        with self._database.writing() as tx:
            self._worker.beat(tx.session)

    def _round(self) -> VerifyReport:
        """Checks the suspect files and the datasets that are due, and signs the results."""
        with self._database.reading() as tx:
            scope = plan.scope_of(tx, self._request)
        self._begin_round(scope)
        with (
            Prober(self._request.by_reading, self._access) as chosen,
            Prober(True, self._access) as reading,
            closing(ProbePool((chosen, reading), self._database.me.name, self._request, self._tick)) as pool,
        ):
            self._carry_over_halts(pool)
            shared = SharedChecks(self._database, self._worker, self._usable, self._shared_now_ms)
            scan = Scan(self._database, pool, shared, self._request, self._watcher, self._now_ms, self._tick)
            scan.run(self._reported_pages(scope))
            # The check of a dataset counts a known bad file as bad without asking for it. So these
            # are asked for first, and those that are intact again are forgotten.
            scan.run(self._known_bad_pages(scope, scan, pool))
            totals = self._check_datasets(scope, scan, pool, shared)
            scan.end()
        for rse_id, halt in pool.halts.items():
            self._halts.setdefault(rse_id, _PastHalt(self._now_ms(), halt))
        self._sign(only_done=False)
        return self._report(scope, totals)

    def _carry_over_halts(self, pool: ProbePool) -> None:
        """Tells the pool which RSEs were down so recently that they are not asked yet."""
        for rse_id, past in list(self._halts.items()):
            if past.since_ms > self._retry_cutoff_ms(HALTED_MS):
                pool.halts[rse_id] = past.halt
            else:
                del self._halts[rse_id]

    def _reported_pages(self, scope: VerifyScope) -> Iterator[Page]:
        """Yields the files that others have found bad here, unless the last round has read them."""
        reports = suspects.reports(self._database, scope)
        self._reported = signed_results.last_reported_ms(reports)
        # Each worker reads them, since any may finish the check that answers the report.
        yield from suspects.pages_of_reports(self._database, scope, set(reports) - self._answered)
        self._answered = set(reports)

    def _known_bad_pages(self, scope: VerifyScope, scan: Scan, pool: ProbePool) -> Iterator[Page]:
        """Yields the known bad files that are due, and tries their repairs again. In a continuous
        verification they get the time of one round, so that the other files are reached too."""
        repair_every_ms = min(UNREPAIRED_MS, int(1000 * self._request.repair_after_s))
        # What was last tried before this process started is due at once.
        repair_cutoff_ms = max(self._started_ms, self._retry_cutoff_ms(repair_every_ms))
        check_cutoff_ms = max(self._started_ms, self._retry_cutoff_ms(HALTED_MS))
        deadline_ms = self._now_ms() + ROUND_MS
        resume_after = self._last_suspect
        self._last_suspect = None
        for batch in suspects.known_bad(self._database, scope, resume_after):
            rse = scope.rses[batch[0].rse_id]
            mine = [copy for copy in batch if self._is_mine(copy.did)]
            if local_copies.never_asked(rse) is None and rse.id not in pool.halts:
                scan.repair_again(rse, suspects.to_repair_again(mine, repair_cutoff_ms))
                yield from suspects.pages_of_known(self._database, rse, mine, check_cutoff_ms)
            self._tick()
            if self._request.is_continuous and self._now_ms() > deadline_ms:
                self._last_suspect = batch[-1]
                return

    def _check_datasets(self, scope: VerifyScope, scan: Scan, pool: ProbePool, shared: SharedChecks) -> _RoundTotals:
        """Checks the datasets that are due, and returns the totals for the report.

        One plan has at most JOBS_MAX jobs. A single verification plans again until all are done.
        Each plan starts new totals, since it adds the finished jobs of the earlier plans itself.
        """
        self._round_ms = self._now_ms()
        while True:
            totals = _RoundTotals()
            jobs = self._plan(scope, totals, pool)
            self._do_jobs(jobs, scan, pool, shared)
            if self._request.is_continuous or len(jobs) < plan.JOBS_MAX:
                break
        for job in jobs:
            totals.add(job, shared.last_seen(job), pool.halts.get(job.rse.id))
        has_any_copy = bool(jobs or totals.files or totals.unchecked)
        if self._request.names and not self._request.is_continuous and not has_any_copy:
            self._end()
            raise ConfigError("nothing is verified, as no selected RSE has a copy; 'nsync copies' shows the holders")
        return totals

    def _plan(self, scope: VerifyScope, totals: _RoundTotals, pool: ProbePool) -> list[VerifyJob]:
        """Returns the most urgent due jobs, and tells the watcher how much of them is left. The
        jobs that are not due are added to `totals`."""
        began_s = time.monotonic()
        every_job = plan.all_jobs(self._database, scope, is_every_rse=not self._request.rses, tick=self._tick)
        jobs = plan.most_urgent(self._due(every_job, totals, pool), self._reported)
        self._planning_s = time.monotonic() - began_s
        files_left = bytes_left = 0
        for job in jobs:
            done = job.resumed or CheckProgress(0)
            files_left += job.share.files - done.files
            bytes_left += job.share.bytes - done.bytes
        self._watcher.planned(files_left, bytes_left)
        return jobs

    def _do_jobs(self, jobs: list[VerifyJob], scan: Scan, pool: ProbePool, shared: SharedChecks) -> None:
        """Works on the jobs together with the other workers. A continuous verification stops when
        the time of the round is over."""
        deadline_ms = self._now_ms() + max(ROUND_MS, 1000 * self._planning_s / PLANNING_SHARE)

        def goes_on(job: VerifyJob) -> bool:
            self._tick()
            is_over = self._request.is_continuous and self._now_ms() > deadline_ms
            return not (is_over or job.rse.id in pool.halts or shared.is_done(job))

        scan.look_ahead(jobs)
        scan.run(shared.pages_of(jobs, goes_on))
        if self._request.is_continuous:
            return
        # A single verification waits for the last pages of the other workers, since it reports on
        # all, and must take over if one dies.
        unfinished = list(filter(goes_on, jobs))
        while unfinished:
            time.sleep(OTHERS_S)
            self._beat()
            scan.run(shared.pages_of(unfinished, goes_on))
            unfinished = list(filter(goes_on, unfinished))

    def _due(self, jobs: Iterator[VerifyJob], totals: _RoundTotals, pool: ProbePool) -> Iterator[VerifyJob]:
        """Yields the jobs that are to be done, and adds the others to `totals`."""
        for job in jobs:
            check = self._usable(job.stored)
            if (never := local_copies.never_asked(job.rse)) is not None:
                totals.add(job, None, Halt(never, NEVER_ASKED[never]))
            elif check is not None and check.is_done:
                if not self._request.is_continuous:  # the report of a continuous round has only its own work
                    totals.add(job, check)
            elif job.rse.id in pool.halts:
                totals.add(job, check, pool.halts[job.rse.id])
            else:
                without_checks = job.stored._replace(latest=None, whole=None, by_verification={})  # saves memory
                yield job._replace(stored=without_checks, resumed=check)

    def _usable(self, stored: Verified) -> Optional[CheckProgress]:
        """Returns a stored check that counts for this verification, done or not; None to begin
        anew. Its own check comes before the latest one of any other."""
        for check in (stored.by_verification.get(self._worker.verification_key), stored.latest):
            if check is not None and self._counts(check, stored):
                return check
        return None

    def _counts(self, check: CheckProgress, stored: Verified) -> bool:
        """Tells whether a stored check is thorough and recent enough to be resumed, or to stand for
        a new one. The first rule that applies decides."""
        if self._request.by_reading and check.by_checksum:
            return False
        if check.began_ms >= self._round_ms:  # or a round could repeat a check without end
            return True
        reported_ms = self._reported.get((stored.did, stored.rse_id))
        if check.is_done and reported_ms is not None and check.began_ms <= reported_ms:
            return False  # only a later check answers the report
        if self._request.every_s is None:
            has_left_out_files = check.is_done and bool(check.left_out)
            return check.began_ms >= self._began_ms and not has_left_out_files
        return self._counts_continuously(check, stored, self._request.every_s)

    def _counts_continuously(self, check: CheckProgress, stored: Verified, every_s: float) -> bool:
        """Applies the further rules of `_counts` for a continuous verification."""
        if self._request.restart and check.began_ms < self._started_ms:
            return False
        if not check.is_done:
            return True
        has_checked_nothing = bool(check.left_out) and not check.files
        if has_checked_nothing and stored.tried_ms <= self._retry_cutoff_ms(HALTED_MS):
            return False  # it is tried again as soon as an RSE that was down, not after a whole interval
        return check.began_ms > self._now_ms() - 1000 * every_s

    def _report(self, scope: VerifyScope, totals: _RoundTotals) -> VerifyReport:
        """Returns the totals of a round, with all replicas in the scope that are bad now."""
        bad_files = 0
        named: list[BadReplicaReport] = []
        why_stopped_at: dict[str, str] = {}
        for batch in suspects.known_bad(self._database, scope):
            for copy in batch:
                bad_files += 1
                if len(named) < LISTED_MAX:
                    named.append(report_of(copy, scope.rses[copy.rse_id].name))
                if copy.state == POSTPONED:
                    why_stopped_at[copy.rse_id] = copy.why
            self._tick()
        return VerifyReport(
            files=totals.files,
            bytes=totals.bytes,
            right=totals.files - totals.bad,
            by_checksum=totals.by_checksum,
            bad_files=bad_files,
            bad=tuple(named),
            unchecked=tuple(sorted(totals.unchecked.values())),
            stop_reasons=tuple(why_stopped_at.values()),
        )

    # ---- signing

    def _sign(self, only_done: bool) -> None:
        """Signs the results that have changed. `only_done` leaves out the datasets under way, whose
        results may change with each page."""
        with self._database.quick_read() as tx:
            if not progress.changed(tx.connection, None, 1):
                return
        if self._clock_problem is not None:  # asked each time, since a verification can take weeks
            self._publisher.why_blocked = self._clock_problem()
        after = None
        try:
            while (after := self._sign_some(after, only_done)) is not None:
                pass
        except ConfigError as error:
            if not only_done:
                self._watcher.warn(f"the results were not published: {error}")

    @retried
    def _sign_some(self, after: Optional[Verified], only_done: bool) -> Optional[Verified]:
        """Signs the next changed results in one changeset. Returns the row after which to go on, or
        None at the end."""
        with self._database.writing_known_rucio("nothing is signed") as tx:
            rows = progress.changed(tx.connection, after, SIGNED_AT_ONCE)
            to_sign = rows
            if only_done:
                to_sign = [row for row in rows if row.latest is not None and row.latest.is_done]
            signed_results.sign(tx, self._publisher, to_sign, self._now_ms())
        return rows[-1] if len(rows) == SIGNED_AT_ONCE else None
