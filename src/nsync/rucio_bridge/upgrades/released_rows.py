"""Finds the rows that nsync 0.2.0 wrote wrongly at foreign RSEs, so that they are written again."""

from __future__ import annotations

from rucio.db.sqla.constants import ReplicaState
from sqlalchemy import select, update

from nsync.core.namespace.keys import Did, Replica
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, utc_now
from nsync.rucio_access.tables.rows import REPLICAS
from nsync.store.sql.bound_rows import FETCHED_ROWS


def list_again(tx: RucioTransaction) -> None:
    """Adds the facts of such rows to the changes of the catalogue."""
    for rse in [rse for rse in tx.rows.all_rses() if rse.fact.instance != tx.me.name and not rse.deleted]:
        tx.catalogue.changes.add([rse.fact])  # its protocols allow writing, and what is off is the best
        here = REPLICAS.c.rse_id == rse.id
        # Also a replica that has left the namespace, and that a lock keeps here.
        not_bad = {"state": ReplicaState.TEMPORARY_UNAVAILABLE, "updated_at": utc_now()}
        tx.session.execute(update(REPLICAS).where(here, REPLICAS.c.state == ReplicaState.BAD).values(not_bad))
        # The necromancer makes a BAD replica UNAVAILABLE, and gives it a tombstone.
        with_tombstone = select(REPLICAS.c.scope, REPLICAS.c.name).where(here, REPLICAS.c.tombstone.is_not(None))
        with tx.session.execute(with_tombstone.execution_options(stream_results=True)) as rows:
            for part in rows.partitions(FETCHED_ROWS):
                tx.catalogue.changes.add(Replica(Did(external(scope.internal), name), rse.fact) for scope, name in part)
