"""Runs one instance: the API for peers, the gossip and the bridge, in one asyncio process. Only
this module knows all parts.

Database calls never run on the event loop. One thread writes, and others read for peers. On SQLite
Rucio needs the same write lock, so it is left free for at least as long as it was held.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import Callable, Optional, TypeVar

from sqlalchemy.exc import DBAPIError

from nsync import metrics
from nsync.clocks import wait_for_event, wall_ms
from nsync.errors import CharterChanged, ConfigError
from nsync.instance.config import Settings
from nsync.instance.open import bridge_of, check_installed, prepare_documents
from nsync.node import upkeep
from nsync.node.comparing import Comparing
from nsync.node.observing import Observing
from nsync.node.outage import OutageLog
from nsync.node.pace import Pace
from nsync.node.presence import Presence
from nsync.preservation.mirrors.job import Mirroring
from nsync.rucio_bridge.bridge import WorkReport
from nsync.rucio_bridge.capture.outbox_watch import Watch
from nsync.rucio_bridge.failures import RowsInUse
from nsync.rucio_bridge.host import database_metrics
from nsync.rucio_bridge.worker import HOLD_MS_MAX, PAUSED, Turn
from nsync.store import comparisons
from nsync.store.peers.peer_table import PeerTable
from nsync.transport.gossip import Gossip, SyncReport
from nsync.transport.http.client import over_http
from nsync.transport.http.gossip_server import server_of
from nsync.transport.http.health import Health
from nsync.transport.http.listener import Listener
from nsync.transport.peer_state import clock_problem
from nsync.transport.peer_table_writer import PeerTableWriter
from nsync.transport.ports import AsyncLog

LOG = logging.getLogger(__name__)

RETRY_PARKED_S = 30.0
"""Says how often parked facts are tried again. This is how long an operator waits at most after
removing the cause."""
FAILED_PAUSE_S = 5.0
"""Says how long the node waits after a database error before it tries again."""
SEND_S = 0.03
"""Says how long it leaves the interpreter to the gossip after it has published."""
PEERS_SHARE = 0.1
"""Says for which part of a step a node that is behind then leaves PostgreSQL's write lock free. The
pushes of peers have waited for it."""

MEET_S_MAX = 5.0
"""Says how long a starting node waits for its peers before it signs."""

APPLY_S = 0.2
"""Says how often a node that runs once applies what an exchange has brought so far."""
AUDIT_WAIT_S = 10.0
"""Limits how long a node that runs once waits for open transactions, such as autovacuum's."""

T = TypeVar("T")


