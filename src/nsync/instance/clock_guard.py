"""Compares the clock of a command's host with those of the peers (R3.7).

The table of peers has the node's measurements. It can prove that a clock is not ahead, but not the
contrary: to a clock that is a year ahead, every record looks a year old. So without that proof, the
command asks the peers itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Optional

from sqlalchemy import Engine

from nsync.common.clocks import monotonic_ms, wall_ms
from nsync.core.charter.charter import Instance
from nsync.errors import NsyncError
from nsync.instance.config import Settings
from nsync.store.logs.stamps import peers_ms
from nsync.store.peers import peer_table
from nsync.store.transaction import Transaction
from nsync.transport.peer_clocks import SIGN_AHEAD_MS_MAX, clock_problem, clock_problem_from, median_ahead_ms
from nsync.transport.peer_state import Meter
from nsync.transport.protocol import sync_plan

ASK_S_MAX = 3.0
"""How long a command waits for the peers' clocks."""


def clock_problem_here(engine: Engine, settings: Settings) -> Optional[str]:
    """Returns why this process may not sign by its clock; None if it may, or if no peer tells."""
    with engine.connect() as connection:
        records = peer_table.load(connection)
        at_least_ms = peers_ms(records)
        if at_least_ms is None or wall_ms() - at_least_ms <= SIGN_AHEAD_MS_MAX:
            return None
        digest = sync_plan.digest(Transaction(connection, settings.charter).stored_heads())
    answering = {record.name for record in records if record.offset_ms is not None}
    peers = [peer for peer in settings.charter.instances if peer.name in answering and not peer.is_closed]
    with ThreadPoolExecutor(1) as pool:  # the caller may have an event loop
        ahead_ms = pool.submit(asyncio.run, _ahead_ms(settings, peers, digest)).result()
    return clock_problem_from(records, wall_ms()) if ahead_ms is None else clock_problem(ahead_ms)


async def _ahead_ms(settings: Settings, peers: Sequence[Instance], digest: bytes) -> Optional[int]:
    from nsync.transport.http.client import PeerClient, open_session  # most commands need no aiohttp

    async def ask(peer: Instance, meter: Meter) -> None:
        with suppress(NsyncError, asyncio.TimeoutError):  # a refusal has the peer's time too
            client = PeerClient(http, settings.charter, settings.me, peer, settings.key, meter, settings.egress)
            await asyncio.wait_for(client.hello(digest), ASK_S_MAX)

    meters = [Meter() for _ in peers]
    async with open_session(settings.source_address) as http:
        await asyncio.gather(*map(ask, peers, meters))
    return median_ahead_ms(meter.clock.offset_ms(monotonic_ms(), wall_ms()) for meter in meters)
