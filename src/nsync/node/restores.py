"""Runs the job that stamps the database, and lets a restored one catch up first (R7.30)."""

from __future__ import annotations

import logging

from nsync.common.clocks import wait_for_event
from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.node.working import MEET_S_MAX, Working
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.store import restores
from nsync.store.logs import progress
from nsync.transport.gossip import Gossip

LOG = logging.getLogger(__name__)

INTERVAL_S = 1.0
"""The time between two looks, each of one statement. Readers wait for the next after a failover."""


def job(bridge: Bridge, gossip: Gossip, threads: JobThreads, working: Working) -> Job:
    """Returns the job. It first asks the peers, since only they know what a backup lacks."""
    last = restores.Finding()

    def is_cut_off() -> bool:
        peers = gossip.records()
        return bool(peers) and not progress.offers(peers)

    async def meet_peers() -> None:
        """Waits until each peer has answered or failed. If one has answered, a silent one delays
        the readers only by MEET_S_MAX."""
        gossip.meet_again()  # the lost transactions may be newer than their last answers
        while gossip.status() and not await wait_for_event(gossip.all_met, MEET_S_MAX):
            if not is_cut_off():
                return

    async def act_on(finding: restores.Finding) -> bool:
        """Tells whether the node now catches up."""
        if finding.needs_stamp:
            await threads.write(bridge.renew_stamp)
        if not finding.is_suspected or (finding.is_certain and is_cut_off()):
            return False
        await threads.write(bridge.note_restore, finding)
        return True

    async def step() -> Pause:
        nonlocal last
        finding = await threads.run(restores.examine_now, bridge.engine)
        is_new, last = finding != last, finding
        if finding.is_suspected and is_new:
            await meet_peers()
            if finding.is_certain and is_cut_off():
                LOG.warning("no peer answers, or only restored ones, and %s", restores.WHY_WAIT)
        if await act_on(finding):
            working.wake()
        return Pause(INTERVAL_S)

    async def once() -> None:  # it follows an exchange with each peer
        if await act_on(await threads.run(restores.examine_now, bridge.engine)):
            await working.until_idle()

    on_error = ErrorPolicy("the node cannot tell whether its database was restored", Pause(INTERVAL_S))
    return Job(step, on_error, once=once)
