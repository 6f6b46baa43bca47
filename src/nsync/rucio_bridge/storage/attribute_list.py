"""Writes the foreign RSEs again when the list of shared attributes has changed (R7.4).

The catalogue keeps every attribute that a peer states, and the rows get only the listed ones. So if
atlas upgrades first and shares a new attribute, cms writes it when it upgrades too.
"""

from __future__ import annotations

import json

from sqlalchemy import Connection

from nsync.core.catalogue.entries import RseEntry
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


def adapt_rses(tx: RucioTransaction) -> bool:
    """Removes the attributes that are no longer shared, and adds the foreign RSEs that lack a newly
    shared one to the changes of the catalogue, which the caller must write. The others keep what
    the operator has changed. Tells whether it has added any."""
    if not has_changed(tx.connection):
        return False
    before = _stored(tx.connection)
    dropped, added = before.difference(SHARED_ATTRIBUTES), set(SHARED_ATTRIBUTES) - before
    foreign = [rse for rse in tx.rows.all_rses() if rse.fact.instance != tx.me.name and not rse.deleted]
    entries = tx.catalogue.entries([rse.fact for rse in foreign])
    lacking = []
    for rse in foreign:
        entry = entries.get(rse.fact)
        if not isinstance(entry, RseEntry):
            continue
        for key in dropped.intersection(rse.attributes):
            late.rse.del_rse_attribute(rse.id, key, session=tx.session)
        if added.intersection(dict(entry.attributes)).difference(rse.attributes):
            lacking.append(rse.fact)
    tx.rows.forget_rses()
    tx.catalogue.changes.add(lacking)
    named_values.write(tx.connection, _STORED, json.dumps(sorted(SHARED_ATTRIBUTES)).encode())
    return bool(lacking)


def _stored(connection: Connection) -> set[str]:
    return set(json.loads(named_values.read(connection, _STORED) or b"[]"))
