"""Runs the job that stamps the database, and lets a restored one catch up first (R7.30)."""

from __future__ import annotations

import logging
from functools import cache

from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.node.working import FAILED_PAUSE_S, Working
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.store import restores
from nsync.store.logs import progress
from nsync.transport.gossip import Gossip

LOG = logging.getLogger(__name__)

INTERVAL_S = 10.0
"""The time between two looks. Readers wait so long if PostgreSQL is replaced under the node."""


def job(bridge: Bridge, gossip: Gossip, threads: JobThreads, working: Working) -> Job:
    """Returns the job. It begins when each peer has answered or failed, since only the peers know
    what a restored database lacks."""

    async def meet_all_peers() -> None:
        if gossip.status():
            await gossip.all_met.wait()

    @cache
    def warn_once() -> None:
        LOG.warning("no peer answers, and %s", restores.WHY_WAIT)

    async def look() -> bool:
        peers = gossip.records()
        is_cut_off = bool(peers) and not progress.offers(peers)
        is_suspected = await threads.write(bridge.look_for_restore, is_cut_off)
        if is_suspected and is_cut_off:
            warn_once()
        return is_suspected

    async def step() -> Pause:
        if await look():
            working.wake()
        return Pause(INTERVAL_S)

    async def once() -> None:
        if await look():
            await working.until_idle()

    on_error = ErrorPolicy("the node cannot tell whether its database was restored", Pause(FAILED_PAUSE_S))
    return Job(step, on_error, begins_after=meet_all_peers, once=once)
