"""Runs the main job of a node: it publishes what users have changed, and applies what peers send.

Twice a minute, a step ends with the upkeep. The upkeep writes like the rest of the step, so it runs
only after a step that has worked, and its failure shows in `nsync status` in the same way.

On SQLite Rucio needs the same write lock, so it is left free for at least as long as it was held.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from functools import partial
from typing import Callable

from sqlalchemy import exists, or_, select

from nsync.common import metrics
from nsync.common.clocks import wait_for_event, wall_ms
from nsync.instance.config import Settings
from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.node.attempts import Activity, Attempts
from nsync.node.pace import Pace
from nsync.rucio_access import failures
from nsync.rucio_access.host import database_metrics
from nsync.rucio_access.host.sidecar import is_sidecar
from nsync.rucio_access.tables import left_uploads
from nsync.rucio_bridge.capture import Watch, audit_lost_partitions
from nsync.rucio_bridge.node.bridge import HOLD_MS_MAX, Bridge, Turn, WorkReport
from nsync.store import schema, token_key
from nsync.store.logs import progress
from nsync.store.sql import sequences, single_statements
from nsync.transport.gossip import Gossip
from nsync.transport.peer_clocks import clock_problem

LOG = logging.getLogger(__name__)

UPKEEP_S = 30.0
"""How often the upkeep runs. This is how long an operator waits at most after removing the cause of
a parked fact."""
FAILED_PAUSE_S = 5.0
"""How long the node waits after a database error before it tries again."""
SEND_S = 0.03
"""How long it leaves the interpreter to the gossip after it has published."""
PEERS_SHARE = 0.1
"""For which part of a step a node that is behind then leaves PostgreSQL's write lock free. The
pushes of peers have waited for it."""

MEET_S_MAX = 5.0
"""How long a starting node waits for its peers before it signs."""


class Working:
    """Decides when the bridge works, and tells the other parts of the node what it has done."""

    def __init__(
        self,
        settings: Settings,
        bridge: Bridge,
        gossip: Gossip,
        threads: JobThreads,
        watch: Watch,
        attempts: Attempts,
    ) -> None:
        self._settings = settings
        self._bridge = bridge
        self._gossip = gossip
        self._threads = threads
        self._watch = watch
        self._attempts = attempts
        self.pace = Pace(len(gossip.status()), settings.replica_interval_s)
        self.listeners: list[Callable[[WorkReport], None]] = []
        """They get the report of each transaction."""
        self._woken = asyncio.Event()
        self._received = asyncio.Event()
        self._publish_only = False
        self._is_stopping = False
        self._next_upkeep_s = -math.inf
        self._has_retries_left = False

    def job(self) -> Job:
        """Returns the job."""
        text = f"a transaction was rolled back and will be retried in {FAILED_PAUSE_S:g} s"
        on_error = ErrorPolicy(text, Pause(FAILED_PAUSE_S), logging.ERROR, self._note_failure)
        return Job(self._step, on_error, begins_after=self.meet_peers, once=self._retry_all_parked)

    def wake(self) -> None:
        """Notes that the database has changed."""
        self._woken.set()

    def note_segments(self) -> None:
        """Notes that segments or documents have arrived."""
        self.pace.is_behind = True
        self._received.set()
        self._woken.set()

    def gathers_replicas(self) -> bool:
        """Tells whether replicas wait for more."""
        return not self._is_stopping and self.pace.gathers_replicas(time.monotonic())

    async def publish_gathered(self) -> None:
        """Publishes the replicas that wait, before the node stops."""
        self._is_stopping = True
        await self.transact(partial(self._bridge.work, wall_ms(), publish_only=True))

    async def meet_peers(self) -> None:
        """Waits for the peers before anything is signed. Their clocks show whether the local one is
        right."""
        if self._gossip.status():
            await wait_for_event(self._gossip.all_met, MEET_S_MAX)

    async def transact(self, transaction: Callable[[], WorkReport]) -> WorkReport:
        """Runs a transaction of the bridge that may sign or apply changesets."""
        self._bridge.publisher.why_blocked = clock_problem(self._gossip.clock_ahead_ms())
        peers = self._gossip.records()
        heads = progress.believed_heads(peers, self._bridge.charter)
        self._bridge.note_announced([*heads, *self._gossip.announced()], progress.offers(peers))
        self._bridge.publisher.gathers_replicas = self.gathers_replicas()
        if self._attempts.failure(Activity.STORING):
            self._bridge.note_storing_failure()
        worked = await self._threads.write(transaction)
        for listener in self.listeners:
            listener(worked)
        self._record(worked)
        return worked

    async def until_idle(self) -> bool:
        """Works until there is nothing left to do. Tells whether something was applied."""
        has_applied = False
        while True:
            worked = await self.transact(lambda: self._bridge.work(wall_ms(), turn=Turn.LONG))
            if worked.applied:
                has_applied = True
            granted = await self._update_grants()
            if rest_s := self._bridge.publisher.rest_s():  # between the parts of a withdrawal
                await asyncio.sleep(rest_s)
            elif worked.idle and granted.idle:
                return has_applied
            await self._leave_lock_free(worked)

    # ---- one step

    async def _step(self) -> Pause:
        """Publishes and applies once, updates the grants, and does the upkeep if it is due. Then
        waits until there is more to do."""
        self._woken.clear()  # first, so that a change during the step leads to another one
        self._received.clear()
        worked = await self._publish_and_apply()
        await asyncio.sleep(SEND_S if worked.published else 0)
        await self._update_grants()
        if time.monotonic() >= self._next_upkeep_s:
            await self._upkeep()
        elif self._has_retries_left:
            await self._retry(self._bridge.retry_rest)

        if self._publish_only:  # such a step does not show that changesets can be applied again
            self._publish_only = False
            self._woken.set()
        else:
            self._attempts.worked(Activity.WORKING)
        self.pace.is_behind = worked.is_behind or self._received.is_set()

        await self._leave_lock_free(worked)
        if worked.is_behind or self._has_retries_left:
            return Pause()
        if self.pace.is_waiting:  # the watch reports these rows again and again
            await wait_for_event(self._received, self.pace.wait_s(time.monotonic()))
        else:
            await self._wait_for_work()
        return Pause()

    async def _publish_and_apply(self) -> WorkReport:
        """Runs one transaction of the bridge, and tells the pace what it has cost. While the pace
        lets the changes of users wait, they stay in the outbox."""
        turn = Turn.PAUSED if self.pace.wait_s(time.monotonic()) else Turn.LONG
        worked = await self.transact(partial(self._bridge.work, wall_ms(), self._publish_only, turn))

        other_authors = {applied.author for applied in worked.applied} - {self._bridge.me.author}
        has_drained = worked.found_captured and not worked.left_captured
        took_s = worked.held_ms / 1000
        if not has_drained:
            self.pace.note_applying(other_authors, took_s)
        else:
            self.pace.note_applying(other_authors)  # before `charge`, whose interval counts these authors
            if not worked.only_replicas:
                self.pace.charge(took_s, time.monotonic())
            elif worked.published:  # the row of a transfer that has only begun makes no op
                self.pace.note_replicas(time.monotonic())
        self.pace.is_waiting = worked.left_captured and not worked.only_replicas
        return worked

    async def _update_grants(self) -> WorkReport:
        return await self.transact(lambda: self._bridge.update_grants(self._settings.shared_scopes, wall_ms()))

    async def _leave_lock_free(self, worked: WorkReport) -> None:
        if self._bridge.engine.dialect.name == "sqlite":
            await asyncio.sleep(worked.held_ms / 1000)
        elif worked.is_behind:
            await asyncio.sleep(worked.held_ms / 1000 * PEERS_SHARE)

    async def _wait_for_work(self) -> None:
        """Waits until segments arrive, or the watch reports a change. Every sleep_time it checks
        whether something else is due, or the watch fails."""
        while not await wait_for_event(self._woken, self._settings.sleep_time_s):
            can_rest = self._watch.is_calm and self._bridge.can_rest(wall_ms())
            if not can_rest or time.monotonic() >= self._next_upkeep_s:
                return
            self._record_peers()

    def _note_failure(self, error: Exception) -> None:
        database_metrics.FAILED_TRANSACTIONS.inc()
        self._attempts.failed(Activity.WORKING, failures.plain_line(error))
        # Every other attempt applies nothing, so a changeset that fails blocks no local user.
        self._publish_only = not self._publish_only

    # ---- upkeep

    async def _upkeep(self) -> None:
        self._next_upkeep_s = time.monotonic() + UPKEEP_S  # first, so that its failure does not fail each step
        await self._threads.write(self._check_sequences)
        await self._retry(self._bridge.retry_parked)
        database_metrics.PARKED_FACTS.set(await self._threads.write(self._bridge.count_parked))
        await self._threads.write(self.check_token_key_and_partitions)
        await self._threads.write(self._end_left_uploads)

    async def _retry(self, retry: Callable[[int, float], WorkReport]) -> None:
        worked = await self.transact(lambda: retry(wall_ms(), HOLD_MS_MAX))
        self._has_retries_left = worked.is_behind
        if worked.is_behind:
            await self._leave_lock_free(worked)

    async def _retry_all_parked(self) -> None:
        await self.transact(lambda: self._bridge.retry_parked(wall_ms()))

    def _check_sequences(self) -> None:
        """Finds sequences that have restarted without a new session, as behind a pooler."""
        with self._bridge.database.quick_read() as tx:
            sequences.catch_up(tx.connection)

    def check_token_key_and_partitions(self) -> None:
        """Renews the key with which Rucio's servers sign tokens, twice a day. Requests an audit if
        a partition of one of Rucio's tables is gone."""
        author, sign = self._settings.me.author, self._settings.key.sign
        with self._bridge.database.writing() as tx:
            token_key.renew(tx.connection, author, sign, wall_ms() // 1000, has_users=not is_sidecar())
            audit_lost_partitions(tx.connection)

    def _end_left_uploads(self) -> None:
        """Ends the uploads that were begun and never finished."""
        expired = [exists().where(table.c.until_ms < wall_ms()) for table in (schema.upload, schema.upload_part)]
        with single_statements.connect(self._bridge.engine) as connection:
            if not connection.execute(select(or_(*expired))).scalar():
                return
        with self._bridge.database.writing() as tx:
            if count := left_uploads.end(tx.session, wall_ms()):
                LOG.warning("%d files were never uploaded completely; Rucio's dark reaper deletes what is left", count)

    # ---- the log, the metrics and the gossip

    def _record(self, worked: WorkReport) -> None:
        """Counts and logs what a transaction has done, and tells the gossip."""
        if worked.held_ms:
            database_metrics.WRITE_LOCK_SECONDS.observe(worked.held_ms / 1000)
        database_metrics.PUBLISHED_OPS.inc(worked.published)
        self._record_peers()
        if worked.published:
            LOG.info("published %d ops", worked.published)
            self._gossip.wake()
        if worked.applied:
            self._gossip.applied()
        for applied in worked.applied:
            name = self._bridge.charter.name_of(applied.author)
            LOG.info("applied %s %d-%d: %d entries changed", name, applied.first, applied.last, applied.changed)
            database_metrics.APPLIED_CHANGESETS.labels(author=name).inc()
            database_metrics.CHANGED_ENTRIES.labels(author=name).inc(applied.changed)
            database_metrics.VOID_STATEMENTS.labels(author=name).inc(applied.void)

    def _record_peers(self) -> None:
        for peer in self._gossip.status():
            metrics.PEER_FAILURES.labels(peer.name).set(peer.failures)
