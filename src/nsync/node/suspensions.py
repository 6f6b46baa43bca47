"""Runs the job that publishes the suspensions which no trigger or poll has reported (R7.1).

It compares without a lock and outside the thread that writes, and writes only if it finds one.
"""

from __future__ import annotations

from functools import partial

from nsync.common.clocks import wall_ms
from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.node.working import FAILED_PAUSE_S, Working
from nsync.rucio_bridge.node.bridge import Bridge

INTERVAL_S = 60.0
"""The time between two comparisons. It leaves another minute for the way to the peers."""


def job(bridge: Bridge, threads: JobThreads, working: Working) -> Job:
    """Returns the job."""

    async def step() -> Pause:
        await publish_missed(bridge, threads, working)
        return Pause(INTERVAL_S)

    text = "suspensions that no trigger has reported were not published"
    return Job(step, ErrorPolicy(text, Pause(FAILED_PAUSE_S)), begins_after=working.meet_peers)


async def publish_missed(bridge: Bridge, threads: JobThreads, working: Working) -> None:
    """Compares the states once, and publishes the suspensions that peers lack."""
    if missed := await threads.run(bridge.missed_suspensions):
        await working.transact(partial(bridge.publish_suspensions, missed, wall_ms()))
