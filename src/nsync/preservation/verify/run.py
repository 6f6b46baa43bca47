"""Runs `nsync verify`: one round, or rounds without end.

A round checks the suspect files, then the datasets that are due, and signs the results. Everything
that it needs to go on is in the database.
"""

from __future__ import annotations

import time
from collections.abc import Generator, Iterator
from contextlib import closing
from pathlib import Path
from typing import Callable, Optional

from rucio.common.config import Config

from nsync.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.errors import CharterChanged, ConfigError
from nsync.instance import config, systemd
from nsync.instance.open import bridge_of
from nsync.preservation.verify import local_copies, plan, progress, request, signed_results, suspects
from nsync.preservation.verify.credentials import StorageAccess, operator_access
from nsync.preservation.verify.local_copies import NEVER_ASKED
from nsync.preservation.verify.plan import VerifyJob, VerifyScope
from nsync.preservation.verify.probe import Prober
from nsync.preservation.verify.probe_pool import Halt, ProbePool
from nsync.preservation.verify.progress import CheckProgress, OpenRun, Verified
from nsync.preservation.verify.repair import report_of
from nsync.preservation.verify.request import BadReplicaReport, Unchecked, VerifyReport, VerifyRequest, VerifyWatcher
from nsync.preservation.verify.scan import Scan
from nsync.rucio_bridge.bridge import Bridge
from nsync.store.peers import peer_table
from nsync.store.sql.transactions import retried
from nsync.transport.peer_state import clock_problem_from

LISTED_MAX = 1000
"""Limits the bad replicas that a report names. It counts all."""
SIGNED_AT_ONCE = 50
"""Limits the results in one changeset: each may have 50 kB."""
TICK_MS = 20_000
"""How often a run signs what is done, and notes that it is at work."""
ROUND_MS = 900_000
"""After how long a continuous run looks for reports and new data again."""
LOOK_S = 60.0
"""How long it waits when nothing is due."""
PLANNING_SHARE = 0.05
"""Limits the share of its time in which it looks for work in the database."""
HALTED_MS = 600_000
"""After how long it asks an RSE again that was down, or had too many bad files."""
UNREPAIRED_MS = 3_600_000
"""After how long it tries a repair again. That reads the file at each holder."""


