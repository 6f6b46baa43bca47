"""Runs the job that frees a reaper which fails on open data (R7.22)."""

from __future__ import annotations

from itertools import cycle

from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.rucio_bridge.withdrawal import stuck_reaper

INTERVAL_S = 60.0
"""The time between two searches. By default the reaper takes a replica again after ten minutes."""
REPLICAS_MAX, SEARCHES_WITH_LIMIT = 10_000, 59
"""How many of the replicas that the reaper has taken one search reads, and after how many such
searches one reads all. Rucio has no index by which a search could go on where the last one ended,
and a storage that fails can leave millions in that state."""


def job(bridge: Bridge, threads: JobThreads) -> Job:
    """Returns the job."""
    limits = cycle([*[REPLICAS_MAX] * SEARCHES_WITH_LIMIT, None])

    async def step() -> Pause:
        if stuck := await threads.run(stuck_reaper.find, bridge.database, next(limits)):
            await threads.write(stuck_reaper.free, bridge.database, stuck)
        return Pause(INTERVAL_S)

    return Job(step, ErrorPolicy("the open-data rows that block the reaper could not be deleted", Pause(INTERVAL_S)))
