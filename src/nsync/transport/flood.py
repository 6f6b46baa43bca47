"""Notifies the peers in a large federation that there are new segments.

Each node that stores something new notifies a few other nodes. A node that lacks it asks for it,
and then notifies others in turn. A node that already has it notifies nobody, so the messages end by
themselves.

A node notifies its successor in the sorted list of names, and TOLD_PEERS_MAX random others. The
random ones reach nearly all of N nodes in log(N) steps, with messages of some 100 bytes. The
successors form a ring, so nobody is left out while all nodes are up. If a peer cannot be reached,
it learns of the segments from others, or by anti-entropy, which also records the failure.

Everything that is new at one moment goes into one message. A peer gets one such message at a time.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Callable

from nsync.core.log.heads import Head
from nsync.errors import NsyncError
from nsync.transport.exchange import Peer
from nsync.transport.ports import AsyncLog
from nsync.transport.protocol import messages, sync_plan

logger = logging.getLogger("nsync.transport.flood")

TOLD_PEERS_MAX = 4
"""How many random peers a node notifies of one change, besides its successor."""
PAUSE_S = 0.1
"""How long to wait between two rounds of messages."""
GATHER_S_MAX = 0.03
"""How long to wait for more new segments before a round."""


class Flood:
    """Notifies some peers of the heads that are new here."""

    def __init__(self, me: str, log: AsyncLog, rng: random.Random, is_healthy: Callable[[str], bool]) -> None:
        self._me = me
        self._log = log
        self._rng = rng
        self._is_healthy = is_healthy
        self._woken = asyncio.Event()
        self._told_heads: Sequence[Head] = ()
        self._messages: dict[str, asyncio.Task[None]] = {}
        """The messages that are being sent, by peer."""

    def wake(self) -> None:
        """Starts a round: something new was stored here."""
        self._woken.set()

    async def run(self, clients: Mapping[str, Peer]) -> None:
        """Notifies `clients` of new segments, until cancelled."""
        self._told_heads = await self._heads()
        try:
            while True:
                await self._woken.wait()
                await asyncio.sleep(self._rng.uniform(0, GATHER_S_MAX))
                self._woken.clear()
                self._spread(clients, await self._heads())
                await asyncio.sleep(PAUSE_S)
        finally:
            for task in self._messages.values():
                task.cancel()
            await asyncio.gather(*self._messages.values(), return_exceptions=True)

    async def _heads(self) -> Sequence[Head]:
        try:
            return await self._log.heads()
        except Exception:  # whatever the store raises must not end the gossip
            logger.exception("the heads cannot be read, so no peer is notified of new segments")
            return self._told_heads

    def _spread(self, clients: Mapping[str, Peer], heads: Sequence[Head]) -> None:
        new = sync_plan.changed_heads(self._told_heads, heads)
        self._told_heads = heads
        if not new:
            return
        for name in self.choose_peers(clients):
            if name not in self._messages:
                task = self._messages[name] = asyncio.ensure_future(_tell(clients[name], new[: messages.HEADS_MAX]))
                task.add_done_callback(lambda _, name=name: self._messages.pop(name, None))  # type: ignore[misc]

    def choose_peers(self, names: Mapping[str, object]) -> list[str]:
        """Returns whom to notify this time: the successor in the ring, and random others."""
        healthy = sorted(filter(self._is_healthy, names))
        successor = next((name for name in healthy if name > self._me), healthy[0] if healthy else None)
        others = [name for name in healthy if name != successor]
        return ([successor] if successor else []) + self._rng.sample(others, min(TOLD_PEERS_MAX, len(others)))


async def _tell(client: Peer, heads: Sequence[Head]) -> None:
    with suppress(NsyncError):
        await client.tell(heads)
