"""Writes the foreign RSEs again when the list of shared attributes has changed (R7.4).

The catalogue keeps every attribute that a peer states, and the rows get only the listed ones. So if
atlas upgrades first and shares a new attribute, cms writes it when it upgrades too.
"""

from __future__ import annotations

import json

from sqlalchemy import Connection

from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import late
from nsync.rucio_access.tables.rse_rows import SHARED_ATTRIBUTES
from nsync.store.sql import named_values

BATCH = "other shared attributes of RSEs"
"""Names what is written again, in reasons and in the table of parked facts."""

_STORED = "shared RSE attributes"


def has_changed(connection: Connection) -> bool:
    """Tells whether the foreign RSEs were written by another list, or by an unknown one."""
    return _stored(connection) != set(SHARED_ATTRIBUTES)


def list_again(tx: RucioTransaction) -> bool:
    """Removes the attributes that are no longer shared, and adds the foreign RSEs to the changes of
    the catalogue, which the caller must write. Tells whether it has added any."""
    if not has_changed(tx.connection):
        return False
    dropped = _stored(tx.connection).difference(SHARED_ATTRIBUTES)
    foreign = [rse for rse in tx.rows.all_rses() if rse.fact.instance != tx.me.name and not rse.deleted]
    entries = tx.catalogue.entries([rse.fact for rse in foreign])
    stated = [rse for rse in foreign if rse.fact in entries]
    for rse in stated:
        for key in dropped.intersection(rse.attributes):
            late.rse.del_rse_attribute(rse.id, key, session=tx.session)
    tx.rows.forget_rses()
    tx.catalogue.changes.add(rse.fact for rse in stated)
    named_values.write(tx.connection, _STORED, json.dumps(sorted(SHARED_ATTRIBUTES)).encode())
    return bool(stated)


def _stored(connection: Connection) -> set[str]:
    return set(json.loads(named_values.read(connection, _STORED) or b"[]"))
