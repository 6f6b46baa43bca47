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

from sqlalchemy import Connection, exists, select

from nsync.common.clocks import wall_ms
from nsync.core.charter.charter import Charter
from nsync.core.log.heads import EXAMPLES_MAX, PeerStatusReport, heads_digest
from nsync.core.namespace.keys import Did
from nsync.instance import server_limits
from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.node import follow_up
from nsync.node.extensions import Extensions
from nsync.node.follow_up import FollowUp
from nsync.node.working import Working
from nsync.rucio_access import listing_cache
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.rucio_bridge.node.comparer import COLLECTIONS_MAX
from nsync.rucio_bridge.status import parked
from nsync.store import backlog, comparisons, misread_options, schema
from nsync.store.due import queue_lengths
from nsync.store.logs import progress
from nsync.store.parked_codes import BatchKind
from nsync.store.redaction import blanking
from nsync.store.sql import single_statements
from nsync.store.sql.transactions import reading
from nsync.store.transaction import Transaction
from nsync.transport.gossip import Gossip

LOG = logging.getLogger(__name__)

QUIET_S = 0.3
"""How long the node waits after a change before it compares. More changes often follow."""
REST_TIMES, SHORT_REST_S_MAX = 6, 2.0
"""How many times as long as a short round it rests, and how long that may be. So the replicas that
a mirror adds one by one share the reading of their range. A long round is followed by as long a
rest."""
LOOK_S = 5.0
"""How often it looks without a reason: another process may have marked a collection."""
VALID_S_MAX = 300.0
"""After how long it makes a whole round, although nothing seems to have changed."""
REPORT_S = 15.0
"""How often a node that is too busy to compare renews its report, so that peers see progress."""
WATCH_S = 60.0
"""For how long after a peer has failed it makes one at every second look. Nothing else tells it
when the copies there stop counting, or count again."""

ROUNDS_MIN = 1000
"""How many rounds `--run-once` may make, besides one for each row that is due. A round can make
further rows due, such as those of the datasets in a container."""
REASON_CHARS_MAX = 300
"""How much of the reason of a parked batch a peer is told."""

_ANY_PARKED = select(exists().where(schema.parked.c.kind.in_([BatchKind.WHOLE.value, BatchKind.PARTIAL.value])))


