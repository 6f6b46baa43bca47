"""Probes this site's own Rucio server and shared storage, for `nsync status` and the metrics."""

from __future__ import annotations

import logging
from collections import Counter

from sqlalchemy import Engine

from nsync.instance.config import PublicSettings, Settings
from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.monitoring.checks import outages
from nsync.monitoring.checks.anonymous_read import DOWN, UP, Reach
from nsync.monitoring.checks.outages import FAILING, Address, Findings, Targets
from nsync.store.peers.running_nodes import this_process
from nsync.store.sql.transactions import retried, writing

LOG = logging.getLogger(__name__)

FAILURES_MIN = 3
"""After how many failed probes in a row an address is down. A restart is no outage."""
RETRY_TIMES = 6
"""How many times as often the node probes while an address fails."""
OFF_S = 3600.0
"""The pause of a node that does not probe."""


class Probing:
    """The job of one node. It writes only when a finding has changed."""

    def __init__(self, settings: Settings, engine: Engine, threads: JobThreads) -> None:
        self._settings, self._engine, self._threads = settings, engine, threads
        self._failures = Counter[str]()

    def job(self) -> Job:
        """Returns the job."""
        pause = Pause(self._settings.probe_interval_s or OFF_S)
        return Job(self._step, ErrorPolicy("the own server and storage were not probed", pause))

    async def _step(self) -> Pause:
        wanted, before = await self._threads.run(self._read)
        # If nothing can be asked, nothing needs to be stored: that counts as not checked too.
        is_asked = any(isinstance(target, Address) for target in wanted.values())
        found = self._confirmed(await self._threads.run(outages.probe, wanted) if is_asked else {}, before)
        if found != before:
            await self._threads.write(self._store, found)
            _log_changes(before, found)
        interval_s = self._settings.probe_interval_s or OFF_S
        return Pause(interval_s / RETRY_TIMES if self._failures else interval_s)

    def _confirmed(self, found: Findings, before: Findings) -> Findings:
        """Counts the failures. An address is down once it has failed often enough, or at once if
        it was down before this node started."""
        failed = [name for name, reach in found.items() if reach.state == DOWN]
        self._failures = Counter({name: self._failures[name] + 1 for name in failed})
        were_down = {name for name, reach in before.items() if reach.state == DOWN}
        unconfirmed = [name for name in failed if self._failures[name] < FAILURES_MIN and name not in were_down]
        return {**found, **{name: Reach(FAILING, found[name].reason) for name in unconfirmed}}

    def _read(self) -> tuple[Targets, Findings]:
        with self._engine.connect() as connection:
            wanted = outages.targets(connection, PublicSettings.of(self._settings), self._settings.egress)
            by_process = outages.stored(connection)
            return wanted, by_process.get(this_process(), outages.last_outages(by_process))

    @retried
    def _store(self, found: Findings) -> None:
        with writing(self._engine) as connection:
            outages.store(connection, found)


def _log_changes(before: Findings, found: Findings) -> None:
    were_down = {name for name, reach in before.items() if reach.state == DOWN}
    for name, reach in found.items():
        if reach.state == DOWN and name not in were_down:
            LOG.warning("%s is down: %s", name, reach.reason)
        elif reach.state == UP and name in were_down:
            LOG.info("%s answers again", name)
