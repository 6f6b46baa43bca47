"""Counts the datasets that are due, and stores the results (R7.13).

The rows are read without a lock, and a short transaction stores the counts. What the counts depend
on beside the files is summed up in one digest: the RSEs, the grants and the members. When that
changes, everything is due.
"""

from __future__ import annotations

import time
from hashlib import blake2b
from typing import NamedTuple, Optional

from nsync.clocks import wall_ms
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.instance.jobs import JobThreads
from nsync.preservation.copies import tables as copies
from nsync.preservation.copies.count import Counting
from nsync.preservation.copies.tables import PublicDataset
from nsync.rucio_bridge.database import RucioDatabase, RucioTransaction
from nsync.rucio_bridge.tables import opendata
from nsync.store import due
from nsync.store.due import DueRow
from nsync.store.sql import query_cache
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import retried

DATASETS_MAX = 500
"""How many datasets are read in one snapshot."""
PART_DATASETS = 50
"""How many datasets one statement reads."""
READ_S_MAX = 2.0
"""After how long no further part is begun in one snapshot."""


class Recount(NamedTuple):
    """Holds what one snapshot has shown."""

    datasets: dict[DueRow, PublicDataset]
    containers: dict[DueRow, set[Did]]
    """The datasets of each PUBLIC container."""
    gone: list[DueRow]
    """What is not public any more."""
    basis: Optional[bytes] = None
    """The digest of the RSEs, grants and members, if it has changed."""


async def count_some(database: RucioDatabase, threads: JobThreads) -> Optional[Recount]:
    """Does one round for the node, and returns what it has stored; None if nothing was due."""
    found = await threads.run(read_due, database)
    if found is not None:
        await threads.write(lambda: record(database, found, wall_ms()))
    return found


def read_due(database: RucioDatabase) -> Optional[Recount]:
    """Counts the datasets that have waited longest; None if none is due. It writes nothing."""
    found, began = Recount({}, {}, []), time.monotonic()
    with database.reading() as tx:
        before = copies.basis(tx.connection)
        if (before and not copies.has_any(tx.connection)) or not database.is_known(tx):
            return None
        counting = Counting(tx.session, tx.catalogue, tx.me)
        if (basis := _basis(tx, counting)) != before:
            return found._replace(basis=basis)
        query_cache.allow(tx.connection)
        for part in chunks(due.COUNTS.take(tx.connection, DATASETS_MAX), PART_DATASETS):
            _read(tx, counting, list(part), found)
            if time.monotonic() - began > READ_S_MAX:
                break
    return found if any(found) else None


@retried
def record(database: RucioDatabase, found: Recount, now_ms: int) -> None:
    """Stores what `read_due` has found."""
    with database.writing_rucio() as tx:
        if found.basis is not None:
            due.recount_all(tx.connection, found.basis)
            due.add_to_counts(tx.connection, tx.charter, opendata.public_dids(tx.connection))
        for row in found.gone:
            if row.did_type == fields.CONTAINER:
                copies.link(tx.connection, tx.charter, row.did, ())
        listed = {row: PublicDataset(row.did, fields.CONTAINER, _home(tx, row.did)) for row in found.containers}
        copies.save(tx.connection, {**found.datasets, **listed, **dict.fromkeys(found.gone)}, now_ms)
        for row, datasets in found.containers.items():
            copies.link(tx.connection, tx.charter, row.did, datasets)


def count_all(database: RucioDatabase, now_ms: int) -> None:
    """Counts until nothing is due."""
    while (found := read_due(database)) is not None:
        record(database, found, now_ms)


def has_old_basis(tx: RucioTransaction) -> bool:
    """Tells whether the RSEs, grants or members are others than those by which was counted."""
    before = copies.basis(tx.connection)
    if not before or not copies.has_any(tx.connection):
        return False
    return before != _basis(tx, Counting(tx.session, tx.catalogue, tx.me))


def _read(tx: RucioTransaction, counting: Counting, rows: list[DueRow], found: Recount) -> None:
    dids = [row.did for row in rows]
    states, linked = counting.countable(dids), copies.in_containers(tx.connection, dids)
    types = {
        did: located.did_type for did, located in states.items() if located.state == fields.PUBLIC or did in linked
    }
    counted = counting.count({did: kind for did, kind in types.items() if kind != fields.CONTAINER})
    for row in rows:
        if row.did not in types:
            found.gone.append(row)
        elif row.did in counted:
            found.datasets[row] = counted[row.did]
        else:
            found.containers[row] = counting.visibility.below(row.did)


def _basis(tx: RucioTransaction, counting: Counting) -> bytes:
    members = sorted((member.name, member.organisation, member.is_closed) for member in tx.charter.instances)
    homes = sorted((home.name, sorted(home.scopes)) for home in tx.charter.organisations)
    return blake2b(repr((sorted(counting.rses.items()), counting.grants, members, homes)).encode()).digest()[:16]


def _home(tx: RucioTransaction, did: Did) -> str:
    home = tx.charter.home(did.scope)
    return home.name if home is not None else ""
