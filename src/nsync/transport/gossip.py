"""Keeps this instance and its peers in sync. This module decides when to exchange with whom, and
`exchange` does the exchange.

At atlas, each peer has a task of its own, so a slow one delays nobody. The task for cms repeats:

1. Take the `DueWork` that events have noted for cms, and leave an empty one in its place. So
   several events during one exchange cause exactly one more.
2. Do that work in a new `Exchange`.
3. Note its outcome in the `PeerLink` of cms.
4. If it went well, wait for the next event. If it failed, wait for the end of the back-off
   (`peer_state`), after which a whole exchange is due.

The events only note work and wake the tasks. They send nothing themselves:

    atlas has published    wake(): a push to all peers at once, and then a whole exchange with each;
                           only the push while others write steadily
    atlas has stored       received(): soon a whole exchange with RELAY_PEERS_MAX random peers, for
    segments of others     those that the author cannot reach (`relay`)
    cms announces heads    told(): a pull of them from cms. If belle2 is already asked for that log,
                           they are *postponed* until its claim is released (`pull_claims`)
    anti-entropy           about every `interval_s`: a whole exchange with the next ASKED_PEERS_MAX
                           peers of a shuffled list. It repairs everything that was missed, and its
                           cost does not grow with the number of peers

So the state has three lives. A `DueWork` lasts from the beginning of one exchange to that of the
next, an `Exchange` for one attempt, and a `PeerLink` as long as the `Gossip`. For a new charter,
the node makes a new `Gossip`, whose `restore` takes over the stored records of the peers.

`status()` returns how the peers are. The log has a line when a peer begins to fail and when it
works again, not for each failure.

Make and use `Gossip` on one event loop. From another thread, call
`loop.call_soon_threadsafe(gossip.wake)`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections.abc import Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Callable, NamedTuple, Optional

from nsync.common.clocks import monotonic_ms, wait_for_event, wall_ms
from nsync.core.charter.charter import Charter, Instance
from nsync.core.log.heads import Head, PeerStatusReport, WithdrawnHoldings
from nsync.errors import NsyncError
from nsync.store.peers.peer_record import PeerRecord
from nsync.transport.exchange import Exchange, Outcome, Peer
from nsync.transport.peer_clocks import median_ahead_ms
from nsync.transport.peer_state import Meter, PeerState
from nsync.transport.ports import AsyncLog
from nsync.transport.protocol import messages, sync_plan
from nsync.transport.protocol.messages import Roster
from nsync.transport.pull_claims import CLAIM_MS, PullClaims
from nsync.transport.relay import Relay

logger = logging.getLogger("nsync.transport.gossip")

INTERVAL_S = 5.0
"""The usual time between two rounds of anti-entropy."""
ASKED_PEERS_MAX = 3
"""How many peers one round of anti-entropy polls."""
RELAY_PEERS_MAX = 4
"""With how many peers an instance has an exchange after it has stored segments of others."""
ROOM_S_MIN = 0.25
"""The shortest time between two attempts to store the same batch."""
ROOM_S_MAX = 2.0
"""How long a stream waits for something to be applied here, when too many segments wait."""


Connect = Callable[[], AbstractAsyncContextManager[Callable[[Instance, Meter], Peer]]]
"""Opens what is needed to reach peers, for as long as its context lasts. The context gives a
function that makes the client of one peer (http.client.over_http)."""


class SyncReport(NamedTuple):
    """Says what one exchange did."""

    peer: str
    """The name of the other instance."""
    pulled: int
    """How many segments from the peer were new here."""
    pushed: int
    """How many segments from here were new to the peer."""
    error: str
    """The failure; empty when all went well."""

    def then(self, later: SyncReport) -> SyncReport:
        """Returns the report of this exchange and a later one together."""
        return later._replace(pulled=self.pulled + later.pulled, pushed=self.pushed + later.pushed)


class Gossip:
    """Exchanges segments with all peers of one instance."""

    def __init__(
        self,
        charter: Charter,
        me: Instance,
        log: AsyncLog,
        connect: Connect,
        rng: random.Random,
        interval_s: float = INTERVAL_S,
    ) -> None:
        self.charter = charter
        self.me = me
        self.log = log
        self._connect = connect
        self._rng = rng
        self._interval_s = interval_s
        self._authors = frozenset(Roster(charter).authors)
        peers = [instance for instance in charter.instances if instance.name != me.name and not instance.is_closed]
        self._links = {peer.name: PeerLink(peer) for peer in peers}
        self.meters = {name: link.meter for name, link in self._links.items()}
        self._relay = Relay(rng, interval_s, self._wake_random_peers)
        self._claims = PullClaims(self._count_healthy_peers, self._ask_for_postponed)
        self._is_running = False
        """Whether the peers have their tasks, without which no event leads to an exchange."""
        self._postponed_timer: Optional[asyncio.TimerHandle] = None
        """Asks for the postponed heads if no claim is released in time."""
        self._applied = asyncio.Event()
        """Wakes the pulls that wait for room."""
        self.all_met = asyncio.Event()
        """Is set when every peer was polled once since `run` or `meet_again`, with or without an
        answer. Without peers it is never set, so wait for it only if `status` lists any."""
        self._unmet = set(self._links)
        """The peers that `all_met` still waits for. `meet_again` replaces the set."""
        self.failed_s = -math.inf
        """When a peer was last failing (`time.monotonic`), however briefly."""
        self.status_report: Optional[PeerStatusReport] = None
        """What this instance reports of its comparisons in each answer to hello. The node sets
        it."""
        self.withdrawn: Optional[WithdrawnHoldings] = None
        """What it reports of withdrawn data in the same answer."""
        log.add_listener(self.received)

    async def run(self) -> None:
        """Keeps in sync with every peer, until cancelled."""
        async with self._connect() as make_client:
            work = [self._keep_in_sync(link, make_client(link.peer, link.meter)) for link in self._links.values()]
            tasks = [asyncio.ensure_future(loop) for loop in (*work, self._run_anti_entropy())]
            self._is_running = True
            try:
                await asyncio.gather(*tasks)
                await asyncio.Event().wait()  # without peers, no task lasts
            finally:
                self._is_running = False
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
                for timer in (self._relay.timer, self._postponed_timer):
                    if timer is not None:
                        timer.cancel()

    async def sync_once(self) -> list[SyncReport]:
        """Runs one whole exchange with every peer, also during back-offs and pauses."""
        self._claims.end_pauses()
        async with self._connect() as make_client:
            for link in self._links.values():
                link.due.is_whole = True
            return await asyncio.gather(
                *(self._exchange(link, make_client(link.peer, link.meter)) for link in self._links.values())
            )

    # ---- events

    def wake(self) -> None:
        """Notifies the peers that this instance has published new segments."""
        for link in self._links.values():
            link.due.has_published = True
            # While all members write, to compare the heads after each changeset costs as much as to
            # apply it. The rounds of the relay, or anti-entropy, then compare them often enough.
            if not self._relay.others_write_steadily():
                link.due.is_whole = True
            link.woken.set()

    def received(self) -> None:
        """Notifies some peers soon that segments of others were stored here."""
        self._relay.schedule()

    def applied(self) -> None:
        """Notes that a waiting changeset was applied here, so there is room for more segments."""
        self._applied.set()

    def told(self, name: str, heads: Sequence[Head]) -> bool:
        """Notes the `heads` that the peer `name` announces (the request `tell`), and returns
        whether this instance will ask for them."""
        link = self._links.get(name)
        if link is None or not self._is_running:
            return False
        link.announced = sync_plan.merge_heads(link.announced, heads)[: messages.HEADS_MAX]
        is_answering = link.running is not None and link.running.answered
        if not (link.is_healthy or is_answering):
            return False  # a pull would probably fail, so the peer must push
        link.due.told = sync_plan.merge_heads(link.due.told, heads)[: messages.HEADS_MAX]
        link.woken.set()
        return True

    def called(self, name: str) -> None:
        """Notes that the peer `name` has sent a request. If it was silent before, it is tried
        now."""
        link = self._links.get(name)
        if link is not None:
            link.meter.called_ms = monotonic_ms()
            link.meter.unreached = ""  # whatever it has said before, it reaches this node now
            before, link.state = link.state, link.state.called(monotonic_ms())
            if link.state is not before:
                self.reset(name)

    def reset(self, name: str) -> None:
        """Ends the back-off of a peer, so that it is tried now."""
        if name in self._links:
            self._links[name].reset.set()
            self._links[name].woken.set()

    def meet_again(self) -> None:
        """Polls every peer now, also during its back-off. Until it has answered, its heads do not
        tell what is missing here (R7.30)."""
        self._unmet = set(self._links)
        self.all_met.clear()
        for name, link in self._links.items():
            link.meter.hello.vouches = False
            link.want_exchange()
            self.reset(name)

    def why_unreached(self, name: str) -> str:
        """Returns why the peer `name` gives no answer, for the peer itself. It cannot find out
        alone whether its URL works."""
        state = self._links[name].state if name in self._links else None
        return state.reason if state is not None and state.is_unreachable else ""

    # ---- what is known of the peers

    def status(self) -> list[PeerState]:
        """Returns the state of each peer, with times of the event loop's clock."""
        return [link.state for link in self._links.values()]

    def _count_healthy_peers(self) -> int:
        return len([link for link in self._links.values() if link.is_healthy])

    def announced(self) -> list[Head]:
        """Returns the heads that peers have announced by `tell`, which `records` may lack."""
        return [head for link in self._links.values() for head in link.announced if head.author in self._authors]

    def records(self) -> list[PeerRecord]:
        """Returns all that is known of each peer, with wall times, for the database."""
        now_ms, now_wall_ms = monotonic_ms(), wall_ms()
        for link in self._links.values():
            # A pull can take long, and its progress is measured against these heads.
            if link.running is not None and link.running.peer_heads is not None:
                link.meter.note_heads(link.running.peer_heads, now_ms)
        return [link.meter.record(link.state, now_ms, now_wall_ms) for link in self._links.values()]

    def restore(self, records: Iterable[PeerRecord]) -> None:
        """Takes over the records of an earlier process. Call it before `run`, which still tries
        each peer at once."""
        now_ms, now_wall_ms = monotonic_ms(), wall_ms()
        for record in records:
            if record.name in self._links:
                link = self._links[record.name]
                link.state = link.meter.restore(record, now_ms, now_wall_ms)

    async def count_missing_ops(self) -> int:
        """Returns about how many of the ops that the peers have reported are missing here."""
        told = {head for meter in self.meters.values() for head in meter.heads or () if head.author in self._authors}
        missing = await self.log.unknown(told)
        return sum(sync_plan.count_missing_ops(await self.log.heads(), missing).values())

    def clock_ahead_ms(self) -> Optional[int]:
        """Returns how far the clock here is ahead of the median of the peers' clocks, or None if
        none is known (R3.7)."""
        now_ms, now_wall_ms = monotonic_ms(), wall_ms()
        return median_ahead_ms(meter.clock.offset_ms(now_ms, now_wall_ms) for meter in self.meters.values())

    # ---- when to exchange

    def _wake_random_peers(self) -> None:
        """Starts exchanges with some random peers, to pass on the segments of others."""
        for name in self._rng.sample(sorted(self._links), min(RELAY_PEERS_MAX, len(self._links))):
            self._links[name].want_exchange()

    async def _run_anti_entropy(self) -> None:
        """Starts an exchange with the next few peers in each round. All have their turn before the
        list is shuffled again."""
        shuffled: list[str] = []
        while self._links:
            await asyncio.sleep(self._interval_s * self._rng.uniform(0.5, 1.5))
            for _ in range(min(ASKED_PEERS_MAX, len(self._links))):
                if not shuffled:
                    shuffled = self._rng.sample(sorted(self._links), len(self._links))
                self._links[shuffled.pop()].want_exchange()

    async def _keep_in_sync(self, link: PeerLink, client: Peer) -> None:
        """Runs the task of one peer: a whole exchange at once, and then another one whenever it is
        due."""
        link.due.is_whole = True
        while True:
            # Taken before the exchange. If `meet_again` replaces the set meanwhile, the peer stays
            # in the new one, because its answer may be older than that call.
            unmet = self._unmet
            await self._exchange(link, client)
            unmet.discard(link.peer.name)
            if not self._unmet:
                self.all_met.set()
            await self._wait_until_due(link)

    async def _wait_until_due(self, link: PeerLink) -> None:
        """Returns when the back-off ends; for a healthy peer, when it is woken."""
        pause_ms = link.state.pause_ms(monotonic_ms())
        if pause_ms:
            await wait_for_event(link.reset, pause_ms / 1000)
            link.due.is_whole = True
        else:
            await link.woken.wait()

    async def _wait_for_room(self) -> bool:
        """Waits at least ROOM_S_MIN, and until something was applied here. Returns False if nothing
        was for ROOM_S_MAX."""
        await asyncio.sleep(ROOM_S_MIN)
        is_applied = await wait_for_event(self._applied, ROOM_S_MAX)
        self._applied.clear()
        return is_applied

    # ---- one exchange

    async def _exchange(self, link: PeerLink, client: Peer) -> SyncReport:
        """Runs the exchange that is due with one peer, and notes how it went. Raises no error: a
        failure is in the report, and begins a back-off."""
        async with link.busy:
            due = link.take_due()  # first, so that an event during the exchange causes another one
            exchange = Exchange(client, self.log, self._authors, self._claims, self._wait_for_room, link.meter.heads)
            outcome = link.running = exchange.outcome
            error = ""
            try:
                await self._do_what_is_due(exchange, due, link.delivered)
            except NsyncError as failure:
                error = str(failure)
            except Exception as failure:  # whatever the store raises must not end the gossip
                logger.exception("exchange with %s failed here", client.name)
                error = f"a failure here, not at the peer: {type(failure).__name__}: {failure}".partition("\n")[0]
            link.running = None

            # A successful pull alone says nothing new about what the peer has of the own log.
            if due.is_whole or due.has_published or error:
                link.delivered = outcome.delivered
            if error or not link.is_healthy:  # before `note`, which forgets earlier failures
                self.failed_s = time.monotonic()
            link.note(outcome, error, self._rng)
            if outcome.postponed:  # after `note`, because only a healthy peer is asked again
                self._postpone(link, outcome.postponed)
            return SyncReport(link.peer.name, outcome.pulled, outcome.pushed, error)

    async def _do_what_is_due(self, exchange: Exchange, due: DueWork, delivered: Optional[Sequence[Head]]) -> None:
        """Pushes what was published. Then runs a whole exchange if one is due, or if that push was
        not enough. Otherwise only pulls the heads that the peer has announced."""
        own = self.me.author
        is_delivered = True
        if due.has_published:
            is_delivered = delivered is not None and await exchange.deliver(own, delivered)
        if due.is_whole or not is_delivered:
            await exchange.run(own)
        else:
            await exchange.fetch([*due.told, *due.postponed])

    def _postpone(self, link: PeerLink, heads: Sequence[Head]) -> None:
        """Leaves `heads` to the peers that have claimed them. This peer is asked for them when a
        claim is released, or has lasted too long."""
        link.due.postponed = heads
        loop = asyncio.get_running_loop()
        if link.due.is_claim_released:  # during the exchange, so no further release need come
            self._ask_for_postponed()
        elif self._postponed_timer is None or self._postponed_timer.when() < loop.time():
            self._postponed_timer = loop.call_later(CLAIM_MS / 1000, self._ask_for_postponed)

    def _ask_for_postponed(self) -> None:
        """Asks the peers again for their postponed heads, because a claim was released or may have
        expired."""
        for name, link in self._links.items():
            link.due.is_claim_released = True
            heads, link.due.postponed = link.due.postponed, ()
            if heads:
                self.told(name, heads)


