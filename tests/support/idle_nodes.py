"""Tells whether running nodes have finished their work.

Some seconds after a change, a node publishes further ops, such as the inventory of a dataset. So a
test that needs a log or a verdict to stay as it is must wait until nothing is due.
"""

from __future__ import annotations

from sqlalchemy import Engine, NullPool, create_engine

from nsync.rucio_bridge.capture import audit
from nsync.store.due import queue_lengths
from nsync.store.sql.transactions import reading
from nsync.testbed.layout import RucioInstance
from tests.support.databases.instances import Instance
from tests.support.waiting import wait_until

_UNPUBLISHED_OR_UNAPPLIED = (
    "SELECT 1 FROM nsync_outbox UNION SELECT 1 FROM nsync_branch WHERE applied < last AND refused IS NULL"
)


def wait_until_idle(*sites: Instance | RucioInstance) -> None:
    """Waits until the nodes of these instances have nothing to do, and have the same logs."""
    wait_until(lambda: not unfinished_work(*sites), lambda: unfinished_work(*sites), pause_s=0.1)


def unfinished_work(*sites: Instance | RucioInstance) -> list[str]:
    """Says what the nodes of these instances have yet to do, or to exchange."""
    work, logs = [], []
    for site in sites:
        with reading(_engine_of(site)) as connection:  # one snapshot, since work moves from queue to queue
            if connection.exec_driver_sql(_UNPUBLISHED_OR_UNAPPLIED).first():
                work.append(f"{site.name}: changes to publish or apply")
            if audits := audit.pending(connection):
                work.append(f"{site.name}: audits: {audits}")
            if any(due := queue_lengths(connection)):
                work.append(f"{site.name}: follow-ups are due: {due}")
            logs.append(sorted(connection.exec_driver_sql("SELECT author, applied FROM nsync_branch")))
    if any(log != logs[0] for log in logs):
        work.append(f"the applied logs differ: {logs}")
    return work


def _engine_of(site: Instance | RucioInstance) -> Engine:
    if isinstance(site, RucioInstance):
        return create_engine(site.database_url, poolclass=NullPool)
    return site.engine
