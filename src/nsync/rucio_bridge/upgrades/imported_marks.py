"""Marks the foreign RSEs that their instances have imported (R9.6).

A release up to 0.7.0 stores that statement, and leaves it out of Rucio's rows.
"""

from __future__ import annotations

from rucio.db.sqla import models
from sqlalchemy import Connection, false, select

from nsync.core.catalogue.entries import RseEntry
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import late
from nsync.rucio_access.host.vouching import IMPORTED
from nsync.rucio_access.tables.rows import RSES
from nsync.rucio_access.tables.rse_names import ORIGIN, SHARED_NAME, shared_rse
from nsync.store import documents
from nsync.store.transaction import Transaction

_ATTRIBUTES = models.RSEAttrAssociation.__table__.c
_ORIGIN, _SHARED_NAME, _MARK = (
    select(_ATTRIBUTES.value).where(_ATTRIBUTES.rse_id == RSES.c.id, _ATTRIBUTES.key == key).scalar_subquery()
    for key in (ORIGIN, SHARED_NAME, IMPORTED)
)
_UNMARKED = select(RSES.c.id, RSES.c.rse, _ORIGIN, _SHARED_NAME).where(
    RSES.c.deleted == false(), _ORIGIN.is_not(None), _MARK.is_(None)
)


def missing(connection: Connection) -> list[str]:
    """Returns the ids of the RSEs that lack the mark."""
    rse_ids = {shared_rse("", *names): rse_id for rse_id, *names in connection.execute(_UNMARKED)}
    charter = documents.in_effect(connection) if rse_ids else None
    if charter is None:
        return []
    entries = Transaction(connection, charter).catalogue.entries(rse_ids)
    return [
        rse_id
        for rse, rse_id in rse_ids.items()
        if isinstance(entry := entries.get(rse), RseEntry) and IMPORTED in dict(entry.attributes)
    ]


def add(tx: RucioTransaction) -> bool:
    """Sets the missing marks. It lists no changes of the catalogue, and so returns False."""
    for rse_id in missing(tx.connection):
        late.rse.add_rse_attribute(rse_id, IMPORTED, True, session=tx.session)
        tx.rows.forget_rses()
    return False
