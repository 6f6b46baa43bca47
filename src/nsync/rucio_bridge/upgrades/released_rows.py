"""Repairs the rows that release 0.2.0 of nsync wrote wrongly at foreign RSEs. It runs once after an
upgrade (`STEPS`).

For example, cms has a foreign RSE for the storage of atlas, and 0.2.0 has left two faults there:

    protocols  They have the priority 0 for what is turned off, such as writing. Since Rucio 39
               that is the best priority. So the RSE is written again.
    replicas   A replica that was BAD at atlas is BAD at cms too, where the necromancer takes it
               for a loss of cms. It becomes TEMPORARY_UNAVAILABLE. One that the necromancer has
               handled already has a tombstone, and is written again.
"""

from __future__ import annotations

from rucio.db.sqla.constants import ReplicaState
from sqlalchemy import select, update

from nsync.core.namespace.keys import Did, Replica
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, utc_now
from nsync.rucio_access.tables.rows import REPLICAS
from nsync.store.sql.bound_rows import FETCHED_ROWS


def correct_rows(tx: RucioTransaction) -> None:
    """Corrects the BAD replicas, and adds the facts of the other wrong rows to `Catalogue.changes`.
    The `runner` then writes these rows from their entries."""
    for rse in [rse for rse in tx.rows.all_rses() if rse.fact.instance != tx.me.name and not rse.deleted]:
        tx.catalogue.changes.add([rse.fact])  # for the priorities of its protocols
        here = REPLICAS.c.rse_id == rse.id
        # An UPDATE also reaches a replica that has no entry any more, and that a rule's lock keeps.
        not_bad = {"state": ReplicaState.TEMPORARY_UNAVAILABLE, "updated_at": utc_now()}
        tx.session.execute(update(REPLICAS).where(here, REPLICAS.c.state == ReplicaState.BAD).values(not_bad))
        # The necromancer makes a BAD replica UNAVAILABLE, and gives it a tombstone.
        with_tombstone = select(REPLICAS.c.scope, REPLICAS.c.name).where(here, REPLICAS.c.tombstone.is_not(None))
        with tx.session.execute(with_tombstone.execution_options(stream_results=True)) as rows:
            for part in rows.partitions(FETCHED_ROWS):
                tx.catalogue.changes.add(Replica(Did(external(scope.internal), name), rse.fact) for scope, name in part)