class Comparing:
    """Compares and counts what is due. Both are one job, so that together they take at most half of
    the time. The rows are read without a lock, so a large collection blocks no changeset."""

    def __init__(
        self, bridge: Bridge, gossip: Gossip, threads: JobThreads, working: Working, extensions: Extensions
    ) -> None:
        self._bridge = bridge
        self._gossip = gossip
        self._threads = threads
        self._working = working
        self._extensions = extensions
        self._pace = working.pace
        self._goes_on = False
        """Whether the last round has done something, and left something."""
        self._changed = asyncio.Event()
        self._cache_fails = False
        self._is_behind = False
        """Tells whether more was due than the last round could take."""
        self._tally: Optional[comparisons.Tally] = None
        """The results that peers were told of."""
        self._valid_until_s = -math.inf
        """Until when the last round is valid, unless the results have changed."""

    def job(self) -> Job:
        """Returns the job. It signs inventories, so it begins after the peers are met."""
        text = f"public collections were not compared or counted; retrying in {LOOK_S:g} s"
        on_error = ErrorPolicy(text, Pause(LOOK_S, LOOK_S, QUIET_S), logging.ERROR, self._note_failure)
        return Job(self._step, on_error, self._changed, begins_after=self._working.meet_peers, once=self.catch_up)

    def note_change(self) -> None:
        """Notes that the tables have changed, perhaps by another process."""
        self._valid_until_s = -math.inf

    def wake(self) -> None:
        """Notes that the bridge has worked. What peers were told may be out of date."""
        if self._gossip.status_report is not None and not self._gossip.status_report.pending:
            self._gossip.status_report = self._gossip.status_report._replace(pending=1)
        self._changed.set()

    async def catch_up(self) -> None:
        """Compares and counts what is due now. What changes meanwhile is left for next time."""
        for _ in range(ROUNDS_MIN + await self._threads.run(self._count_due)):
            if not await self._round():
                break

    async def _step(self) -> Pause:
        """Makes a round unless the last one is still valid. Then rests at least as long as that
        took."""
        await self._wait_while_busy()
        began_s = time.monotonic()
        if self._goes_on or self._changed.is_set() or not await self._is_last_round_valid():
            self._valid_until_s = began_s + VALID_S_MAX
            self._goes_on = await self._round()
        took_s = time.monotonic() - began_s
        rest_s = max(took_s, min(REST_TIMES * took_s, SHORT_REST_S_MAX))
        return Pause(rest_s) if self._goes_on else Pause(rest_s, LOOK_S, QUIET_S)

    def _note_failure(self, _: Exception) -> None:
        """Tells peers nothing any more. The collections stay due, so nothing is called complete."""
        self._gossip.status_report = None
        self._goes_on = False

    async def _wait_while_busy(self) -> None:
        """Waits while users write steadily, or changesets wait. Many inventories then share one
        changeset."""
        began_s = reported_s = time.monotonic()
        while not self._is_behind:
            now_s = time.monotonic()
            wait_s = min(self._pace.busy_s(now_s), began_s + self._pace.patience_s - now_s)
            if wait_s <= 0:
                return
            if now_s - reported_s >= REPORT_S:
                await self._renew_report()
                reported_s = now_s
            await asyncio.sleep(min(wait_s, REPORT_S))

    async def _is_last_round_valid(self) -> bool:
        """Tells by two statements whether a round would find nothing new."""
        report, now_s = self._gossip.status_report, time.monotonic()
        if any(peer.failures for peer in self._gossip.status()) or now_s - self._gossip.failed_s < WATCH_S:
            self._valid_until_s = min(self._valid_until_s, now_s + LOOK_S)
        if report is None or report.pending or report.unwritten or now_s >= self._valid_until_s:
            return False

        def read() -> bool:
            with single_statements.connect(self._bridge.engine) as connection:
                return comparisons.tally(connection) == self._tally and not any(queue_lengths(connection))

        return await self._threads.run(read)

    async def _round(self) -> bool:
        """Does some of what is due. Tells whether the next round should follow at once."""
        self._changed.clear()  # before the reading, so that a change during it is noticed
        results = await self._threads.run(follow_up.read, self._bridge, self._extensions)
        if results is not None:
            await self._record(results)
        if listing_cache.is_in_use():
            compared = [] if results is None else [result.did for result in results.compared]
            await self._threads.run(self._refresh_listings, compared)

        longest_queue = await self._renew_report()
        self._is_behind = results is not None and longest_queue >= COLLECTIONS_MAX
        return results is not None and longest_queue > 0

    async def _renew_report(self) -> int:
        """Reads again what peers are told. Returns the length of the longest queue."""
        report, longest_queue = await self._threads.run(self._read_status_report)
        self._gossip.status_report = report
        if self._changed.is_set():  # the new report has replaced the one that `wake` marked as pending
            self.wake()
        return longest_queue

    async def _record(self, results: FollowUp) -> None:
        began_s = time.monotonic()
        record = partial(follow_up.record, self._bridge, self._extensions, results, wall_ms())
        worked = await self._working.transact(record)
        if worked.published:
            self._pace.charge(time.monotonic() - began_s, time.monotonic())

    def _count_due(self) -> int:
        with self._bridge.engine.connect() as connection:
            return sum(queue_lengths(connection))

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

    def _read_status_report(self) -> tuple[PeerStatusReport, int]:
        """Returns what peers are told, and the length of the longest queue."""
        with reading(self._bridge.engine) as connection:
            self._tally = comparisons.tally(connection)
            return status_report_of(connection, self._bridge.charter, self._tally), max(queue_lengths(connection))


def status_report_of(
    connection: Connection, charter: Charter, tally: Optional[comparisons.Tally] = None
) -> PeerStatusReport:
    """Returns what this instance tells its peers. Call it within one snapshot."""
    tally = tally or comparisons.tally(connection)
    log = Transaction(connection, charter)
    is_busy = progress.has_work(connection, log.branches) or bool(audit.pending(connection))
    is_busy = is_busy or bool(misread_options.stored(connection))  # no list has what waits for these (R7.24)
    examples = comparisons.examples(connection, EXAMPLES_MAX) if tally.faulty else {}
    shared = log.catalogue.entries(examples)  # the name of a withheld record stays here
    causes = _newest_parked(connection, charter)
    applied = backlog.applied_seqs(log.branches)
    authors = [key.author for instance in charter.instances for key in instance.keys if key.ends is None]
    return PeerStatusReport(
        applied=heads_digest(log.stored_heads()),
        pending=max(tally.due, 1) if is_busy else tally.due,
        uncompared=tally.unstated + tally.hidden,
        incomplete=tally.faulty,
        examples=tuple((str(did), cause) for did, cause in examples.items() if did in shared),
        parked=tuple((cause.changeset, cause.reason_for_peers[:REASON_CHARS_MAX]) for cause in causes.values()),
        parked_codes=tuple((cause.changeset, cause.code_for_peers.value) for cause in causes.values()),
        parked_authors=tuple(causes),
        parked_counts=tuple(parked.batch_counts(connection).items()) if causes else (),
        reached=tuple((author.hex(), applied.get(author, 0)) for author in authors),
        unwritten=bool(connection.scalar(_ANY_PARKED) or backlog.load(connection).waiting_scopes),
        redacted=blanking.reported(connection, log.branches),
        public=server_limits.is_public(),
    )


def _newest_parked(connection: Connection, charter: Charter) -> dict[str, parked.ParkedFact]:
    """Returns for each instance the newest of its facts that do not fit here."""
    if parked.newest_cause(connection) is None:
        return {}
    causes = {instance.name: parked.newest_cause(connection, instance.name) for instance in charter.instances}
    return {name: cause for name, cause in causes.items() if cause is not None}
