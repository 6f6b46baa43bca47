"""Lets the node compare public collections and count their copies beside its other work, and tells
peers the result of the comparisons (R7.9, R7.13)."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Executor
from functools import partial
from typing import Optional

from sqlalchemy import Connection

from nsync.clocks import wait_for_event, wall_ms
from nsync.core.charter.charter import Charter
from nsync.core.log.heads import EXAMPLES_MAX, PeerWord, heads_digest
from nsync.core.namespace.keys import Did
from nsync.errors import CharterChanged
from nsync.node.pace import Pace
from nsync.preservation.copies import job
from nsync.preservation.copies import tables as copies
from nsync.rucio_bridge import failures, parked
from nsync.rucio_bridge.bridge import Bridge, WorkReport
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.comparer import COLLECTIONS_MAX
from nsync.rucio_bridge.storage import listing_cache
from nsync.rucio_bridge.tables.scope_names import swapped
from nsync.rucio_bridge.worker import IDLE
from nsync.store import comparisons
from nsync.store.logs import progress
from nsync.store.sql import single_statements
from nsync.store.sql.transactions import reading
from nsync.store.transaction import Transaction
from nsync.transport.gossip import Gossip

LOG = logging.getLogger(__name__)

QUIET_S = 0.3
"""Says how long the node waits after a change before it compares. More changes often follow."""
LOOK_S = 5.0
"""Says how often it looks without a reason: another process may have marked a collection."""
HOLDS_S_MAX = 300.0
"""Says after how long it makes a whole round, although nothing seems to have changed."""

REASON_CHARS_MAX = 300
"""Says how much of the reason of a parked batch a peer is told."""
_FOR_AUTHORS = ("must change it", "must correct the replica", "the schema here must allow it")
"""Says how the reasons end that ask the author to act."""

RunJob = Callable[[Callable[[], WorkReport]], Awaitable[WorkReport]]
"""Runs a job in the thread that writes."""


class Comparing:
    """Compares what is due. The rows are read in a thread of their own, so that a large collection
    holds up no changeset."""

    def __init__(self, bridge: Bridge, gossip: Gossip, reader: Executor, run_job: RunJob, pace: Pace) -> None:
        self._bridge, self._gossip, self._reader, self._run_job = bridge, gossip, reader, run_job
        self._pace = pace
        self._changed = asyncio.Event()
        self._cache_fails = False
        self._is_behind = False
        """Tells whether more was due than the last round could take."""
        self._tally: Optional[comparisons.Tally] = None
        """Holds the results that peers were told of."""
        self._holds_until_s = -math.inf
        """Says until when the last round holds, unless the results have changed."""

    def note_change(self) -> None:
        """Notes that the tables have changed, perhaps by another process."""
        self._holds_until_s = -math.inf

    def wake(self) -> None:
        """Notes that the bridge has worked. What peers were told may not hold any more."""
        if self._gossip.word is not None and not self._gossip.word.pending:
            self._gossip.word = self._gossip.word._replace(pending=1)
        self._changed.set()

    async def run(self) -> None:
        """Compares until it is cancelled. It takes at most half of the time."""
        compared_before = False
        while True:
            await self._wait_while_busy()
            began, compared = time.monotonic(), False
            try:
                if compared_before or self._changed.is_set() or not await self._still_holds():
                    self._holds_until_s, self._is_behind = began + HOLDS_S_MAX, False
                    compared = await self.step() | await self.count()
            except CharterChanged:
                raise
            except Exception:  # the collections stay due, so nothing is called complete
                LOG.exception("public collections were not compared or counted; this is tried again in %g s", LOOK_S)
                self._gossip.word = None
                await asyncio.sleep(LOOK_S)
            if not compared:
                await wait_for_event(self._changed, LOOK_S)
            await asyncio.sleep(time.monotonic() - began if compared else QUIET_S)
            compared_before = compared

    async def _wait_while_busy(self) -> None:
        """Waits while users write steadily, or changesets wait. Many inventories then share one
        changeset."""
        began = now = time.monotonic()
        while not self._is_behind and (wait_s := min(began + self._pace.patience_s - now, self._pace.busy_s(now))) > 0:
            await asyncio.sleep(wait_s)
            now = time.monotonic()

    async def _still_holds(self) -> bool:
        """Tells by two statements whether a round would find nothing new."""
        word = self._gossip.word
        if word is None or word.pending or word.parked or time.monotonic() >= self._holds_until_s:
            return False

        def read() -> bool:
            with single_statements.connect(self._bridge.engine) as connection:
                return comparisons.tally(connection) == self._tally and not copies.has_due(connection)

        return await asyncio.get_running_loop().run_in_executor(self._reader, read)

    async def step(self) -> bool:
        """Compares some collections. Tells whether there were any."""
        loop, bridge = asyncio.get_running_loop(), self._bridge
        results = await loop.run_in_executor(self._reader, bridge.read_due)
        began = time.monotonic()
        worked = await self._run_job(partial(bridge.record_compared, results, wall_ms())) if results else IDLE
        if worked.published:
            self._pace.charge(time.monotonic() - began, time.monotonic())
        if listing_cache.is_in_use():
            await loop.run_in_executor(self._reader, self._refresh_listings, [one.did for one in results])
        was_changed = self._changed.is_set()
        self._changed.clear()
        word = await loop.run_in_executor(self._reader, self._read_word)
        self._gossip.word = word._replace(pending=word.pending or int(self._changed.is_set()))
        if was_changed and word.pending:
            self._changed.set()
        self._is_behind |= word.pending >= COLLECTIONS_MAX
        return not worked.idle

    async def count(self) -> bool:
        """Counts the copies of some datasets. Tells whether there were any."""
        database = self._bridge.database
        found = await asyncio.get_running_loop().run_in_executor(self._reader, job.read_due, database)
        self._is_behind |= found is not None and len(found.datasets) >= job.DATASETS_MAX

        def record(counts: job.Recount) -> WorkReport:
            job.record(database, counts, wall_ms())
            return IDLE

        return found is not None and (await self._run_job(partial(record, found))).idle

    def _refresh_listings(self, dids: Sequence[Did]) -> None:
        try:
            with self._bridge.database.reading() as tx:
                listing_cache.refresh(tx.connection, [Did(swapped(did.scope), did.name) for did in dids])
        except Exception as error:  # a memcached that is away must not stop the comparisons
            if not self._cache_fails:
                LOG.warning("Rucio's listing of open data may be up to two hours old: %s", error)
            self._cache_fails = True
        else:
            self._cache_fails = False

    def _read_word(self) -> PeerWord:
        with reading(self._bridge.engine) as connection:
            self._tally = comparisons.tally(connection)
            return word_of(connection, self._bridge.charter, self._tally)


def word_of(connection: Connection, charter: Charter, tally: Optional[comparisons.Tally] = None) -> PeerWord:
    """Returns what this instance tells its peers. Call it within one snapshot."""
    tally = tally or comparisons.tally(connection)
    is_busy = progress.has_work(connection) or bool(audit.pending(connection))
    examples = comparisons.incomplete(connection, EXAMPLES_MAX) if tally.faulty else ()
    return PeerWord(
        applied=heads_digest(Transaction(connection, charter).stored_heads()),
        pending=tally.due or int(is_busy),
        uncompared=tally.unstated + tally.hidden,
        incomplete=tally.faulty,
        examples=tuple((str(did), verdict.cause) for did, verdict in examples),
        parked=tuple(_parked(connection, charter)),
    )


def _parked(connection: Connection, charter: Charter) -> Iterator[tuple[str, str]]:
    """Yields the newest parked batch of each instance. Most reasons name private things of this
    Rucio, so only errors, and what the author must change, are told."""
    names = [one.name for one in charter.instances] if parked.newest_cause(connection) is not None else []
    for one in filter(None, (parked.newest_cause(connection, name) for name in names)):
        is_told = one.reason.startswith((failures.REFUSED, failures.UNEXPECTED)) or one.reason.endswith(_FOR_AUTHORS)
        reason = one.reason if is_told else f"{one.fact} does not fit into that Rucio"
        yield parked.changeset_name(one.batch), reason[:REASON_CHARS_MAX]
