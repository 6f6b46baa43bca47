"""Connects a node to the extensions and the health checks, which the core does not import.

`nsync.daemon` passes `EXTENSIONS` to each node that it starts, and all commands start their nodes
there. `node/extensions.py` describes the fields. Rucio's server needs nothing of an extension.
"""

from __future__ import annotations

from nsync.instance.config import Settings
from nsync.instance.jobs import JobThreads
from nsync.monitoring.checks import outputs
from nsync.monitoring.probing import Probing
from nsync.node.extensions import AddedJobs, Extensions
from nsync.preservation.mirrors.job import Mirroring
from nsync.preservation.releasing import marks
from nsync.preservation.verify import signed_results
from nsync.rucio_access.database import RucioDatabase


def _jobs(settings: Settings, database: RucioDatabase, threads: JobThreads) -> AddedJobs:
    mirroring = Mirroring(database, threads)
    return AddedJobs(
        after_counts=[mirroring.job()],  # makes the rules of mirrors
        tidying=[marks.job(database, threads)],  # removes the marks of replicas that are over
        observing=[Probing(settings, database.engine, threads).job()],  # asks the own server and storage
        on_applied=[mirroring.wake],
    )


EXTENSIONS = Extensions(
    jobs=_jobs,
    # For example, cms has verified its copy of a dataset, and then deletes the copy. The node
    # removes the signed result together with the hold state.
    find_corrections=signed_results.outdated,
    correction_ops=signed_results.ops,
    readiness=outputs.readiness,
    set_gauges=outputs.set_gauges,
)
