"""Measures how long a new segment takes to reach all instances. It runs the real gossip on virtual
time, without faults.

`rounds` counts the intervals of anti-entropy while no instance tells others about new segments.
Each exchange carries segments both ways, so the number of instances that have the segment doubles
at least in each round. `seconds` measures the normal gossip.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Callable

from nsync.core.charter.charter import Charter, Instance
from nsync.core.namespace.ops import ACKNOWLEDGE
from nsync.signing import SigningKey
from nsync.transport.exchange import Peer as RemotePeer
from nsync.transport.gossip import Gossip
from nsync.transport.peer_state import Meter
from nsync.transport.ports import AsyncLog
from nsync.transport.protocol import sync_plan
from nsync.transport.protocol.author_numbers import Roster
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


def rounds(peers: int, seed: int) -> float:
    """Returns the number of anti-entropy intervals until all `peers` have a new segment, if nobody
    is told about it."""
    return run(_measure(peers, seed, quiet=True)) / INTERVAL_S


def seconds(peers: int, seed: int) -> float:
    """Returns the virtual seconds until all `peers` have a new segment."""
    return run(_measure(peers, seed, quiet=False))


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


async def _measure(peers: int, seed: int, quiet: bool) -> float:
    loop, rng = asyncio.get_running_loop(), random.Random(seed)
    charter, keys = _members(peers)
    over = Network(Dice(frozenset(), rng, 0.0, loop.time), rng, LATENCY_S)
    nodes = [
        _Node(charter, me, key, over, random.Random(f"{seed}/{me.name}"), quiet)
        for me, key in zip(charter.instances, keys)
    ]
    over.hosts.update({node.name: node for node in nodes})
    tasks = [asyncio.ensure_future(node.gossip.run()) for node in nodes]
    try:
        await asyncio.sleep(SETTLED_S + rng.uniform(0, INTERVAL_S))
        begun_s, first = loop.time(), rng.choice(nodes)
        first.peer.work(BEGINNING_MS, [ACKNOWLEDGE])
        if not quiet:
            first.gossip.wake()
        await _everywhere(nodes, first)
        return loop.time() - begun_s
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for node in nodes:
            node.peer.close()


async def _everywhere(nodes: Sequence[_Node], first: _Node) -> None:
    loop = asyncio.get_running_loop()
    end_s, heads = loop.time() + WAIT_S_MAX, first.peer.heads()
    while any(node.peer.heads() != heads for node in nodes):
        assert loop.time() < end_s, f"not everywhere after {WAIT_S_MAX:g} s"
        await asyncio.sleep(LOOK_S)
