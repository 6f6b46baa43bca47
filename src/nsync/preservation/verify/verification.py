"""Runs `nsync verify`: one round, or rounds without end.

A round checks the suspect files, then the datasets that are due, and signs the results. Everything
that it needs to go on is in the database, so several workers can share a run.
"""

from __future__ import annotations

import time
from collections.abc import Generator, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Callable, Optional

from rucio.common.config import Config

from nsync.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.errors import CharterChanged, ConfigError
from nsync.instance import config, systemd
from nsync.instance.clock_guard import clock_problem_here
from nsync.instance.open import bridge_of
from nsync.preservation.verify import local_copies, plan, progress, signed_results, suspects
from nsync.preservation.verify.bad_copies import HELD, BadCopy
from nsync.preservation.verify.credentials import StorageAccess, operator_access
from nsync.preservation.verify.local_copies import NEVER_ASKED
from nsync.preservation.verify.pages import BEAT_S, Page, SharedChecks, VerifyWorker
from nsync.preservation.verify.plan import VerifyJob, VerifyScope
from nsync.preservation.verify.probe import Prober
from nsync.preservation.verify.probe_pool import Halt, ProbePool
from nsync.preservation.verify.progress import CheckProgress, OpenRun, Verified
from nsync.preservation.verify.repair import report_of
from nsync.preservation.verify.request import BadReplicaReport, Unchecked, VerifyReport, VerifyRequest, VerifyWatcher
from nsync.preservation.verify.scan import Scan
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.bridge import Bridge
from nsync.store.sql.transactions import retried

LISTED_MAX = 1000
"""Limits the bad replicas that a report names. It counts all."""
SIGNED_AT_ONCE = 50
"""Limits the results in one changeset: each may have 50 kB."""
TICK_MS = 1000 * BEAT_S
"""How often a run signs what is done, and notes that it is at work."""
ROUND_MS = 900_000
"""After how long a continuous run looks for reports and new data again."""
LOOK_S = 60.0
"""How long it waits when nothing is due."""
OTHERS_S = 0.5
"""How often a single run looks whether the other workers have finished their last pages."""
PLANNING_SHARE = 0.05
"""Limits the share of its time in which it looks for work in the database."""
HALTED_MS = 600_000
"""After how long it asks again for an RSE that was down, and for bad files that were too many."""
UNREPAIRED_MS = 3_600_000
"""After how long it tries a repair again. That reads the file at each holder."""


def verify(wanted: VerifyRequest, watcher: VerifyWatcher) -> Generator[VerifyReport, None, None]:
    """Checks the instance that rucio.cfg names, and yields the report of each round. Raises
    ConfigError. If the charter changes, the run goes on with the new one."""
    while True:
        try:
            bridge = bridge_of(settings := config.read())
            access, clock_problem = operator_access(bridge.me.url), partial(clock_problem_here, bridge.engine, settings)
            yield from Verification(bridge, wanted, watcher, access, clock_problem=clock_problem).rounds()
            return
        except CharterChanged:
            wanted = wanted._replace(restart=False)


def unit_text(wanted: VerifyRequest) -> str:
    """Returns the unit by which systemd runs a continuous run. Raises ConfigError."""
    settings = config.read()
    with bridge_of(settings).database.reading() as tx:
        plan.scope_of(tx, wanted)
    return systemd.verify_unit_text(Path(Config().configfile), settings.key_file, wanted.arguments)


class _Sums:
    """Adds up the checks of a round."""

    def __init__(self) -> None:
        self.files = self.bytes = self.bad = 0
        self.by_checksum = False
        self.unchecked: dict[tuple[str, str], Unchecked] = {}

    def add(self, job: VerifyJob, check: Optional[CheckProgress], halt: Optional[Halt] = None) -> None:
        """Adds one check. `halt` says why its rest was not checked."""
        check = check or CheckProgress(0)
        self.files, self.bytes, self.bad = self.files + check.files, self.bytes + check.bytes, self.bad + check.bad
        self.by_checksum |= check.by_checksum
        left_out = list(check.left_out)
        if halt is not None and not check.is_done:
            rest = job.share.files - check.files - sum(part.files for part in left_out)
            left_out.append(progress.LeftOut(halt.cause, max(1, rest), halt.text))
        for cause, files, text in left_out:
            before = self.unchecked.get((job.rse.name, cause), Unchecked(job.rse.name, cause, 0, text))
            self.unchecked[job.rse.name, cause] = before._replace(files=before.files + files)


