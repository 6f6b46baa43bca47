"""Shows others that a node runs: Rucio in its table of heartbeats, and the commands in the nsync
tables, with the reason if it cannot work."""

from __future__ import annotations

import asyncio
import logging
import threading
from concurrent.futures import Executor, ThreadPoolExecutor
from typing import Optional

from rucio.core import heartbeat
from rucio.daemons.common import HeartbeatHandler
from sqlalchemy import Engine

from nsync.clocks import wait_for_event, wall_ms
from nsync.store.peers import running_nodes
from nsync.store.peers.running_nodes import NodeRecord, this_process

LOG = logging.getLogger(__name__)


class Presence:
    """Writes both records of one node again and again."""

    def __init__(self, engine: Engine, executor: Executor, payload: str) -> None:
        """`executor` writes the record in the nsync tables. `payload` is shown in Rucio's."""
        self._engine, self._executor = engine, executor
        self._heartbeat_thread = ThreadPoolExecutor(1, "nsync-beat")
        self._heartbeats = Heartbeats(payload)
        self.failure = ""
        """Says why the last transaction was rolled back; empty if it was not."""
        self._failure_changed = asyncio.Event()

    async def keep_beating(self) -> None:
        """Keeps the node visible in Rucio's table of heartbeats."""
        while True:
            await asyncio.get_running_loop().run_in_executor(self._heartbeat_thread, self._heartbeats.beat)
            await asyncio.sleep(BEAT_S)

    async def keep_noted(self) -> None:
        """Keeps it known in the nsync tables that this node runs, and whether it can work."""
        while True:
            try:
                await asyncio.get_running_loop().run_in_executor(self._executor, self.note_running)
            except Exception as error:  # the next round tries again
                LOG.debug("nobody can see that this node runs: %s", error)
            await wait_for_event(self._failure_changed, BEAT_S)
            self._failure_changed.clear()

    def note_running(self, ended: bool = False) -> None:
        """Writes the record in the nsync tables."""
        running_nodes.write(self._engine, NodeRecord(this_process(), wall_ms(), ended, self.failure))

    def note_failure(self, failure: str) -> None:
        """Notes why a transaction was rolled back, or that the next one worked."""
        if failure != self.failure:
            self.failure = failure
            self._failure_changed.set()

    def close(self) -> None:
        """Takes the node out of Rucio's table."""
        self._heartbeat_thread.shutdown(cancel_futures=True)
        self._heartbeats.die()


# ---- Writes the node into Rucio's table of heartbeats, as Rucio's own daemons do. Operators and
# monitoring read it; nothing depends on it.
#
# If a heartbeat fails, the log says so once, the next one tries again, and the node goes on.


EXECUTABLE = "rucio-nsync"
BEAT_S = 10
"""Holds the time between two heartbeats. Rucio takes a daemon for dead after ten times as long."""


class Heartbeats:
    """Sends the heartbeats of this process. Any thread may call its methods, one at a time."""

    def __init__(self, payload: str) -> None:
        """`payload`: what `rucio-admin` and monitoring show about this node, besides its host and
        process."""
        self._payload = payload
        self._thread = threading.current_thread()
        self._handler: Optional[HeartbeatHandler] = None
        self._failing = False

    def beat(self) -> None:
        """Reports that this node is alive."""
        try:
            if self._handler is None:
                self._handler = self._begin()
            self._handler.live(force_renew=True, payload=self._payload)
            self._failing = False
        except Exception as error:  # Rucio wraps only some errors of its database
            if not self._failing:
                LOG.warning("no heartbeat of this node is in Rucio's table, until this is over: %s", error)
            self._failing = True

    def _begin(self) -> HeartbeatHandler:
        handler = HeartbeatHandler(EXECUTABLE, BEAT_S)
        handler.hb_thread = self._thread
        heartbeat.sanity_check(executable=EXECUTABLE, hostname=handler.hostname)  # removes dead daemons of this host
        return handler

    def die(self) -> None:
        """Removes this node from the table, since it stops regularly."""
        handler, self._handler = self._handler, None
        try:
            if handler is not None:
                handler.__exit__(None, None, None)
        except Exception as error:
            LOG.warning("the heartbeat of this node stays in Rucio's table: %s", error)
