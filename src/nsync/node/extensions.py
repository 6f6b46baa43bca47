"""Says what a node can be given by the packages above it, which it must not import.

`nsync.wiring` has the one value of `Extensions`. No field has a default, so no node can start
without them by mistake.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from nsync.instance.checks import Subject
from nsync.instance.config import Settings
from nsync.instance.jobs import Job, JobThreads
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_bridge.copies.own_holds import HoldChange
from nsync.rucio_bridge.copies.tables import PublicDataset
from nsync.transport.http.health import Reasons


class AddedJobs(NamedTuple):
    """The further jobs of one node, by their place in `Node._jobs`."""

    after_counts: Sequence[Job]
    tidying: Sequence[Job]
    observing: Sequence[Job]
    on_applied: Sequence[Callable[[], None]]
    """What the node calls when it has applied or unparked a changeset, to wake such jobs."""


class Extensions(NamedTuple):
    """All that a node calls outside the core."""

    jobs: Callable[[Settings, RucioDatabase, JobThreads], AddedJobs]
    """Makes the jobs. Each node calls it once, in its event loop."""
    find_corrections: Callable[[RucioTransaction, Iterable[PublicDataset], Iterable[HoldChange]], Sequence[Any]]
    """Finds what this instance has signed, and new counts or hold states make untrue. It writes
    nothing."""
    correction_ops: Callable[[RucioTransaction, Sequence[Any]], list[bytes]]
    """Turns what `find_corrections` has found into ops. The node signs them in this transaction."""
    readiness: Callable[[Subject], Reasons]
    """Runs the checks for GET /health/ready."""
    set_gauges: Callable[[Subject], None]
    """Runs the checks for the metrics."""
