"""Runs the job that frees a reaper which fails on open data (R7.22)."""

from __future__ import annotations

from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.rucio_bridge.withdrawal import stuck_reaper

INTERVAL_S = 60.0
"""The time between two searches. By default the reaper takes a replica again after ten minutes."""


def job(bridge: Bridge, threads: JobThreads) -> Job:
    """Returns the job."""

    async def step() -> Pause:
        if stuck := await threads.run(stuck_reaper.find, bridge.database):
            await threads.write(stuck_reaper.free, bridge.database, stuck)
        return Pause(INTERVAL_S)

    return Job(step, ErrorPolicy("open data that block the reaper were not deleted", Pause(INTERVAL_S)))
