"""Shows others how the node is doing.

heartbeat   in Rucio's table, as Rucio's own daemons do; only operators and monitoring read it
record      in the nsync tables, for the commands: that it runs, and why it cannot work
progress    in the log, while it is catching up
checks      for /health/ready and for the metrics
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import threading
import time
from collections.abc import Awaitable, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Callable, Optional, TypeVar

from rucio.core import heartbeat
from sqlalchemy import Engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from nsync.common import metrics
from nsync.common.clocks import wall_ms
from nsync.core.log.heads import Head
from nsync.instance.checks import LiveNode, Subject
from nsync.instance.config import PublicSettings, Settings
from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause, in_background
from nsync.node.attempts import Activity, Attempts
from nsync.node.extensions import Extensions
from nsync.node.outage import DOES_NOT_ANSWER, TAKES_NO_WRITES, Outage, OutageLog, outage_of
from nsync.rucio_access.failures import first_line
from nsync.store import backlog
from nsync.store.logs import progress
from nsync.store.logs.branches import Branches
from nsync.store.peers import running_nodes
from nsync.store.peers.running_nodes import NodeRecord, this_process
from nsync.store.sql import single_statements
from nsync.transport.gossip import Gossip
from nsync.transport.http.health import NO_DATABASE, Reasons
from nsync.transport.peer_clocks import clock_problem

LOG = logging.getLogger(__name__)

EXECUTABLE = "rucio-nsync"
BEAT_S = 10
"""The time between two heartbeats. Rucio takes a daemon for dead after ten times as long."""
RETRY_S = 2.0
"""How soon the node tries again to write its record."""
PROGRESS_S = 5.0
"""How often the node logs its progress while it is catching up."""
CHECK_S = 15.0
"""How often the checks run for the metrics. Prometheus seldom asks more often."""

T = TypeVar("T")


class Observing:
    """Has the jobs that report on one node."""

    def __init__(
        self,
        settings: Settings,
        engine: Engine,
        gossip: Gossip,
        threads: JobThreads,
        status_reader: Executor,
        attempts: Attempts,
        extensions: Extensions,
    ) -> None:
        """The progress and the checks run in `status_reader`, and so share one connection."""
        self._settings = settings
        self._engine = engine
        self._gossip = gossip
        self._threads = threads
        self._status_reader = status_reader
        self._extensions = extensions
        self.outage_log = OutageLog()
        self._node_thread = threading.current_thread()
        self._hostname: Optional[str] = None
        """The host in the heartbeat, once one was written."""
        self._attempts = attempts
        # Slow checks must not delay the record, nor a waiting record the checks.
        self.recorder = ThreadPoolExecutor(1, "nsync-record")
        self._stalled_s = running_nodes.stalled_ms(engine.dialect.name) / 1000
        self._recorded_s = time.monotonic()
        """When the record was last written."""
        self._last_heads: Sequence[Head] = ()
        self._last_progress: Optional[progress.Progress] = None

    async def _in_status_thread(self, call: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._status_reader, call)

    # ---- heartbeat

    def heartbeat_job(self) -> Job:
        """Returns the job that keeps the node in Rucio's table of heartbeats."""
        pause = Pause(BEAT_S)

        async def step() -> Pause:
            await self._threads.run(self._beat)
            return pause

        on_error = ErrorPolicy("this node cannot write its heartbeat into Rucio's table", pause)
        return Job(step, on_error, repeats_in_run_once=True)

    def _beat(self) -> None:
        """Does what Rucio's HeartbeatHandler does, which takes no session."""
        settings, hostname = self._settings, self._hostname or socket.getfqdn()
        payload = f"{settings.me.name} at {settings.host}:{settings.port}"
        with Session(self._engine) as session, session.begin():
            if self._hostname is None:
                heartbeat.sanity_check(EXECUTABLE, hostname, session=session)  # removes dead daemons here
            heartbeat.live(EXECUTABLE, hostname, os.getpid(), self._node_thread, payload=payload, session=session)
        self._hostname = hostname

    def end_heartbeat(self) -> None:
        """Takes the node out of Rucio's table, since it stops regularly."""
        if self._hostname is None:
            return
        try:
            with Session(self._engine) as session, session.begin():
                heartbeat.die(EXECUTABLE, self._hostname, os.getpid(), self._node_thread, session=session)
        except Exception as error:
            LOG.warning("the heartbeat of this node stays in Rucio's table: %s", error)

    # ---- record

    def record_job(self) -> Job:
        """Returns the job that keeps the record of the node up to date."""
        self._recorded_s = time.monotonic()  # the start may have taken long
        on_error = ErrorPolicy(
            "the node cannot record that it is running", Pause(RETRY_S), logging.DEBUG, self._note_unrecorded
        )
        return Job(self._record, on_error, self._attempts.changed)

    async def _record(self) -> Pause:
        """Writes the record. If that works, the database takes writes again, so an outage may have
        ended."""
        self._attempts.changed.clear()
        await self._waiting_aloud(self.write_record())
        self._recorded_s = time.monotonic()

        if self._attempts.failure(Activity.RECORDING):  # then all writes have failed for the same reason
            self._attempts.worked(Activity.STORING)
        self._attempts.worked(Activity.RECORDING)
        if self.outage_log.is_on:
            self._retry_peers()
            if not self._attempts.failure(*Activity):
                self.outage_log.end()
        return Pause(wait_s=BEAT_S)

    async def write_record(self) -> None:
        """Writes the record in the nsync tables."""
        problem = self._attempts.failure(Activity.WORKING, Activity.STORING)
        key, key_file = running_nodes.key_id(self._settings.key.public), running_nodes.file_id(self._settings.key_file)
        record = NodeRecord(this_process(), wall_ms(), problem=problem, key=key, key_file=key_file)
        await asyncio.get_running_loop().run_in_executor(self.recorder, running_nodes.write, self._engine, record)

    async def _waiting_aloud(self, writing: Awaitable[None]) -> None:
        """Waits for a write. If the database keeps it waiting without an error, the log says so."""
        async with in_background([writing]) as (task,):
            while not task.done():
                await asyncio.wait([task], timeout=BEAT_S)
                if not task.done() and (stalled_s := self._stalled_for_s()) is not None:
                    self.outage_log.note(Outage(DOES_NOT_ANSWER, f"no write has ended for {stalled_s} s"))
            task.result()

    def _note_unrecorded(self, error: Exception) -> None:
        if (outage := outage_of(error)) is not None:
            self._attempts.failed(Activity.RECORDING, outage.reason)
            self.outage_log.note(outage)
        elif (stalled_s := self._stalled_for_s()) is not None:  # on SQLite, a long changeset locks it out before
            self.outage_log.note(Outage(TAKES_NO_WRITES, f"for {stalled_s} s: {first_line(error)}"))

    def _stalled_for_s(self) -> Optional[int]:
        """Returns the age of the record, if the node has failed for too long to renew it."""
        age_s = time.monotonic() - self._recorded_s
        return int(age_s) if age_s >= self._stalled_s else None

    def _retry_peers(self) -> None:
        """Ends the back-off after exchanges that may have failed because of the database here."""
        for peer in self._gossip.status():
            if peer.failures:
                self._gossip.reset(peer.name)

    # ---- progress

    def progress_job(self) -> Job:
        """Returns the job that logs how far this node is, while it lacks something."""
        pause = Pause(PROGRESS_S)

        async def step() -> Pause:
            with suppress(DBAPIError):  # other jobs report it
                await self._log_progress()
            return pause

        on_error = ErrorPolicy("the progress of this node is not logged", pause, logging.ERROR)
        return Job(step, on_error, begins_after=partial(asyncio.sleep, PROGRESS_S), repeats_in_run_once=True)

    async def _log_progress(self) -> None:
        """Logs how far the node has come, if it was behind at the last look and has moved since."""
        before = self._last_progress
        heads = progress.believed_heads(self._gossip.records(), self._settings.charter)
        if heads == self._last_heads and before is not None and not before.behind:
            return
        self._last_heads = heads
        now = await self._in_status_thread(partial(self._progress, heads))
        if before is not None and before.behind and now != before:
            LOG.info("%s: %s", "catching up" if now.behind else "caught up", now)
        self._last_progress = now

    def _progress(self, heads: Sequence[Head]) -> progress.Progress:
        with single_statements.connect(self._engine) as connection:
            branches = Branches(connection, self._settings.charter)
            return progress.progress(connection, branches, [*heads, *backlog.load(connection).targets])

    # ---- checks

    async def problems(self) -> Reasons:
        """Returns what this node cannot do at the moment, for GET /health/ready."""
        try:
            return await self._check(self._extensions.readiness)
        except DBAPIError as error:
            LOG.warning("the database does not answer: %s", error)
            return NO_DATABASE

    def metrics_job(self) -> Job:
        """Returns the job that keeps the metrics of the checks up to date."""
        pause = Pause(CHECK_S)

        async def step() -> Pause:
            try:
                await asyncio.wait_for(self._check(self._extensions.set_gauges), self._stalled_s)
            except asyncio.TimeoutError:
                raise asyncio.TimeoutError(f"{DOES_NOT_ANSWER} within {self._stalled_s:.0f} s") from None
            return pause

        return Job(step, ErrorPolicy("the checks for the metrics cannot run", pause, note=self._note_unchecked))

    def _note_unchecked(self, error: Exception) -> None:
        metrics.FOUND.clear()
        if isinstance(error, asyncio.TimeoutError) or outage_of(error) is not None:
            metrics.FOUND.problems = {"stalled": 1}

    async def _check(self, output: Callable[[Subject], T]) -> T:
        """Runs the checks of one output, with what this node knows about itself."""
        clock = clock_problem(self._gossip.clock_ahead_ms())
        live = LiveNode(self._attempts.failure(*Activity), clock, self._stalled_for_s())

        def run() -> T:
            with self._engine.connect() as connection:
                return output(Subject(connection, wall_ms(), PublicSettings.of(self._settings), live))

        return await self._in_status_thread(run)
