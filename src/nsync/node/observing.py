"""Shows others how the node is doing.

heartbeat   in Rucio's table, as Rucio's own daemons do; only operators and monitoring read it
record      in the nsync tables, for the commands: that it runs, and why it cannot work
progress    in the log, while it is catching up
checks      for /health/ready and for the metrics
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Sequence
from concurrent.futures import Executor
from contextlib import suppress
from functools import partial
from typing import Callable, Optional, TypeVar

from rucio.core import heartbeat
from rucio.daemons.common import HeartbeatHandler
from sqlalchemy import Engine
from sqlalchemy.exc import DBAPIError

from nsync import metrics
from nsync.clocks import wall_ms
from nsync.core.log.heads import Head
from nsync.instance.checks import LiveNode, Subject
from nsync.instance.config import PublicSettings, Settings
from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.monitoring.checks import outputs
from nsync.node.outage import OutageLog
from nsync.store import backlog
from nsync.store.logs import progress
from nsync.store.peers import running_nodes
from nsync.store.peers.running_nodes import NodeRecord, this_process
from nsync.store.sql import single_statements
from nsync.transport.gossip import Gossip
from nsync.transport.http.health import NO_DATABASE, Reasons
from nsync.transport.peer_state import clock_problem

LOG = logging.getLogger(__name__)

EXECUTABLE = "rucio-nsync"
BEAT_S = 10
"""The time between two heartbeats. Rucio takes a daemon for dead after ten times as long."""
PROGRESS_S = 5.0
"""How often the node logs its progress while it is catching up."""
CHECK_S = 15.0
"""How often the checks run for the metrics. Prometheus seldom asks more often."""

T = TypeVar("T")


class Observing:
    """Has the jobs that report on one node."""

    def __init__(
        self, settings: Settings, engine: Engine, gossip: Gossip, threads: JobThreads, status_reader: Executor
    ) -> None:
        """All but the heartbeat run in `status_reader`, and so share one connection at a time."""
        self._settings = settings
        self._engine = engine
        self._gossip = gossip
        self._threads = threads
        self._status_reader = status_reader
        self.outage_log = OutageLog()
        self._node_thread = threading.current_thread()
        self._heartbeat: Optional[HeartbeatHandler] = None
        self._failure = ""
        """Why the last transaction was rolled back; empty if it was not."""
        self._failure_changed = asyncio.Event()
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
        if self._heartbeat is None:
            handler = HeartbeatHandler(EXECUTABLE, BEAT_S)
            handler.hb_thread = self._node_thread  # the same for each beat, whichever thread sends it
            heartbeat.sanity_check(executable=EXECUTABLE, hostname=handler.hostname)  # removes dead daemons here
            self._heartbeat = handler
        settings = self._settings
        self._heartbeat.live(force_renew=True, payload=f"{settings.me.name} at {settings.host}:{settings.port}")

    def end_heartbeat(self) -> None:
        """Takes the node out of Rucio's table, since it stops regularly."""
        if self._heartbeat is None:
            return
        try:
            self._heartbeat.__exit__(None, None, None)
        except Exception as error:
            LOG.warning("the heartbeat of this node stays in Rucio's table: %s", error)

    # ---- record

    def record_job(self) -> Job:
        """Returns the job that keeps the record of the node up to date."""
        pause = Pause(wait_s=BEAT_S)

        async def step() -> Pause:
            self._failure_changed.clear()
            await self._in_status_thread(self.write_record)
            return pause

        return Job(
            step, ErrorPolicy("the node cannot record that it is running", pause, logging.DEBUG), self._failure_changed
        )

    def write_record(self, ended: bool = False) -> None:
        """Writes the record in the nsync tables."""
        running_nodes.write(self._engine, NodeRecord(this_process(), wall_ms(), ended, self._failure))

    def note_failure(self, failure: str) -> None:
        """Notes why a transaction was rolled back."""
        if failure != self._failure:
            self._failure = failure
            self._failure_changed.set()

    def note_success(self) -> None:
        """Notes that a transaction has worked."""
        self.note_failure("")
        self.outage_log.end()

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
            return progress.progress(connection, [*heads, *backlog.load(connection).targets])

    # ---- checks

    async def problems(self) -> Reasons:
        """Returns what this node cannot do at the moment, for GET /health/ready."""
        try:
            return await self._check(outputs.readiness)
        except DBAPIError as error:
            LOG.warning("the database does not answer: %s", error)
            return NO_DATABASE

    def metrics_job(self) -> Job:
        """Returns the job that keeps the metrics of the checks up to date."""
        pause = Pause(CHECK_S)

        async def step() -> Pause:
            await self._check(outputs.set_gauges)
            return pause

        return Job(
            step, ErrorPolicy("the checks for the metrics cannot run", pause, note=lambda _: metrics.FOUND.clear())
        )

    async def _check(self, output: Callable[[Subject], T]) -> T:
        """Runs the checks of one output, with what this node knows about itself."""
        live = LiveNode(self._failure, clock_problem(self._gossip.clock_ahead_ms()))

        def run() -> T:
            with self._engine.connect() as connection:
                return output(Subject(connection, wall_ms(), PublicSettings.of(self._settings), live))

        return await self._in_status_thread(run)