class Verification:
    """Holds one run."""

    def __init__(
        self,
        bridge: Bridge,
        wanted: VerifyRequest,
        watcher: VerifyWatcher,
        access: Optional[StorageAccess] = None,
        now_ms: Callable[[], int] = wall_ms,
        clock_problem: Optional[Callable[[], Optional[str]]] = None,
    ) -> None:
        self._clock_problem = clock_problem
        self._database, self._publisher = bridge.database, bridge.publisher
        self._wanted, self._watcher, self._access, self._now_ms = wanted, watcher, access, now_ms
        self._began_ms = self._ticked_ms = self._started_ms = now_ms()
        self._halts: dict[str, tuple[int, Halt]] = {}
        """The RSEs that earlier rounds have given up, and when."""
        self._answered: set[suspects.OpenReport] = set()
        self._planning_s = 0.0
        self._worker = VerifyWorker(wanted.key)
        self._last_suspect: Optional[BadCopy] = None
        """After which known bad file the next round goes on, if this one had no time for all."""
        self._round_ms = self._started_ms
        self._reported: dict[tuple[Did, str], int] = {}
        """When others have last found bad files of a dataset at an RSE here."""

    def rounds(self) -> Iterator[VerifyReport]:
        """Yields the report of the one round, or of each round of a continuous run."""
        self._begin()
        try:
            if self._wanted.every_s is not None:
                yield from self._without_end(self._wanted.every_s)
            report = self._round()
            self._end()
        finally:
            self._worker.leave(self._database)
        yield report

    def _without_end(self, every_s: float) -> Iterator[VerifyReport]:
        try:
            while True:
                began_ms = self._now_ms()
                yield self._round()
                if self._now_ms() - began_ms < ROUND_MS:
                    self._rest(
                        max(min(LOOK_S, every_s, self._wanted.repair_after_s), self._planning_s / PLANNING_SHARE)
                    )
        except (KeyboardInterrupt, GeneratorExit):  # it was meant to end, so `status` shall not miss it
            self._end()
            raise

    # ---- the run

    @retried
    def _begin(self) -> None:
        with self._database.reading() as tx:
            if not self._database.is_known(tx):
                raise ConfigError(f"nothing is verified: {self._database.unknown_schema}")
            for text in plan.parts_left_out(tx, self._wanted.names):
                self._watcher.warn(text)
            plan.scope_of(tx, self._wanted)
        with self._database.writing() as tx:  # so that workers which start together agree
            before = next((run for run in progress.open_runs(tx.connection) if run.key == self._wanted.key), None)
            if self._wanted.restart or self._wanted.is_continuous:
                before = None
            if before is not None:
                self._began_ms = before.began_ms
            self._note_run(tx)
        if before is not None:
            since = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(before.began_ms // 1000))
            self._watcher.note(f"Resuming the run that began at {since} UTC. --restart starts from the beginning.")

    def _note_run(self, tx: RucioTransaction) -> None:
        self._ticked_ms = self._now_ms()
        progress.note_run(
            tx.connection,
            OpenRun(self._wanted.key, self._wanted.command, self._began_ms, self._ticked_ms, self._wanted.by_reading),
        )
        self._worker.beat(tx.session)

    @retried
    def _end(self) -> None:
        """Forgets this run. One that has checked everything also ends those that were left."""
        is_all = not (self._wanted.names or self._wanted.rses) and not self._wanted.is_continuous
        with self._database.writing() as tx:
            left = [run for run in progress.open_runs(tx.connection) if is_all and run.seen_ms < self._began_ms]
            done = [run.key for run in left if self._wanted.by_reading or not run.by_reading]
            progress.end_runs(tx.connection, [self._wanted.key, *done])

    @retried
    def _tick(self) -> None:
        if self._now_ms() - self._ticked_ms >= TICK_MS:
            with self._database.writing() as tx:
                self._note_run(tx)
            self._sign(only_done=True)

    def _rest(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        while (left_s := until - time.monotonic()) > 0:
            time.sleep(min(left_s, TICK_MS / 1000))
            self._tick()

    def _after_ms(self, most_ms: int) -> int:
        """Returns since when a continuous run does not repeat what it has tried."""
        return self._now_ms() - min(most_ms, int(1000 * (self._wanted.every_s or 0)))

    def _run_ms(self) -> int:
        """Returns the time, but none before the run began: another worker's clock may be ahead."""
        return max(self._now_ms(), self._began_ms)

    def _is_mine(self, did: Did) -> bool:
        """Tells whether this worker looks after a suspect. A single run has no later round in which
        it could take over, so it looks after all."""
        return not self._wanted.is_continuous or self._worker.is_assigned(did)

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
        wanted, database = self._wanted, self._database
        with database.reading() as tx:
            scope = plan.scope_of(tx, wanted)
        self._begin_round(scope)
        with (
            Prober(wanted.by_reading, self._access) as chosen,
            Prober(True, self._access) as reading,
            closing(ProbePool((chosen, reading), database.me.name, wanted, self._tick)) as pool,
        ):
            self._halts = {key: halt for key, halt in self._halts.items() if halt[0] > self._after_ms(HALTED_MS)}
            pool.halts.update({key: halt for key, (_, halt) in self._halts.items()})
            shared = SharedChecks(database, self._worker, self._usable, self._run_ms)
            scan = Scan(database, pool, shared, wanted, self._watcher, self._now_ms, self._tick)
            scan.run(self._reported_pages(scope))
            scan.run(self._known_bad_pages(scope, scan, pool))
            sums = self._check_datasets(scope, scan, pool, shared)
            scan.end()
        self._halts = {key: (self._now_ms(), halt) for key, halt in pool.halts.items()} | self._halts
        self._sign(only_done=False)
        return self._report(scope, sums)

    def _reported_pages(self, scope: VerifyScope) -> Iterator[Page]:
        reports = suspects.reports(self._database, scope)
        self._reported = {}
        for did, rse_id, report in reports:
            self._reported[did, rse_id] = max(report.checked_ms, self._reported.get((did, rse_id), 0))
        # Each worker reads them, since any may finish the check that answers the report.
        yield from suspects.pages_of_reports(self._database, scope, set(reports) - self._answered)
        self._answered = set(reports)

    def _known_bad_pages(self, scope: VerifyScope, scan: Scan, pool: ProbePool) -> Iterator[Page]:
        """Yields the known bad files that are due, and tries their repairs again. In a continuous
        run they get the time of one round, so that the other files are reached too."""
        repair_every_ms = min(UNREPAIRED_MS, int(1000 * self._wanted.repair_after_s))
        repaired_ms = max(self._started_ms, self._after_ms(repair_every_ms))
        held_ms = max(self._started_ms, self._after_ms(HALTED_MS))
        until_ms = self._now_ms() + ROUND_MS
        after, self._last_suspect = self._last_suspect, None
        for listed in suspects.known(self._database, scope, after):
            rse, mine = scope.rses[listed[0].rse_id], [copy for copy in listed if self._is_mine(copy.did)]
            if local_copies.never_asked(rse) is None and rse.id not in pool.halts:
                scan.repair_again(rse, suspects.to_repair_again(mine, repaired_ms))
                yield from suspects.pages_of_known(self._database, rse, mine, held_ms)
            self._tick()
            if self._wanted.is_continuous and self._now_ms() > until_ms:
                self._last_suspect = listed[-1]
                return

    def _check_datasets(self, scope: VerifyScope, scan: Scan, pool: ProbePool, shared: SharedChecks) -> _Sums:
        self._round_ms = self._now_ms()
        while True:
            sums, began = _Sums(), time.monotonic()
            listed = plan.all_jobs(self._database, scope, not self._wanted.rses, self._tick)
            jobs = plan.first(self._due(listed, sums, pool), self._reported)
            self._planning_s = time.monotonic() - began
            done = [job.resumed or CheckProgress(0) for job in jobs]
            self._watcher.planned(
                sum(job.share.files for job in jobs) - sum(check.files for check in done),
                sum(job.share.bytes for job in jobs) - sum(check.bytes for check in done),
            )
            self._do_jobs(jobs, scan, pool, shared)
            if self._wanted.is_continuous or len(jobs) < plan.JOBS_MAX:
                break
        for job in jobs:
            sums.add(job, shared.last_seen(job), pool.halts.get(job.rse.id))
        if self._wanted.names and not (self._wanted.is_continuous or jobs or sums.files or sums.unchecked):
            self._end()
            raise ConfigError("nothing is verified, as no selected RSE has a copy; 'nsync copies' shows the holders")
        return sums

    def _do_jobs(self, jobs: list[VerifyJob], scan: Scan, pool: ProbePool, shared: SharedChecks) -> None:
        """Works on the jobs with the other workers. A single run then waits for their last pages,
        since it reports on all, and must take over if one dies."""
        until_ms = self._now_ms() + max(ROUND_MS, 1000 * self._planning_s / PLANNING_SHARE)

        def goes_on(job: VerifyJob) -> bool:
            self._tick()
            is_over = self._wanted.is_continuous and self._now_ms() > until_ms
            return not (is_over or job.rse.id in pool.halts or shared.is_done(job))

        scan.look_ahead(jobs)
        scan.run(shared.pages_of(jobs, goes_on))
        while not self._wanted.is_continuous and (jobs := list(filter(goes_on, jobs))):
            time.sleep(OTHERS_S)
            self._beat()
            scan.run(shared.pages_of(jobs, goes_on))

    def _due(self, jobs: Iterator[VerifyJob], sums: _Sums, pool: ProbePool) -> Iterator[VerifyJob]:
        """Yields the jobs that are to be done, and adds up the others."""
        for job in jobs:
            check = self._usable(job.stored)
            if (never := local_copies.never_asked(job.rse)) is not None:
                sums.add(job, None, Halt(never, NEVER_ASKED[never]))
            elif check is not None and check.is_done:
                if not self._wanted.is_continuous:
                    sums.add(job, check)
            elif job.rse.id in pool.halts:
                sums.add(job, check, pool.halts[job.rse.id])
            else:
                without_checks = job.stored._replace(latest=None, whole=None, by_run={})  # saves memory
                yield job._replace(stored=without_checks, resumed=check)

    def _usable(self, stored: Verified) -> Optional[CheckProgress]:
        """Returns a stored check that counts for this run, done or not; None to begin anew."""
        for check in (stored.by_run.get(self._worker.run_key), stored.latest):
            if check is not None and self._counts(check, stored):
                return check
        return None

    def _counts(self, check: CheckProgress, stored: Verified) -> bool:
        if self._wanted.by_reading and check.by_checksum:
            return False
        if check.began_ms >= self._round_ms:
            return True
        if check.is_done and check.began_ms <= self._reported.get((stored.did, stored.rse_id), -1):
            return False
        if self._wanted.every_s is None:
            return check.began_ms >= self._began_ms and not (check.is_done and check.left_out)
        if self._wanted.restart and check.began_ms < self._started_ms:
            return False
        if not check.is_done:
            return True
        if check.left_out and not check.files and stored.tried_ms <= self._after_ms(HALTED_MS):
            return False
        return check.began_ms > self._now_ms() - 1000 * self._wanted.every_s

    def _report(self, scope: VerifyScope, sums: _Sums) -> VerifyReport:
        count, listed, stops = 0, list[BadReplicaReport](), dict[str, str]()
        for some in suspects.known(self._database, scope):
            count += len(some)
            listed += (report_of(copy, scope.rses[copy.rse_id].name) for copy in some[: LISTED_MAX - len(listed)])
            stops.update({copy.rse_id: copy.why for copy in some if copy.standing == HELD})
            self._tick()
        numbers = (sums.files, sums.bytes, sums.files - sums.bad, sums.by_checksum)
        unchecked = tuple(sorted(sums.unchecked.values()))
        return VerifyReport(*numbers, count, tuple(listed), unchecked, tuple(stops.values()))

    # ---- signing

    def _sign(self, only_done: bool) -> None:
        """Signs the results that have changed. `only_done` leaves out the datasets under way, whose
        results may change with each page."""
        with self._database.quick_read() as tx:
            if not progress.changed(tx.connection, None, 1):
                return
        if self._clock_problem is not None:  # a run can take weeks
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
        with self._database.writing_known_rucio("nothing is signed") as tx:
            rows = progress.changed(tx.connection, after, SIGNED_AT_ONCE)
            wanted = [
                verified
                for verified in rows
                if not only_done or (verified.latest is not None and verified.latest.is_done)
            ]
            signed_results.sign(tx, self._publisher, wanted, self._now_ms())
        return rows[-1] if len(rows) == SIGNED_AT_ONCE else None
