"""Lets the node compare public collections and count their copies beside its other work, and tells
peers the result of the comparisons (R7.9, R7.13)."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Sequence
from functools import partial
from typing import Optional

from sqlalchemy import Connection

from nsync.clocks import wall_ms
from nsync.core.charter.charter import Charter
from nsync.core.log.heads import EXAMPLES_MAX, PeerWord, heads_digest
from nsync.core.namespace.keys import Did
from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.node.working import Working
from nsync.preservation.copies import job as counting
from nsync.preservation.copies import tables as copies
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.bridge import Bridge
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.comparer import COLLECTIONS_MAX
from nsync.rucio_bridge.storage import listing_cache
from nsync.rucio_bridge.tables.scope_names import swapped
from nsync.rucio_bridge.worker import IDLE
from nsync.store import comparisons
from nsync.store.logs import progress
from nsync.store.parked_codes import POLICIES
from nsync.store.sql import single_statements
from nsync.store.sql.transactions import reading
from nsync.store.transaction import Transaction
from nsync.transport.gossip import Gossip

LOG = logging.getLogger(__name__)

QUIET_S = 0.3
"""How long the node waits after a change before it compares. More changes often follow."""
LOOK_S = 5.0
"""How often it looks without a reason: another process may have marked a collection."""
HOLDS_S_MAX = 300.0
"""After how long it makes a whole round, although nothing seems to have changed."""

REASON_CHARS_MAX = 300
"""How much of the reason of a parked batch a peer is told."""


class Comparing:
    """Compares and counts what is due. Both are one job, so that together they take at most half of
    the time. The rows are read without a lock, so a large collection holds up no changeset."""

    def __init__(self, bridge: Bridge, gossip: Gossip, threads: JobThreads, working: Working) -> None:
        self._bridge = bridge
        self._gossip = gossip
        self._threads = threads
        self._working = working
        self._pace = working.pace
        self._has_worked = False
        """Whether the last round has compared or counted something."""
        self._changed = asyncio.Event()
        self._cache_fails = False
        self._is_behind = False
        """Tells whether more was due than the last round could take."""
        self._tally: Optional[comparisons.Tally] = None
        """The results that peers were told of."""
        self._holds_until_s = -math.inf
        """Until when the last round holds, unless the results have changed."""

    def job(self) -> Job:
        """Returns the job. It signs inventories, so it begins after the peers are met."""
        text = f"public collections were not compared or counted; this is tried again in {LOOK_S:g} s"
        on_error = ErrorPolicy(text, Pause(LOOK_S, LOOK_S, QUIET_S), logging.ERROR, self._note_failure)
        return Job(self._step, on_error, self._changed, begins_after=self._working.meet_peers, once=self.catch_up)

    def note_change(self) -> None:
        """Notes that the tables have changed, perhaps by another process."""
        self._holds_until_s = -math.inf

    def wake(self) -> None:
        """Notes that the bridge has worked. What peers were told may not hold any more."""
        if self._gossip.word is not None and not self._gossip.word.pending:
            self._gossip.word = self._gossip.word._replace(pending=1)
        self._changed.set()

    async def catch_up(self) -> None:
        """Compares and counts what is due now. What changes meanwhile is left for the next run."""
        for _ in range(await self._threads.run(self._count_due)):
            if not await self._compare_some():
                break
        while await self._count_some():
            pass

    async def _step(self) -> Pause:
        await self._wait_while_busy()
        began_s = time.monotonic()
        if self._has_worked or self._changed.is_set() or not await self._still_holds():
            self._holds_until_s = began_s + HOLDS_S_MAX
            self._is_behind = False
            has_compared = await self._compare_some()
            has_counted = await self._count_some()
            self._has_worked = has_compared or has_counted
        if self._has_worked:
            return Pause(rest_s=time.monotonic() - began_s)
        return Pause(wait_s=LOOK_S, settle_s=QUIET_S)

    def _note_failure(self, _: Exception) -> None:
        """Tells peers nothing any more. The collections stay due, so nothing is called complete."""
        self._gossip.word = None
        self._has_worked = False

    async def _wait_while_busy(self) -> None:
        """Waits while users write steadily, or changesets wait. Many inventories then share one
        changeset."""
        began_s = time.monotonic()
        while not self._is_behind:
            now_s = time.monotonic()
            wait_s = min(self._pace.busy_s(now_s), began_s + self._pace.patience_s - now_s)
            if wait_s <= 0:
                return
            await asyncio.sleep(wait_s)

    async def _still_holds(self) -> bool:
        """Tells by two statements whether a round would find nothing new."""
        word = self._gossip.word
        if word is None or word.pending or word.parked or time.monotonic() >= self._holds_until_s:
            return False

        def read() -> bool:
            with single_statements.connect(self._bridge.engine) as connection:
                return comparisons.tally(connection) == self._tally and not copies.has_due(connection)

        return await self._threads.run(read)

    async def _compare_some(self) -> bool:
        """Compares some collections. Tells whether there were any."""
        results = await self._threads.run(self._bridge.read_due)
        worked = IDLE
        if results:
            began_s = time.monotonic()
            worked = await self._working.transact(partial(self._bridge.record_compared, results, wall_ms()))
            if worked.published:
                self._pace.charge(time.monotonic() - began_s, time.monotonic())
        if listing_cache.is_in_use():
            await self._threads.run(self._refresh_listings, [result.did for result in results])
        await self._tell_peers()
        return not worked.idle

    async def _tell_peers(self) -> None:
        was_changed = self._changed.is_set()
        self._changed.clear()  # before the reading, so that a change during it is noticed
        word = await self._threads.run(self._read_word)
        self._gossip.word = word
        is_outdated = self._changed.is_set()
        if is_outdated or (was_changed and word.pending):
            self.wake()
        if word.pending >= COLLECTIONS_MAX:
            self._is_behind = True

    async def _count_some(self) -> bool:
        """Counts the copies of some datasets. Tells whether there were any."""
        recount = await counting.count_some(self._bridge.database, self._threads)
        if recount is None:
            return False
        if len(recount.datasets) >= counting.DATASETS_MAX:
            self._is_behind = True
        return True

    def _count_due(self) -> int:
        with self._bridge.engine.connect() as connection:
            return comparisons.tally(connection).due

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
    causes = _newest_parked(connection, charter)
    return PeerWord(
        applied=heads_digest(Transaction(connection, charter).stored_heads()),
        pending=max(tally.due, 1) if is_busy else tally.due,
        uncompared=tally.unstated + tally.hidden,
        incomplete=tally.faulty,
        examples=tuple((str(did), verdict.cause) for did, verdict in examples),
        parked=tuple((cause.changeset, cause.reason_for_peers[:REASON_CHARS_MAX]) for cause in causes),
        parked_codes=tuple((cause.changeset, cause.code.value) for cause in causes if POLICIES[cause.code].is_public),
    )


def _newest_parked(connection: Connection, charter: Charter) -> list[parked.ParkedFact]:
    """Returns for each instance the newest of its facts that do not fit here."""
    if parked.newest_cause(connection) is None:
        return []
    causes = (parked.newest_cause(connection, instance.name) for instance in charter.instances)
    return [cause for cause in causes if cause is not None]
