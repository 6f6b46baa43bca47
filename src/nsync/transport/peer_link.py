"""Keeps what the gossip knows of one peer and wants from it, and logs when the peer fails."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Sequence
from typing import Optional

from nsync.clocks import monotonic_ms
from nsync.core.charter.charter import Instance
from nsync.core.log.heads import Head
from nsync.transport.exchange import Exchange
from nsync.transport.peer_state import Meter, PeerState

logger = logging.getLogger("nsync.transport.gossip")

FAILURES_UNLOGGED = 1
"""Says how many failures in a row are not logged. A node is silent for a moment whenever documents
of the federation change."""


class PeerLink:
    """Holds what the gossip knows of one peer and wants from it."""

    def __init__(self, peer: Instance) -> None:
        self.peer = peer
        self.state = PeerState(peer.name)
        self.meter = Meter()
        self.exchange: Optional[Exchange] = None
        """Holds the exchange that is running."""
        self.is_met = False
        """Tells whether the peer was polled once since `Gossip.run`, with or without an answer."""
        self.busy = asyncio.Lock()
        self.woken = asyncio.Event()
        self.reset = asyncio.Event()
        """Ends the back-off."""
        self.is_whole_due = False
        """Tells whether the next exchange is a whole one. Otherwise only what was published is
        pushed, and `told` and `postponed` are pulled."""
        self.has_published = False
        """Tells whether this instance has published since the last exchange began."""
        self.delivered: Optional[Sequence[Head]] = None
        """Holds the heads of the own log that the peer is known to have."""
        self.told: Sequence[Head] = ()
        """Holds the heads that the peer has announced since the last exchange."""
        self.postponed: Sequence[Head] = ()
        """Heads of the peer that were left to other peers."""

    @property
    def is_healthy(self) -> bool:
        return not self.state.failures

    def want_exchange(self) -> None:
        """Wakes the peer's task for a whole exchange."""
        self.is_whole_due = True
        self.woken.set()

    def note(self, exchange: Exchange, error: str, rng: random.Random) -> None:
        """Notes how an exchange went. Logs when the peer begins to fail, and when it works
        again."""
        name, now_ms, before = self.peer.name, monotonic_ms(), self.state
        if exchange.peer_heads is not None:
            self.meter.note_heads(exchange.peer_heads, now_ms)
        state = before.answered(now_ms) if exchange.answered else before
        if error:
            state = state.failed(now_ms, error, rng, silent=not exchange.answered)
        elif exchange.answered:
            state = state.succeeded(now_ms)
        self.state = state
        if error and state.failures == FAILURES_UNLOGGED + 1:
            logger.warning("peer %s: %s (%s; tried again until it works)", name, error, _last_answer(before, now_ms))
        elif error:
            logger.debug("peer %s: %s (next try in %d ms)", name, error, state.pause_ms(now_ms))
        elif before.since_ms is not None and exchange.answered and before.failures > FAILURES_UNLOGGED:
            seconds = (now_ms - before.since_ms) // 1000
            logger.info("peer %s: in order again after %d failures in %d s", name, before.failures, seconds)


def _last_answer(state: PeerState, now_ms: int) -> str:
    if state.last_contact_ms is None:
        return "no answer since this node started"
    return f"its last answer came {(now_ms - state.last_contact_ms) // 1000} s ago"
