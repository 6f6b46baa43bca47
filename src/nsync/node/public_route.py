"""Watches what Rucio's own public route lists, while no server is known to filter it (R9.4).

What other members attach or publish is guarded as it is written. This job finds what the site's
users change below such records, and lets the records return when that is harmless.
"""

from __future__ import annotations

import asyncio
import time
from functools import cached_property

from nsync.instance import rucio_server
from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.rucio_bridge.bridge import Bridge
from nsync.rucio_bridge.waiting import exposure, waiting_states
from nsync.store.sql.transactions import retried

LOOK_S, LOOK_WHILE_HELD_S = 60.0, 5.0
"""How often an idle node looks: usually, and while a record waits for a server with nsync."""
REST_S_MIN, REST_TIMES, IDLE_TIMES = 1.0, 10, 100
"""The shortest pause, and how many times as long as a search took a busy and an idle node pause."""


class PublicRoute:
    """The job of one node."""

    def __init__(self, bridge: Bridge, threads: JobThreads) -> None:
        self._bridge, self._threads = bridge, threads
        self._is_unfiltered = False

    @cached_property
    def _woken(self) -> asyncio.Event:
        return asyncio.Event()

    def job(self) -> Job:
        """Returns the job."""
        on_error = ErrorPolicy("Rucio's public route was not checked", Pause(LOOK_WHILE_HELD_S))
        return Job(self._step, on_error, woken=self._woken, once=self._step)

    def wake(self) -> None:
        """Notes that rows may have changed."""
        if self._is_unfiltered:
            self._woken.set()

    async def follow_servers(self) -> None:
        """Stores whether the route may be unfiltered. Call it before any changeset is applied."""
        stored, self._is_unfiltered = await self._threads.run(self._read)
        if stored != self._is_unfiltered:
            await self._threads.write(self._store)

    async def _step(self) -> Pause:
        self._woken.clear()
        await self.follow_servers()
        began_s = time.monotonic()
        review = await self._threads.run(self._bridge.review_route)
        took_s = time.monotonic() - began_s
        if review.crossings or review.harmless:
            await self._threads.write(self._bridge.guard_route, review, time.time_ns() // 1_000_000)
        look_s = LOOK_WHILE_HELD_S if await self._threads.run(self._holds_any) else LOOK_S
        return Pause(max(REST_S_MIN, REST_TIMES * took_s), max(look_s, IDLE_TIMES * took_s))

    def _read(self) -> tuple[bool, bool]:
        with self._bridge.database.quick_read() as tx:
            is_unfiltered = rucio_server.has_unfiltered_route(tx.connection, time.time_ns() // 1_000_000)
            return exposure.is_unfiltered(tx.connection), is_unfiltered

    @retried
    def _store(self) -> None:
        with self._bridge.database.writing() as tx:
            exposure.note_unfiltered(tx.connection, self._is_unfiltered)

    def _holds_any(self) -> bool:
        with self._bridge.database.quick_read() as tx:
            return bool(waiting_states.held(tx.connection))
