"""Keeps the RSEs that stand for the storage of others read-only and marked (R7.4).

An operator can add or change such an RSE by hand. The RSEs of imports count too, unless the
operator has opened them for writing.
"""

from __future__ import annotations

import logging

from rucio.db.sqla import models
from sqlalchemy import ColumnElement, Connection, exists, false, select
from sqlalchemy.orm import Session

from nsync.rucio_access.host import late
from nsync.rucio_access.tables.rows import RSES
from nsync.rucio_access.tables.rse_names import FOREIGN, ORIGIN, SOURCE

LOG = logging.getLogger(__name__)

_ATTRIBUTES = models.RSEAttrAssociation.__table__.c


def _has(key: str, *conditions: ColumnElement[bool]) -> ColumnElement[bool]:
    return exists().where(_ATTRIBUTES.rse_id == RSES.c.id, _ATTRIBUTES.key == key, *conditions)


_IS_IMPORTED = _has(SOURCE) & ~RSES.c.availability_write
_IS_OPEN = _has(ORIGIN) & (RSES.c.availability_write | RSES.c.availability_delete)
_ALL = select(RSES.c.id, RSES.c.rse).where(RSES.c.deleted == false(), _has(ORIGIN) | _IS_IMPORTED)
_WRONG = _ALL.add_columns(_IS_OPEN.label("is_open")).where(_IS_OPEN | ~_has(FOREIGN, _ATTRIBUTES.value == "true"))


def names(connection: Connection) -> dict[str, str]:
    """Returns the names of these RSEs, by their ids."""
    return {row.id: row.rse for row in connection.execute(_ALL)}


def is_any_wrong(connection: Connection) -> bool:
    """Tells whether `correct` has work."""
    return connection.execute(_WRONG).first() is not None


def correct(session: Session) -> None:
    """Sets the missing marks, and closes the RSEs of other instances for writing and deleting."""
    for row in session.execute(_WRONG).all():
        late.rse.add_rse_attribute(row.id, FOREIGN, True, session=session)
        if row.is_open:
            LOG.warning("closing RSE %s for writing and deleting, since it belongs to another instance", row.rse)
            late.rse.update_rse(row.id, {"availability_write": False, "availability_delete": False}, session=session)
