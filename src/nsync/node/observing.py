"""Lets the node look at itself: for its log, for /health/ready and for the metrics."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from concurrent.futures import Executor
from contextlib import suppress
from typing import Callable, Optional, TypeVar

from sqlalchemy import Engine
from sqlalchemy.exc import DBAPIError

from nsync import metrics
from nsync.clocks import wall_ms
from nsync.core.log.heads import Head
from nsync.instance.checks import LiveNode, Subject
from nsync.instance.config import PublicSettings, Settings
from nsync.monitoring.checks import outputs
from nsync.node.presence import Presence
from nsync.store.logs import progress
from nsync.store.sql import single_statements
from nsync.transport.gossip import Gossip
from nsync.transport.http.health import NO_DATABASE, Reasons
from nsync.transport.peer_state import clock_problem

LOG = logging.getLogger(__name__)

PROGRESS_S = 5.0
"""Says how often the node logs its progress while it is catching up."""
CHECK_S = 15.0
"""Says how often the checks run for the metrics. Prometheus seldom asks more often."""

T = TypeVar("T")


class Observing:
    """Reads the state of one node, in a thread that writes nothing."""

    def __init__(
        self, settings: Settings, engine: Engine, gossip: Gossip, presence: Presence, reader: Executor
    ) -> None:
        self._settings, self._engine, self._gossip = settings, engine, gossip
        self._presence, self._reader = presence, reader

    async def tell_progress(self) -> None:
        """Logs how far this node is, while it lacks something."""
        before: Optional[progress.Progress] = None
        told: Sequence[Head] = ()
        while True:
            await asyncio.sleep(PROGRESS_S)
            with suppress(DBAPIError):
                heads = progress.believed_heads(self._gossip.records(), self._settings.charter)
                if heads == told and before is not None and not before.behind:
                    continue
                told = heads
                now = await asyncio.get_running_loop().run_in_executor(self._reader, self._progress, heads)
                if before is not None and before.behind and now != before:
                    LOG.info("%s: %s", "catching up" if now.behind else "caught up", now)
                before = now

    def _progress(self, heads: Sequence[Head]) -> progress.Progress:
        with single_statements.connect(self._engine) as connection:
            return progress.progress(connection, heads)

    async def problems(self) -> Reasons:
        """Returns what this node cannot do at the moment, for GET /health/ready."""
        try:
            return await self._check(outputs.readiness)
        except DBAPIError as error:
            LOG.warning("the database does not answer: %s", error)
            return NO_DATABASE

    async def keep_checked(self) -> None:
        """Keeps the metrics of the checks up to date."""
        while True:
            try:
                await self._check(outputs.set_gauges)
            except Exception as error:  # the next round tries again
                LOG.warning("the checks for the metrics cannot run: %s", error)
                metrics.FOUND.clear()
            await asyncio.sleep(CHECK_S)

    async def _check(self, output: Callable[[Subject], T]) -> T:
        """Runs the checks of one output, with what this node knows about itself."""
        live = LiveNode(self._presence.failure, clock_problem(self._gossip.clock_ahead_ms()))

        def run() -> T:
            with self._engine.connect() as connection:
                return output(Subject(connection, wall_ms(), PublicSettings.of(self._settings), live))

        return await asyncio.get_running_loop().run_in_executor(self._reader, run)
