"""Finds the processes of PostgreSQL whose locks keep the node from writing, for `nsync doctor`.

`pg_locks` lists the locks of tables, but not those of rows. It only shows for which transaction
somebody waits. So a second connection looks for a locked row as the node does, and waits for it for
a moment, holding no other row. It writes nothing, but its role must be allowed to lock rows.
"""

from __future__ import annotations

from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor, wait
from typing import NamedTuple, Optional

from sqlalchemy import Connection, text
from sqlalchemy.orm import Session

from nsync.core.charter.charter import Charter, Instance
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import scope_names
from nsync.rucio_bridge.capture.captured_tables import CAPTURED
from nsync.rucio_bridge.incoming import row_locks
from nsync.rucio_bridge.status import parked
from nsync.store.sql import lock_waits

LOOK_S = 0.05
"""How often `pg_locks` is read while the second connection waits."""

_WRITTEN_TABLES = {
    *(captured.table for captured in CAPTURED),
    *("collection_replicas", "contents_history", "dataset_locks", "messages", "rules"),
    *("updated_col_rep", "updated_dids", "updated_rse_counters"),
}
_PROCESS = "l.pid, a.application_name, a.usename, CAST(extract(epoch FROM clock_timestamp() - a.xact_start) AS int)"
_OF_TABLES = text(f"""
    SELECT DISTINCT ON (c.relname, l.pid) c.relname, {_PROCESS} FROM pg_locks l
    JOIN pg_class c ON c.oid = coalesce(pg_partition_root(l.relation), l.relation) AND c.relkind IN ('r', 'p')
    LEFT JOIN pg_stat_activity a ON a.pid = l.pid
    WHERE l.locktype = 'relation' AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND pg_table_is_visible(c.oid) AND l.mode = ANY(:modes) ORDER BY c.relname, l.pid
""")
"""Also finds a request that is not granted yet, since all others queue behind it."""
_AWAITED_BY = text(f"""
    WITH locks AS MATERIALIZED (SELECT * FROM pg_locks), queue AS (
        SELECT ahead.pid FROM locks own JOIN locks ahead USING (locktype, database, relation, page, tuple)
        WHERE own.pid = :pid AND locktype = 'tuple' AND ahead.granted
    )
    SELECT {_PROCESS} FROM locks waiter JOIN locks l ON l.transactionid = waiter.transactionid AND l.granted
    LEFT JOIN pg_stat_activity a ON a.pid = l.pid
    WHERE NOT waiter.granted AND (waiter.pid = :pid OR waiter.pid IN (SELECT pid FROM queue))
""")
"""Finds who holds the row. `pg_blocking_pids` would name whoever is ahead in the queue for it."""


class LockHolder(NamedTuple):
    """A transaction with a lock on a table, or on a row of it."""

    table: str
    pid: Optional[int]
    """None for a prepared transaction."""
    application: Optional[str]
    user: Optional[str]
    age_s: Optional[int]
    """The age of the transaction; None if this role may not see it."""


def of_unreadable_tables(connection: Connection) -> list[LockHolder]:
    """Returns who keeps any table from being read."""
    return _of_tables(connection, ["AccessExclusiveLock"])


def of_unwritable_tables(connection: Connection) -> list[LockHolder]:
    """Returns who keeps all others from writing a table that changesets write."""
    modes = ["ShareLock", "ShareRowExclusiveLock", "ExclusiveLock", "AccessExclusiveLock"]
    return [holder for holder in _of_tables(connection, modes) if holder.table in _WRITTEN_TABLES]


def _of_tables(connection: Connection, modes: Collection[str]) -> list[LockHolder]:
    return [LockHolder(*row) for row in connection.execute(_OF_TABLES, {"modes": modes})]


def of_rows(connection: Connection, charter: Charter, me: Instance, batch: str) -> Optional[LockHolder]:
    """Returns who holds the first locked row of a parked batch; None if no row stays locked. Raises
    DBAPIError if the rows cannot be locked for another reason."""
    with connection.engine.connect() as probe, Session(probe) as session, ThreadPoolExecutor(1) as thread:
        pid = probe.exec_driver_sql("SELECT pg_backend_pid()").scalar_one()
        probe.exec_driver_sql(lock_waits.limit())
        with scope_names.in_effect(probe):
            tx = RucioTransaction(session, charter, me)
            parked.add_to_changes(session, batch, tx.catalogue.changes)
            busy = row_locks.try_all(tx)
        if busy is None:
            return None
        gets_row = thread.submit(row_locks.wait_for, probe, busy.lock, row_locks.ROW_WAIT_MS)
        holder = None
        while holder is None and wait([gets_row], LOOK_S).not_done:
            holder = connection.execute(_AWAITED_BY, {"pid": pid}).first()
        return None if gets_row.result() or holder is None else LockHolder(busy.table, *holder)