class Node:
    """Runs one instance of the federation."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.bridge = bridge_of(settings)
        self._writer = ThreadPoolExecutor(1, "nsync-write", self.bridge.database.writers.claim)
        self._reader = ThreadPoolExecutor(2, "nsync-peers")
        self._receiver = ThreadPoolExecutor(2, "nsync-receive")
        self._status_reader = ThreadPoolExecutor(1, "nsync-look")
        self._watcher = ThreadPoolExecutor(1, "nsync-watch")
        self._comparer = ThreadPoolExecutor(1, "nsync-compare")
        self._planner = ThreadPoolExecutor(1, "nsync-mirror")
        self._mirroring = Mirroring(self.bridge.database, self._planner, self._writer)
        where = f"{settings.me.name} at {settings.host}:{settings.port}"
        self._presence = Presence(self.bridge.engine, self._status_reader, where)
        self._outage = OutageLog()
        self._wake = asyncio.Event()
        self._watch = Watch(
            self.bridge.engine, self._watcher, glance_s=settings.sleep_time_s, has_triggers=not settings.polling
        )
        self._pace = Pace()
        self._upkeep_s = -math.inf
        """Says when the small jobs are due again."""
        self.gossip = Gossip(
            settings.charter,
            settings.me,
            AsyncLog(self.bridge.peer_log, self._reader, self._wake.set, storing=self._receiver),
            over_http(settings.charter, settings.me, settings.key, settings.source_address, settings.egress),
            random.Random(),  # noqa: S311 - jitter, not a secret
            settings.gossip_interval_s,
        )
        self._comparing = Comparing(self.bridge, self.gossip, self._comparer, self._run_job, self._pace)
        self._observing = Observing(settings, self.bridge.engine, self.gossip, self._presence, self._status_reader)
        metrics.PEER_FAILURES.clear()  # a peer may have left while the node restarted
        self.peer_table_writer = PeerTableWriter(
            self.gossip, PeerTable(self.bridge.engine), self._status_reader, self._writer, settings.gossip_interval_s
        )

    async def run(self, stop: asyncio.Event) -> None:
        """Runs until `stop` is set."""
        with self._shutting_down():
            await self._prepare()
            with self._outage.in_force():
                await self._serve(stop)
        LOG.info("%s stopped", self.settings.me.name)

    async def _serve(self, stop: asyncio.Event) -> None:
        me, gossip = self.settings.me, self.gossip
        app = server_of(gossip).app()
        Health(self._observing.problems).add_to(app)
        listener = Listener(app, behind_proxy=me.url.startswith("https:") and self.settings.tls is None)
        try:
            port = await listener.start(self.settings.host, self.settings.port, self.settings.tls)
        except OSError as error:
            where = f"{self.settings.host}:{self.settings.port}"
            raise ConfigError(f"[nsync] listen = {where}: {error.strerror}; does a node run here already?") from error
        if self.settings.metrics is not None:
            metrics.serve(*self.settings.metrics)
        LOG.info(
            "%s listens on %s:%d for the federation %r",
            self.settings.me.name,
            self.settings.host,
            port,
            self.settings.charter.name,
        )
        work = (self.gossip.run(), self._keep_working(), self.peer_table_writer.run(), self._observing.tell_progress())
        background = [self._presence.keep_beating(), self._presence.keep_noted(), self._keep_comparing()]
        background += [self._mirroring.run(), self._watch.run(self._wake.set, self._note_change)]
        if self.settings.metrics is not None:
            background.append(self._observing.keep_checked())
        tasks = [asyncio.ensure_future(one) for one in (*work, *background)]
        stopping = asyncio.ensure_future(stop.wait())
        try:
            done, _ = await asyncio.wait([*tasks, stopping], return_when=asyncio.FIRST_COMPLETED)
            for task in done - {stopping}:
                task.result()
        finally:
            for task in (*tasks, stopping):
                task.cancel()
            await asyncio.gather(*tasks, stopping, return_exceptions=True)
            await listener.stop()
            with suppress(DBAPIError):
                await self.peer_table_writer.write()
                self._presence.note_running(ended=True)

    async def run_once(self) -> list[SyncReport]:
        """Exchanges with every peer, publishes, applies what came, and exchanges again. Returns how
        the exchanges went."""
        with self._shutting_down():
            background: list[asyncio.Future[None]] = []
            try:
                await self._prepare()
                background = [
                    asyncio.ensure_future(one)
                    for one in (self._observing.tell_progress(), self._presence.keep_beating())
                ]
                return await self._once()
            finally:
                for task in background:
                    task.cancel()
                await asyncio.gather(*background, return_exceptions=True)

    async def _once(self) -> list[SyncReport]:
        before = await self.gossip.sync_once()  # first: a restored database gets its own log back from the peers
        await self._work_until_idle()
        held_up = await self._await_audit()
        await self._compare_all()
        reports = await self._drain(before)
        await self._run_job(lambda: self.bridge.retry_parked(wall_ms()))
        await self._compare_all()
        await self._mirroring.step()
        await self.peer_table_writer.write()
        if held_up and (held_up := await self._write(self.bridge.held_up_audit)):
            raise ConfigError(f"not everything is published and applied; run this again. An audit waits: {held_up}")
        return reports

    async def _await_audit(self) -> Optional[str]:
        """Waits while open transactions hold up an audit. Describes it if they last too long."""
        end = time.monotonic() + AUDIT_WAIT_S
        while (held_up := await self._write(self.bridge.held_up_audit)) and time.monotonic() < end:
            await asyncio.sleep(APPLY_S)
            await self._work_until_idle()
        return held_up

    async def _compare_all(self) -> None:
        """Compares and counts what is due now. What changes meanwhile is left for the next run."""
        for _ in range(await self._write(self._count_due)):
            if not await self._comparing.step():
                break
        while await self._comparing.count():
            pass

    def _count_due(self) -> int:
        with self.bridge.engine.connect() as connection:
            return comparisons.tally(connection).due

    async def _drain(self, reports: Sequence[SyncReport]) -> list[SyncReport]:
        """Exchanges until everything that the peers have reported is here, or until a round brings
        nothing new. Returns the sum of all rounds.

        The peers may report more from round to round, and what they report need not exist.
        """
        while True:
            after, applied = await self._exchange_and_apply()
            reports = [
                SyncReport(two.peer, one.pulled + two.pulled, one.pushed + two.pushed, two.error)
                for one, two in zip(reports, after)
            ]
            brought = applied or any(report.pulled for report in after)
            if not (brought and await self.gossip.count_missing_ops()):
                return list(reports)

    async def _exchange_and_apply(self) -> tuple[list[SyncReport], bool]:
        """Exchanges once with every peer, and applies changesets at the same time, because only a
        limited number of segments may wait. Returns the reports, and whether something was
        applied."""
        exchanging = asyncio.ensure_future(self.gossip.sync_once())
        applied = ended = False
        try:
            while not ended:
                ended = bool((await asyncio.wait({exchanging}, timeout=APPLY_S))[0])
                applied |= await self._work_until_idle()
            return exchanging.result(), applied
        finally:
            exchanging.cancel()
            await asyncio.gather(exchanging, return_exceptions=True)

    async def _prepare(self) -> None:
        await self._write(lambda: check_installed(self.bridge, triggered=self.settings.polling is None))
        await self._write(lambda: prepare_documents(self.bridge, self.settings.key_file))
        await self._write(lambda: self.bridge.map_scopes(self.settings.scope_map))
        await self._write(lambda: self.bridge.share(self.settings.shared_scopes))
        await self._write(partial(upkeep.run, self.bridge.database, self.settings))
        await self.peer_table_writer.restore()

    @contextmanager
    def _shutting_down(self) -> Iterator[None]:
        """Ends the threads and closes the database. Running transactions are finished, and others
        do not begin."""
        try:
            yield
        finally:
            readers = (self._watcher, self._status_reader, self._reader, self._comparer, self._planner)
            for executor in (*readers, self._receiver, self._writer):
                executor.shutdown(cancel_futures=True)
            self._presence.close()
            self.bridge.database.writers.close()
            self.bridge.engine.dispose()

    async def _keep_working(self) -> None:
        if self.gossip.status():
            await wait_for_event(self.gossip.all_met, MEET_S_MAX)  # their clocks show whether the local one is right
        publish_only = False
        while True:
            self._wake.clear()
            try:
                turn = Turn.PAUSED if self._pace.wait_s(time.monotonic()) else Turn.LONG
                with self._pace.stepping(time.monotonic()):
                    worked = await self._run_job(partial(self.bridge.work, wall_ms(), publish_only, turn))
                if worked.found_captured and worked is not PAUSED:
                    others = {one.author for one in worked.applied} - {self.bridge.me.author}
                    self._pace.charge(worked.held_ms / 1000, time.monotonic(), len(others))
                await asyncio.sleep(SEND_S if worked.published else 0)
                await self._run_job(lambda: self.bridge.update_grants(self.settings.shared_scopes, wall_ms()))
                if time.monotonic() >= self._upkeep_s:
                    await self._keep_up()
            except CharterChanged:
                raise  # the whole node restarts
            except Exception as error:  # rolled back; the gossip continues, and so do publications of local users
                known = isinstance(error, (DBAPIError, RowsInUse))
                LOG.error(
                    "a transaction was rolled back and is tried again in %g s: %s",
                    FAILED_PAUSE_S,
                    error,
                    exc_info=not known,
                )
                database_metrics.FAILED_TRANSACTIONS.inc()
                self._presence.note_failure(str(error))
                await asyncio.sleep(FAILED_PAUSE_S)
                publish_only = not publish_only
                continue
            publish_only, self._pace.is_behind = False, worked.is_behind
            self._presence.note_failure("")
            self._outage.end()
            await self._leave_lock_free(worked)
            if worked is PAUSED:
                await asyncio.sleep(self._pace.wait_s(time.monotonic()))
            elif all(one.author == self.bridge.me.author for one in worked.applied):  # all captured rows are published
                await self._wait_for_work()

    async def _keep_up(self) -> None:
        self._upkeep_s = time.monotonic() + RETRY_PARKED_S
        await self._run_job(lambda: self.bridge.retry_parked(wall_ms(), HOLD_MS_MAX))
        database_metrics.PARKED_FACTS.set(await self._write(self.bridge.count_parked))
        await self._write(partial(upkeep.run, self.bridge.database, self.settings))
        await self._write(partial(upkeep.end_left_uploads, self.bridge.database))

    async def _leave_lock_free(self, worked: WorkReport) -> None:
        if self.bridge.engine.dialect.name == "sqlite":
            await asyncio.sleep(worked.held_ms / 1000)
        elif worked.is_behind:
            await asyncio.sleep(worked.held_ms / 1000 * PEERS_SHARE)

    def _note_change(self) -> None:
        self._wake.set()
        self._comparing.note_change()

    async def _keep_comparing(self) -> None:
        if self.gossip.status():
            await wait_for_event(self.gossip.all_met, MEET_S_MAX)  # it signs, too
        await self._comparing.run()

    def _record_work(self, worked: WorkReport) -> None:
        if worked.held_ms or worked.applied:
            self._comparing.wake()
        if worked.applied or worked.released:
            self._mirroring.wake()
        if worked.held_ms:
            database_metrics.WRITE_LOCK_SECONDS.observe(worked.held_ms / 1000)
        database_metrics.PUBLISHED_OPS.inc(worked.published)
        self._record_peers()
        if worked.published:
            LOG.info("published %d ops", worked.published)
            self.gossip.wake()
        if worked.applied:
            self.gossip.applied()
        for applied in worked.applied:
            name = self.bridge.charter.name_of(applied.author)
            LOG.info("applied %s %d-%d: %d entries changed", name, applied.first, applied.last, applied.changed)
            database_metrics.APPLIED_CHANGESETS.labels(author=name).inc()
            database_metrics.CHANGED_ENTRIES.labels(author=name).inc(applied.changed)
            database_metrics.VOID_STATEMENTS.labels(author=name).inc(applied.void)

    def _record_peers(self) -> None:
        for peer in self.gossip.status():
            metrics.PEER_FAILURES.labels(peer.name).set(peer.failures)

    async def _wait_for_work(self) -> None:
        """Waits until segments arrive, or the watch reports a change. Every sleep_time it checks
        whether something else is due, or the watch fails."""
        while not await wait_for_event(self._wake, self.settings.sleep_time_s):
            if not (self._watch.is_calm and self.bridge.can_rest(wall_ms()) and time.monotonic() < self._upkeep_s):
                return
            self._record_peers()

    async def _work_until_idle(self) -> bool:
        """Works until there is nothing left to do. Tells whether something was applied."""
        applied = False
        while True:
            worked = await self._run_job(lambda: self.bridge.work(wall_ms(), turn=Turn.LONG))
            applied |= bool(worked.applied)
            granted = await self._run_job(lambda: self.bridge.update_grants(self.settings.shared_scopes, wall_ms()))
            if worked.idle and granted.idle:
                return applied
            await self._leave_lock_free(worked)

    async def _run_job(self, job: Callable[[], WorkReport]) -> WorkReport:
        self.bridge.publisher.held_back = clock_problem(self.gossip.clock_ahead_ms())
        worked = await self._write(job)
        self._record_work(worked)
        return worked

    async def _write(self, job: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._writer, job)
