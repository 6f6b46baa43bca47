"""Measures how long a new segment takes to reach all instances. It runs the real gossip on virtual
time, without faults.

`rounds` counts the intervals of anti-entropy while no instance tells others about new segments.
Each exchange carries segments both ways, so the number of instances that have the segment doubles
at least in each round. `seconds` measures the normal gossip, and `spread` the same between
continents, where a new connection costs round trips.

    python -m tests.support.simulator.convergence 3 10 30 50
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import statistics
import sys
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Callable, NamedTuple

from nsync.core.charter.charter import Charter, Instance
from nsync.core.namespace.ops import ACKNOWLEDGE
from nsync.signing import SigningKey
from nsync.transport.exchange import Peer as RemotePeer
from nsync.transport.gossip import Gossip
from nsync.transport.http.client import KEEPALIVE_S
from nsync.transport.peer_state import Meter
from nsync.transport.ports import AsyncLog
from nsync.transport.protocol import sync_plan
from nsync.transport.protocol.messages import Roster
from tests.support.simulator import network
from tests.support.simulator.faults import Dice
from tests.support.simulator.federation import bare, instance
from tests.support.simulator.host import BEGINNING_MS, INTERVAL_S
from tests.support.simulator.network import Answer, Client, Network
from tests.support.simulator.peer import Peer
from tests.support.simulator.virtual import run

LATENCY_S = (0.001, 0.03)
"""The time of a message in one direction, as between institutes of one continent."""
LOOK_S = 0.01
SETTLED_S = 4 * INTERVAL_S
WAIT_S_MAX = 100 * INTERVAL_S

FAR_ROUND_TRIP_S = 0.2
HANDSHAKE_ROUND_TRIPS = 2
"""One for TCP, and one for TLS 1.3."""
IDLE_S = 130.0
"""How long the instances are idle before the change, so that unused connections are closed."""
COUNTED_S = 3.0
"""For how long after the change the requests are counted, with those of anti-entropy."""


class Spread(NamedTuple):
    """Holds what one change has cost."""

    seconds: float
    requests: Counter[str]
    """The requests of all instances, by verb."""
    handshakes: int
    """How many of them needed a new connection."""
    idle_handshakes: float
    """How many connections an instance has opened in the last minute before the change."""


def rounds(peers: int, seed: int) -> float:
    """Returns the number of anti-entropy intervals until all `peers` have a new segment, if nobody
    is told about it."""
    return run(_measure(peers, seed, quiet=True)) / INTERVAL_S


def seconds(peers: int, seed: int) -> float:
    """Returns the virtual seconds until all `peers` have a new segment."""
    return run(_measure(peers, seed, quiet=False))


def spread(peers: int, seed: int, reached: int = sys.maxsize) -> Spread:
    """Measures one change among `peers` far instances. Its author and all but `reached` of the
    others cannot reach each other."""
    return run(_measure_far(peers, seed, reached))


class _FarNetwork(Network):
    """Delays each request for which no connection is open, and counts the requests."""

    def __init__(self, dice: Dice, rng: random.Random) -> None:
        super().__init__(dice, rng, (FAR_ROUND_TRIP_S / 2, FAR_ROUND_TRIP_S / 2))
        self.requests: Counter[str] = Counter()
        self.handshakes = 0
        self._used_s: dict[tuple[str, str], float] = {}

    async def ask(self, me: network.Host, peer: str, verb: str, body: bytes) -> Answer:
        loop = asyncio.get_running_loop()
        self.requests[verb] += 1
        if loop.time() - self._used_s.get((me.name, peer), -math.inf) > KEEPALIVE_S:
            self.handshakes += 1
            await asyncio.sleep(HANDSHAKE_ROUND_TRIPS * FAR_ROUND_TRIP_S)
        answer = await super().ask(me, peer, verb, body)
        self._used_s[me.name, peer] = loop.time()
        return answer


class _QuietGossip(Gossip):
    """Tells nobody about new segments, so only anti-entropy spreads them."""

    def received(self) -> None:
        pass


class _Node:
    """Simulates an instance that never fails."""

    up, life, lost_before = True, 1, 0

    def __init__(
        self, charter: Charter, me: Instance, key: SigningKey, over: Network, rng: random.Random, quiet: bool
    ) -> None:
        self.name = me.name
        self.roster = Roster(charter)
        self.peer = Peer(charter, me.author, key.sign)
        self._network = over
        self._hellos = sync_plan.HelloResponder()
        kind = _QuietGossip if quiet else Gossip
        self.gossip = kind(charter, me, AsyncLog(self.peer, None), self._connect, rng, INTERVAL_S)

    def answer(self, caller: str, verb: str, body: bytes) -> Answer:
        return network.answer(
            network.ServerParts(self.peer, self.gossip, self._hellos, self.roster), caller, verb, body
        )

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[Callable[[Instance, Meter], RemotePeer]]:
        yield lambda peer, _: Client(self._network, self, peer.name)


def _members(peers: int) -> tuple[Charter, list[SigningKey]]:
    keys = [SigningKey(number.to_bytes(32, "big")) for number in range(1, peers + 1)]
    names = [f"i{number:02}" for number in range(peers)]
    return bare(instance(name, key.public, f"http://{name}.example.org") for name, key in zip(names, keys)), keys


@asynccontextmanager
async def _running(peers: int, seed: int, over: Network, quiet: bool) -> AsyncIterator[list[_Node]]:
    charter, keys = _members(peers)
    nodes = [
        _Node(charter, me, key, over, random.Random(f"{seed}/{me.name}"), quiet)
        for me, key in zip(charter.instances, keys)
    ]
    over.hosts.update({node.name: node for node in nodes})
    tasks = [asyncio.ensure_future(node.gossip.run()) for node in nodes]
    try:
        yield nodes
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for node in nodes:
            node.peer.close()


async def _measure(peers: int, seed: int, quiet: bool) -> float:
    loop, rng = asyncio.get_running_loop(), random.Random(seed)
    over = Network(Dice(frozenset(), rng, 0.0, loop.time), rng, LATENCY_S)
    async with _running(peers, seed, over, quiet) as nodes:
        await asyncio.sleep(SETTLED_S + rng.uniform(0, INTERVAL_S))
        begun_s, first = loop.time(), rng.choice(nodes)
        first.peer.work(BEGINNING_MS, [ACKNOWLEDGE])
        if not quiet:
            first.gossip.wake()
        await _everywhere(nodes, first)
        return loop.time() - begun_s


async def _measure_far(peers: int, seed: int, reached: int) -> Spread:
    loop, rng = asyncio.get_running_loop(), random.Random(seed)
    over = _FarNetwork(Dice(frozenset(), rng, 0.0, loop.time), rng)
    async with _running(peers, seed, over, quiet=False) as nodes:
        first, *others = rng.sample(nodes, peers)
        for other in others[reached:]:
            over.cut([(first.name, other.name), (other.name, first.name)], IDLE_S + WAIT_S_MAX)

        await asyncio.sleep(IDLE_S - 60)
        over.handshakes = 0
        await asyncio.sleep(60)
        idle_handshakes = over.handshakes / peers

        over.requests.clear()
        over.handshakes = 0
        begun_s = loop.time()
        first.peer.work(BEGINNING_MS, [ACKNOWLEDGE])
        first.gossip.wake()
        await _everywhere(nodes, first)
        took_s = loop.time() - begun_s
        await asyncio.sleep(max(0.0, COUNTED_S - took_s))
        return Spread(took_s, over.requests.copy(), over.handshakes, idle_handshakes)


async def _everywhere(nodes: Sequence[_Node], first: _Node) -> None:
    loop = asyncio.get_running_loop()
    end_s, heads = loop.time() + WAIT_S_MAX, first.peer.heads()
    while any(node.peer.heads() != heads for node in nodes):
        assert loop.time() < end_s, f"not everywhere after {WAIT_S_MAX:g} s"
        await asyncio.sleep(LOOK_S)


def main(sizes: Sequence[int], seeds: Sequence[int] = range(5)) -> None:
    """Prints the medians for each size, and the longest times."""
    for peers in sizes:
        direct = [spread(peers, seed) for seed in seeds]
        times = [found.seconds for found in direct]
        forwarded = [spread(peers, seed, reached=1).seconds for seed in seeds]
        print(
            f"{peers} members: {statistics.median(times):.2f} s (at most {max(times):.2f}),"
            f" {statistics.median(sum(found.requests.values()) for found in direct)} requests;"
            f" through one peer {statistics.median(forwarded):.2f} s (at most {max(forwarded):.2f});"
            f" idle {statistics.median(found.idle_handshakes for found in direct):.1f} handshakes a minute",
            flush=True,
        )


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # about the peers that cannot be reached
    main([int(size) for size in sys.argv[1:]])
