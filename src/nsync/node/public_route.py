"""Watches what Rucio's own public route lists, while no server is known to filter it (R9.4).

What other members attach or publish is guarded as it is written. This job finds what the site's
users change below such records, and lets the records return when that is harmless. It also lets
foreign RSEs be parked while such a server would make EOS tokens for their paths (R9.6).
"""

from __future__ import annotations

import asyncio
import time
from functools import cached_property
from typing import NamedTuple

from nsync.instance import rucio_server
from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.rucio_bridge.capture import shared_rses
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.rucio_bridge.status import exposure, waiting_states
from nsync.rucio_bridge.storage import own_storage
from nsync.store.sql.transactions import retried

LOOK_S, LOOK_WHILE_HELD_S = 60.0, 5.0
"""How often an idle node looks: usually, and while a record waits for a server with nsync."""
REST_S_MIN, REST_TIMES, IDLE_TIMES = 1.0, 10, 100
"""The shortest pause, and how many times as long as a search took a busy and an idle node pause."""


class _Risks(NamedTuple):
    """Says what a server without nsync may let through."""

    is_unfiltered: bool
    makes_tokens: bool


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
        """Stores what the servers may let through. Call it before any changeset is applied."""
        stored, present = await self._threads.run(self._read)
        self._is_unfiltered = present.is_unfiltered
        if stored != present:
            await self._threads.write(self._store, present)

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

    def _read(self) -> tuple[_Risks, _Risks]:
        """Returns the stored risks, and the present ones."""
        with self._bridge.database.quick_read() as tx:
            connection, now_ms = tx.connection, time.time_ns() // 1_000_000
            stored = _Risks(exposure.is_unfiltered(connection), own_storage.makes_foreign_tokens(connection))
            is_unfiltered = rucio_server.has_unfiltered_route(connection, now_ms)
            return stored, _Risks(is_unfiltered, rucio_server.makes_foreign_tokens(connection, now_ms))

    @retried
    def _store(self, risks: _Risks) -> None:
        with self._bridge.database.writing() as tx:
            exposure.note_unfiltered(tx.connection, risks.is_unfiltered)
            own_storage.note_foreign_tokens(tx.connection, risks.makes_tokens)
            if risks.makes_tokens:
                shared_rses.request_renewal(tx.connection)  # the next drain parks the foreign RSEs

    def _holds_any(self) -> bool:
        with self._bridge.database.quick_read() as tx:
            return bool(waiting_states.held(tx.connection))