def verify(wanted: VerifyRequest, watcher: VerifyWatcher) -> Generator[VerifyReport, None, None]:
    """Checks the instance that rucio.cfg names, and yields the report of each round. Raises
    ConfigError. If the charter changes, the run goes on with the new one."""
    while True:
        try:
            bridge = bridge_of(config.read())
            yield from Verification(bridge, wanted, watcher, operator_access(bridge.me.url)).rounds()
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
    ) -> None:
        self._database, self._publisher = bridge.database, bridge.publisher
        self._wanted, self._watcher, self._access, self._now_ms = wanted, watcher, access, now_ms
        self._began_ms = self._ticked_ms = self._started_ms = now_ms()
        self._halts: dict[str, tuple[int, Halt]] = {}
        """The RSEs that earlier rounds have given up, and when."""
        self._answered: set[suspects.OpenReport] = set()
        self._planning_s = 0.0

    def rounds(self) -> Iterator[VerifyReport]:
        """Yields the report of the one round, or of each round of a continuous run."""
        self._begin()
        if self._wanted.every_s is None:
            report = self._round()
            self._end()
            yield report
            return
        try:
            while True:
                began_ms = self._now_ms()
                yield self._round()
                if self._now_ms() - began_ms < ROUND_MS:
                    self._rest(max(min(LOOK_S, self._wanted.every_s), self._planning_s / PLANNING_SHARE))
        except (KeyboardInterrupt, GeneratorExit):  # it was meant to end, so `status` shall not miss it
            self._end()
            raise

    # ---- the run

    def _begin(self) -> None:
        with self._database.reading() as tx:
            if not self._database.is_known(tx):
                raise ConfigError(f"nothing is checked: {self._database.unknown_schema}")
            plan.scope_of(tx, self._wanted)
            before = next((run for run in progress.open_runs(tx.connection) if run.key == self._wanted.key), None)
        if before is not None and not self._wanted.restart and self._wanted.every_s is None:
            self._began_ms = before.began_ms
            since = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(before.began_ms // 1000))
            self._watcher.note(f"Going on with the run that began at {since} UTC. --restart begins anew.")
        self._note_run()

    def _note_run(self) -> None:
        self._ticked_ms = self._now_ms()
        with self._database.writing() as tx:
            progress.note_run(
                tx.connection, OpenRun(self._wanted.key, self._wanted.command, self._began_ms, self._ticked_ms)
            )

    def _end(self) -> None:
        """Forgets this run. One that has checked everything also ends those that were left."""
        is_all = not (self._wanted.names or self._wanted.rses) and self._wanted.every_s is None
        with self._database.writing() as tx:
            left = [run for run in progress.open_runs(tx.connection) if is_all and run.seen_ms < self._began_ms]
            done = [run.key for run in left if self._wanted.by_reading or "--read" not in run.command.split()]
            progress.end_runs(tx.connection, [self._wanted.key, *done])

    def _tick(self) -> None:
        if self._now_ms() - self._ticked_ms >= TICK_MS:
            self._note_run()
            self._sign(only_done=True)

    def _rest(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        while (left_s := until - time.monotonic()) > 0:
            time.sleep(min(left_s, TICK_MS / 1000))
            self._tick()

    def _after_ms(self, most_ms: int) -> int:
        """Returns since when a continuous run does not repeat what it has tried."""
        return self._now_ms() - min(most_ms, int(1000 * (self._wanted.every_s or 0)))

    # ---- a round

    def _round(self) -> VerifyReport:
        wanted, database = self._wanted, self._database
        with database.reading() as tx:
            scope = plan.scope_of(tx, wanted)
        with database.writing() as tx:
            progress.forget_what_is_not_public(tx.connection)
        with (
            Prober(wanted.by_reading, self._access) as chosen,
            Prober(True, self._access) as reading,
            closing(ProbePool((chosen, reading), database.me.name, wanted, self._tick)) as pool,
        ):
            self._halts = {key: halt for key, halt in self._halts.items() if halt[0] > self._after_ms(HALTED_MS)}
            pool.halts.update({key: halt for key, (_, halt) in self._halts.items()})
            scan, reports = (
                Scan(database, pool, wanted, self._watcher, self._now_ms, self._tick),
                suspects.reports(database, scope),
            )
            scan.run(suspects.pages_of_reports(database, scope, set(reports) - self._answered))
            self._answered = set(reports)
            before_ms = max(self._started_ms, self._after_ms(UNREPAIRED_MS))
            scan.run(suspects.pages_of_known(database, scope, scan.repairer, pool.halts, before_ms))
            sums = self._check_datasets(scope, scan, pool, reports)
            scan.end()
        self._halts = {key: (self._now_ms(), halt) for key, halt in pool.halts.items()} | self._halts
        self._sign(only_done=False)
        stops = [halt.text for halt in pool.halts.values() if halt.cause == request.STOPPED]
        count, bad = self._bad(scope)
        unchecked = tuple(sorted(sums.unchecked.values()))
        numbers = (sums.files, sums.bytes, sums.files - sums.bad, sums.by_checksum)
        return VerifyReport(*numbers, count, bad, unchecked, "; ".join(stops) or None)

    def _check_datasets(
        self, scope: VerifyScope, scan: Scan, pool: ProbePool, reports: list[suspects.OpenReport]
    ) -> _Sums:
        reported: dict[tuple[Did, str], int] = {}
        for did, rse_id, report in reports:
            reported[did, rse_id] = max(report.checked_ms, reported.get((did, rse_id), 0))
        round_ms = self._now_ms()
        while True:
            sums, began = _Sums(), time.monotonic()
            listed = plan.all_jobs(self._database, scope, not self._wanted.rses, self._tick)
            jobs = plan.first(self._due(listed, sums, pool, reported, round_ms), reported)
            self._planning_s = time.monotonic() - began
            until_ms = self._now_ms() + max(ROUND_MS, 1000 * self._planning_s / PLANNING_SHARE)
            done = [job.resumed or CheckProgress(0) for job in jobs]
            self._watcher.planned(
                sum(job.share.files for job in jobs) - sum(check.files for check in done),
                sum(job.share.bytes for job in jobs) - sum(check.bytes for check in done),
            )
            is_endless = self._wanted.every_s is not None
            scan.checks.clear()
            scan.run(scan.pages_of(jobs, lambda: is_endless and self._now_ms() > until_ms))  # noqa: B023 - used at once
            if is_endless or len(jobs) < plan.JOBS_MAX:
                break
        for job in jobs:
            sums.add(job, scan.checks.get((job.did, job.rse.id), job.resumed), pool.halts.get(job.rse.id))
        if self._wanted.names and not (is_endless or jobs or sums.files or sums.unchecked):
            self._end()
            raise ConfigError(
                "nothing is checked, as no RSE that was asked for has a copy; 'nsync copies' shows who has"
            )
        return sums

    def _due(
        self,
        jobs: Iterator[VerifyJob],
        sums: _Sums,
        pool: ProbePool,
        reported: dict[tuple[Did, str], int],
        round_ms: int,
    ) -> Iterator[VerifyJob]:
        """Yields the jobs that are to be done, and adds up the others."""
        is_once = self._wanted.every_s is None
        for job in jobs:
            check = self._usable(job.stored, reported.get((job.did, job.rse.id), -1), round_ms)
            if (never := local_copies.never_asked(job.rse)) is not None:
                sums.add(job, None, Halt(never, NEVER_ASKED[never]))
            elif check is not None and check.is_done:
                if is_once:
                    sums.add(job, check)
            elif job.rse.id in pool.halts:
                sums.add(job, check, pool.halts[job.rse.id])
            else:
                yield job._replace(resumed=check)

    def _usable(self, stored: Verified, reported_ms: int, round_ms: int) -> Optional[CheckProgress]:
        """Returns the stored check if it counts for this run, done or not; None to begin anew."""
        check, every_s = stored.latest, self._wanted.every_s
        if check is None or (self._wanted.by_reading and check.by_checksum):
            return None
        if check.began_ms >= round_ms:
            return check
        if every_s is None:
            is_old = check.began_ms < self._began_ms or (check.is_done and bool(check.left_out))
        else:
            has_failed = bool(check.left_out) and not check.files and stored.tried_ms <= self._after_ms(HALTED_MS)
            is_old = check.is_done and (has_failed or check.began_ms <= self._now_ms() - 1000 * every_s)
            is_old |= self._wanted.restart and check.began_ms < self._started_ms
        return None if is_old or (check.is_done and check.began_ms <= reported_ms) else check

    def _bad(self, scope: VerifyScope) -> tuple[int, tuple[BadReplicaReport, ...]]:
        count, listed = 0, list[BadReplicaReport]()
        for some in suspects.known(self._database, scope):
            count += len(some)
            listed += (report_of(copy, scope.rses[copy.rse_id].name) for copy in some[: LISTED_MAX - len(listed)])
        return count, tuple(listed)

    # ---- signing

    def _sign(self, only_done: bool) -> None:
        """Signs the results that have changed. `only_done` leaves out the datasets under way, whose
        results may change with each page."""
        with self._database.quick_read() as tx:
            if not progress.changed(tx.connection, None, 1):
                return
            self._publisher.held_back = clock_problem_from(peer_table.load(tx.connection), self._now_ms())
        after = None
        try:
            while (after := self._sign_some(after, only_done)) is not None:
                pass
        except ConfigError as error:
            if not only_done:
                self._watcher.warn(f"others are not told the results: {error}")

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