# ---- one peer


FAILURES_UNLOGGED = 1
"""How many failures in a row are not logged. A node is silent for a moment whenever the
charter or a manifest changes."""


@dataclass
class DueWork:
    """What has happened since the last exchange with a peer began, and so what the next one has to
    do. Events write into it, until that exchange takes it whole."""

    is_whole: bool = False
    """Whether the heads must be compared. That includes pulling `told` and `postponed`."""
    has_published: bool = False
    """Whether this instance has published."""
    told: Sequence[Head] = ()
    """The heads that the peer has announced."""
    postponed: Sequence[Head] = ()
    """Heads of the peer that were left to other peers. They wake no task, unlike `told`."""
    is_claim_released: bool = False
    """Whether a claim was released, so that postponed heads may be free."""


class PeerLink:
    """Holds what the gossip knows of one peer and wants from it."""

    def __init__(self, peer: Instance) -> None:
        self.peer = peer
        self.state = PeerState(peer.name)
        self.meter = Meter()
        self.due = DueWork()
        self.running: Optional[Outcome] = None
        """What the running exchange has done so far; None between exchanges."""
        self.delivered: Optional[Sequence[Head]] = None
        """The heads of the own log that the peer is known to have."""
        self.announced: Sequence[Head] = ()
        """The heads that the peer has announced since it last reported all its heads."""
        self.busy = asyncio.Lock()
        """Keeps `Gossip.sync_once` and the peer's task from exchanging at the same time."""
        self.woken = asyncio.Event()
        """Ends the wait of a healthy peer."""
        self.reset = asyncio.Event()
        """Ends the back-off of a failing peer."""

    @property
    def is_healthy(self) -> bool:
        return not self.state.failures

    def want_exchange(self) -> None:
        """Wakes the peer's task for a whole exchange."""
        self.due.is_whole = True
        self.woken.set()

    def take_due(self) -> DueWork:
        """Returns what the events since the last exchange ask for, and begins a new `DueWork`."""
        due, self.due = self.due, DueWork()
        self.woken.clear()
        self.reset.clear()
        return due

    def note(self, outcome: Outcome, error: str, rng: random.Random) -> None:
        """Notes how an exchange went. Logs when the peer begins to fail, and when it works
        again."""
        name, now_ms, before = self.peer.name, monotonic_ms(), self.state
        if outcome.peer_heads is not None:
            self.meter.note_heads(outcome.peer_heads, now_ms)
            self.announced = self.due.told  # only what it has announced since this exchange began
        state = before.answered(now_ms) if outcome.answered else before
        if error:
            state = state.failed(now_ms, error, rng, silent=not outcome.answered, refusal=outcome.refusal)
        elif outcome.answered:
            state = state.succeeded(now_ms)
        self.state = state
        if error and state.failures == FAILURES_UNLOGGED + 1:
            logger.warning("peer %s: %s (%s; retrying until it succeeds)", name, error, _last_answer(before, now_ms))
        elif error:
            logger.debug("peer %s: %s (next try in %d ms)", name, error, state.pause_ms(now_ms))
        elif before.since_ms is not None and outcome.answered and before.failures > FAILURES_UNLOGGED:
            seconds = (now_ms - before.since_ms) // 1000
            logger.info("peer %s: recovered after %d failures in %d s", name, before.failures, seconds)


def _last_answer(state: PeerState, now_ms: int) -> str:
    if state.last_contact_ms is None:
        return "no answer since this node started"
    return f"its last answer came {(now_ms - state.last_contact_ms) // 1000} s ago"
