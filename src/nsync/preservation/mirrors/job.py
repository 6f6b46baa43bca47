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
from typing import Any, Callable, Optional, TypeVar

from nsync.core.namespace.keys import Did
from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.preservation.mirrors import moves, plan, rules, tables
from nsync.preservation.mirrors.plan import MirrorPlan
from nsync.preservation.mirrors.tables import Mirror
from nsync.rucio_access.database import RucioDatabase
from nsync.rucio_bridge.copies import tables as copies
from nsync.store import restores
from nsync.store.sql import lock_waits, single_statements
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import retried

LOG = logging.getLogger(__name__)

LOOK_S = 5.0
"""How often the node looks whether a command has added or changed a mirror."""
QUIET_S = 1.0
"""How long it waits at least between two rounds. More changes often follow."""
RETRY_S = 60.0
"""How often it asks again for refused rules, and looks for moved ones. Nothing tells it of
either."""
PLAN_S = 900.0
"""How often it plans without a changeset. Only so it finds the room of a deleted rule."""
REST_FACTOR = 9
"""How many times as long as a round has read it rests: planning takes a tenth of the time at
most."""

T = TypeVar("T")


class Mirroring:
    """Keeps the mirrors of one instance up to date."""

    def __init__(self, database: RucioDatabase, threads: JobThreads) -> None:
        self._database = database
        self._threads = threads
        self._changed = asyncio.Event()
        self._seen: dict[str, Mirror] = {}
        self._has_mirrors = True
        """False if the last round has found none. A new one is planned when a round finds it."""
        self._is_behind = False
        """Tells whether the last round has seen datasets that were not counted yet."""
        self._retried_s = self._planned_s = -math.inf
        self._read_s = 0.0
        """How long this round has read."""

    def job(self) -> Job:
        """Returns the job."""
        return Job(self.step, self._on_error("the mirrors"), self._changed, once=self.step)

    def wake(self) -> None:
        """Notes that a changeset has taken effect."""
        if self._has_mirrors:
            self._changed.set()

    async def step(self) -> Pause:
        """Brings all mirrors up to date, if something may have changed. An error of one mirror is
        logged, and blocks no other one."""
        now_s = time.monotonic()
        # All mirrors are planned after a changeset, while counts are due, and from time to time.
        plans_all = self._changed.is_set() or self._is_behind or now_s > self._planned_s + PLAN_S
        if plans_all:
            self._planned_s = now_s
        is_retry = now_s > self._retried_s + RETRY_S
        if is_retry:
            self._retried_s = now_s
        self._changed.clear()  # before the reading, so that a changeset during this round causes another
        self._is_behind = False
        self._read_s = 0.0

        seen_before = self._seen
        self._seen = {}  # if the reading fails, the next round takes each mirror for new
        mirrors = await self._read(self._mirrors)
        self._has_mirrors = bool(mirrors)
        for mirror in mirrors:
            self._seen[mirror.name] = mirror
            may_differ = plans_all or mirror != seen_before.get(mirror.name)
            if may_differ or is_retry:
                try:
                    await self._update(mirror, may_differ, is_retry)
                except Exception as error:
                    self._on_error(f"mirror {mirror.name}").handle(error)

        return Pause(rest_s=max(QUIET_S, REST_FACTOR * self._read_s), wait_s=0 if self._is_behind else LOOK_S)

    def _on_error(self, what: str) -> ErrorPolicy:
        text = f"{what}: the update failed, and will be retried"
        return ErrorPolicy(text, Pause(QUIET_S, LOOK_S), logging.ERROR, self._plan_soon)

    def _plan_soon(self, _: Exception) -> None:
        """Brings the next plan forward, to RETRY_S from now at the latest."""
        self._planned_s = min(self._planned_s, time.monotonic() + RETRY_S - PLAN_S)

    async def _update(self, mirror: Mirror, may_differ: bool, is_retry: bool) -> None:
        """Takes one mirror through its steps: adopts moved rules, plans if the datasets
        `may_differ`, and makes the missing rules. With `is_retry`, some refused rules are tried
        again."""
        if not await self._read(self._can_trust_rows):
            del self._seen[mirror.name]  # so the next round tries again
            return
        if await self._read(self._has_moved_rules, mirror):  # before the plan, which would take them for deleted
            await self._write(moves.follow, self._database, mirror.name)
            self._is_behind = True  # the next round plans, with the mirror as it is stored now
            return
        if may_differ and (planned := await self._read(self._plan, mirror)) is not None:
            await self._write(self._store, planned)
        dids = await self._read(self._wanted, mirror, is_retry)
        made = 0
        for some in chunks(dids):
            pending = await self._read(rules.examined, self._database, mirror, some)
            while pending:
                made += await self._write(rules.make_some, self._database, mirror, pending)
        if made:
            LOG.info("mirror %s: made %d rules", mirror.name, made)
            self._is_behind = True  # refused rules may be wanted again

    def _mirrors(self) -> list[Mirror]:
        with single_statements.connect(self._database.engine) as connection:
            return [mirror for mirror in tables.mirrors(connection).values() if not mirror.is_ending]

    def _can_trust_rows(self) -> bool:
        """Tells whether nsync knows this version of Rucio's schema, and no restore has brought back
        what is withdrawn (R7.30)."""
        with self._database.quick_read() as tx:
            return self._database.is_known(tx) and not restores.is_suspected(tx.connection)

    def _has_moved_rules(self, mirror: Mirror) -> bool:
        with self._database.reading() as tx:
            return bool(moves.moved_rules(tx, mirror))

    def _plan(self, mirror: Mirror) -> Optional[MirrorPlan]:
        """Returns a new plan for a mirror; None if it changes nothing."""
        with self._database.reading() as tx:
            if copies.has_due(tx.connection):
                self._is_behind = True
            planned = plan.plan(tx, mirror)
        return planned if planned.after != planned.before else None

    @retried
    def _store(self, planned: MirrorPlan) -> None:
        with self._database.writing_rucio() as tx:
            plan.store(tx, planned)

    def _wanted(self, mirror: Mirror, is_retry: bool) -> list[Did]:
        """Returns the datasets that are to get their rules now."""
        with self._database.quick_read() as tx:
            return rules.wanted(tx.connection, mirror, random.Random() if is_retry else None)  # noqa: S311 - a sample

    async def _read(self, call: Callable[..., T], *arguments: Any) -> T:
        """Runs a function that only reads in a thread, and adds its time to that of the round."""
        began = time.monotonic()
        result = await self._threads.run(call, *arguments)
        self._read_s += time.monotonic() - began
        return result

    async def _write(self, call: Callable[..., T], *arguments: Any) -> T:
        """Runs a transaction, and then leaves the write lock free for as long as it took."""

        @lock_waits.hurried()
        def timed() -> tuple[T, float]:
            began = time.monotonic()
            return call(*arguments), time.monotonic() - began

        result, took_s = await self._threads.write(timed)
        await asyncio.sleep(took_s)
        return result
