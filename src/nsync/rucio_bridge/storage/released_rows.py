"""Finds the rows that nsync 0.2.0 wrote wrongly at foreign RSEs, so that they are written again.
This happens once in a database."""

from __future__ import annotations

from rucio.db.sqla import models
from rucio.db.sqla.constants import ReplicaState
from sqlalchemy import Connection, select, update

from nsync.core.namespace.keys import Did, Replica
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, utc_now
from nsync.rucio_access.tables.rows import REPLICAS
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.store.sql import named_values
from nsync.store.sql.bound_rows import FETCHED_ROWS

BATCH = "storage written by nsync 0.2.0"
"""Names what is written again, in reasons and in the table of parked facts."""

_DONE = "foreign storage"
_ATTRIBUTES = models.RSEAttrAssociation.__table__


def may_exist(connection: Connection) -> bool:
    """Tells whether this database has not been searched for such rows yet."""
    return named_values.read(connection, _DONE) is None


def note_if_new(connection: Connection) -> None:
    """Records that there is nothing to search for, if this Rucio has no foreign RSE yet."""
    foreign = select(_ATTRIBUTES.c.rse_id).where(_ATTRIBUTES.c.key == ORIGIN).limit(1)
    if may_exist(connection) and connection.execute(foreign).first() is None:
        named_values.write(connection, _DONE, b"")


def list_again(tx: RucioTransaction) -> bool:
    """Adds the facts of such rows to the changes of the catalogue, which the caller must write.
    Tells whether it has searched."""
    if not may_exist(tx.connection):
        return False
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
    named_values.write(tx.connection, _DONE, b"")
    return True
