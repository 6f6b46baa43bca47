"""Lets the node make the rules of its mirrors for data that come later.

Without a change, it reads one small table every few seconds. Plans are read in a thread that writes
nothing, and rules are made in short transactions between those of the changesets.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections import deque
from collections.abc import Awaitable
from concurrent.futures import Executor
from typing import Any, Callable, Optional, TypeVar

from sqlalchemy.exc import DBAPIError

from nsync.clocks import wait_for_event
from nsync.core.namespace.keys import Did
from nsync.errors import CharterChanged, ConfigError
from nsync.preservation.copies import tables as copies
from nsync.preservation.mirrors import plan, rules, tables
from nsync.preservation.mirrors.plan import MirrorPlan
from nsync.preservation.mirrors.tables import Mirror
from nsync.rucio_bridge.database import RucioDatabase
from nsync.store.sql import single_statements
from nsync.store.sql.transactions import retried

LOG = logging.getLogger(__name__)

LOOK_S = 5.0
"""Says how often the node looks whether a command has added or changed a mirror."""
QUIET_S = 1.0
"""Says how long it waits at least between two rounds. More changes often follow."""
RETRY_S = 60.0
"""Says how often it asks again for refused rules. Nothing tells it of a new quota."""
PLAN_S = 900.0
"""Says how often it plans without a changeset. Only so it finds the room of a deleted rule."""
REST_FACTOR = 9
"""Says how many times as long as a round has read it rests: planning takes a tenth of the time at
most."""

T = TypeVar("T")


class Mirroring:
    """Keeps the mirrors of one instance up to date."""

    def __init__(self, database: RucioDatabase, reader: Executor, writer: Executor) -> None:
        self._database, self._reader, self._writer = database, reader, writer
        self._changed = asyncio.Event()
        self._seen: dict[str, Mirror] = {}
        self._is_behind = False
        """Tells whether the last round has seen datasets that were not counted yet."""
        self._retried_s = self._planned_s = -math.inf
        self._read_s = 0.0

    def wake(self) -> None:
        """Notes that a changeset has taken effect."""
        self._changed.set()

    async def run(self) -> None:
        """Works until it is cancelled."""
        while True:
            await self.step()
            await asyncio.sleep(max(QUIET_S, REST_FACTOR * self._read_s))
            if not self._is_behind:
                await wait_for_event(self._changed, LOOK_S)

    async def step(self) -> None:
        """Brings all mirrors up to date, if something may have changed. An error is logged, and
        holds up no other mirror."""
        now_s = time.monotonic()
        is_woken = self._changed.is_set() or self._is_behind or now_s > self._planned_s + PLAN_S
        is_retry = now_s > self._retried_s + RETRY_S
        self._changed.clear()
        self._read_s, self._is_behind = 0.0, False
        self._retried_s = now_s if is_retry else self._retried_s
        self._planned_s = now_s if is_woken else self._planned_s
        seen, self._seen = self._seen, await self._logged(self._read(self._mirrors), "the mirrors") or {}
        for name, mirror in list(self._seen.items()):
            if (may_differ := is_woken or mirror != seen.get(name)) or is_retry:
                await self._logged(self._update(mirror, may_differ, is_retry), f"mirror {name}")

    async def _update(self, mirror: Mirror, may_differ: bool, is_retry: bool) -> None:
        if not await self._read(self._is_known):
            del self._seen[mirror.name]  # so the next round tries again
            return
        if may_differ and (planned := await self._read(self._plan, mirror)) is not None:
            await self._write(self._store, planned)
        dids, made = await self._read(self._wanted, mirror, is_retry), 0
        while dids:
            made += await self._write(rules.make_some, self._database, mirror, dids)
        if made:
            LOG.info("mirror %s: made %d rules", mirror.name, made)
            self._is_behind = True  # refused rules may be wanted again

    def _mirrors(self) -> dict[str, Mirror]:
        with single_statements.connect(self._database.engine) as connection:
            return {name: one for name, one in tables.mirrors(connection).items() if not one.is_ending}

    def _is_known(self) -> bool:
        with self._database.quick_read() as tx:
            return self._database.is_known(tx)

    def _plan(self, mirror: Mirror) -> Optional[MirrorPlan]:
        with self._database.reading() as tx:
            self._is_behind |= copies.has_due(tx.connection)
            planned = plan.plan(tx, mirror, plan.chosen_datasets(tx, mirror.choice))
        return planned if planned.after != planned.before else None

    @retried
    def _store(self, planned: MirrorPlan) -> None:
        with self._database.writing_rucio() as tx:
            plan.store(tx, planned)

    def _wanted(self, mirror: Mirror, is_retry: bool) -> deque[Did]:
        with self._database.quick_read() as tx:
            return rules.wanted(tx.connection, mirror, random.Random() if is_retry else None)  # noqa: S311 - a sample

    async def _read(self, job: Callable[..., T], *arguments: Any) -> T:
        began = time.monotonic()
        found = await asyncio.get_running_loop().run_in_executor(self._reader, job, *arguments)
        self._read_s += time.monotonic() - began
        return found

    async def _write(self, job: Callable[..., T], *arguments: Any) -> T:
        """Runs a transaction, and then leaves the write lock free for as long as it took."""

        def timed() -> tuple[T, float]:
            began = time.monotonic()
            return job(*arguments), time.monotonic() - began

        found, took_s = await asyncio.get_running_loop().run_in_executor(self._writer, timed)
        await asyncio.sleep(took_s)
        return found

    async def _logged(self, work: Awaitable[T], what: str) -> Optional[T]:
        try:
            return await work
        except CharterChanged:
            raise
        except Exception as error:
            is_bug = not isinstance(error, (DBAPIError, ConfigError))
            LOG.error("%s: not brought up to date, and tried again later: %s", what, error, exc_info=is_bug)
            self._planned_s = min(self._planned_s, time.monotonic() + RETRY_S - PLAN_S)
            return None
