"""Runs the job that stamps the database, and lets a restored one catch up first (R7.30)."""

from __future__ import annotations

from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.node.working import FAILED_PAUSE_S, Working
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.transport.gossip import Gossip

INTERVAL_S = 10.0
"""The time between two looks. Readers wait so long if PostgreSQL is replaced under the node."""


def job(bridge: Bridge, gossip: Gossip, threads: JobThreads, working: Working) -> Job:
    """Returns the job. It begins when each peer has answered or failed, since only the peers know
    what a restored database lacks."""

    async def meet_all_peers() -> None:
        if gossip.status():
            await gossip.all_met.wait()

    async def step() -> Pause:
        if await threads.write(bridge.look_for_restore):
            working.wake()
        return Pause(INTERVAL_S)

    async def once() -> None:
        if await threads.write(bridge.look_for_restore):
            await working.until_idle()

    on_error = ErrorPolicy("the node cannot tell whether its database was restored", Pause(FAILED_PAUSE_S))
    return Job(step, on_error, begins_after=meet_all_peers, once=once)
