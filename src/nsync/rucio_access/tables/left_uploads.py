"""Ends uploads that were never finished.

Their files may lie in the storage, and Rucio does not know them. So they are handed to Rucio's dark
reaper, which deletes such files.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import groupby
from operator import attrgetter
from typing import Any

from rucio.common.exception import RSENotFound, RSEProtocolNotSupported
from rucio.common.types import InternalScope
from rucio.core.quarantined_replica import add_quarantined_replicas
from rucio.core.rse import get_rse_protocols
from rucio.db.sqla import models
from rucio.rse.rsemanager import select_protocol
from rucio.rse.translation import RSEDeterministicTranslation
from sqlalchemy import delete, exists, or_, select
from sqlalchemy.orm import Session

from nsync.store import schema

UPLOADS_MAX = 1000
"""How many files are handed over at once."""

_UPLOAD = schema.upload.c
_REPLICA, _DARK = models.RSEFileAssociation, models.QuarantinedReplica


def end(session: Session, now_ms: int) -> int:
    """Ends the reservations whose time is over. Returns how many."""
    session.execute(delete(schema.upload_part).where(schema.upload_part.c.until_ms < now_ms))
    over = select(schema.upload).where(_UPLOAD.until_ms < now_ms).limit(UPLOADS_MAX)
    rows = session.execute(over).all()
    hand_over(session, rows)
    for row in rows:
        session.execute(delete(schema.upload).where(_UPLOAD.scope == row.scope, _UPLOAD.name == row.name))
    return len(rows)


def hand_over(session: Session, rows: Iterable[Any]) -> None:
    """Hands what was stored for these reservations to the dark reaper, unless it was registered."""
    for rse_id, files in groupby(sorted(rows, key=attrgetter("rse_id")), attrgetter("rse_id")):
        try:
            rse = get_rse_protocols(rse_id, session=session)
        except RSENotFound:
            continue
        translation = RSEDeterministicTranslation(rse["rse"], rse, _deleting_protocol(rse))
        left = [
            {"path": translation.path(file.scope, file.name), "scope": InternalScope(file.scope), "name": file.name}
            for file in files
        ]
        left = [upload for upload in left if not _is_known(session, rse_id, upload)]
        if left:  # Rucio fails with an empty list
            add_quarantined_replicas(rse_id, left, session=session)


def _deleting_protocol(rse: Any) -> Any:
    """Returns the protocol by which the dark reaper deletes. The path may depend on it."""
    try:
        return select_protocol(rse, "delete")
    except RSEProtocolNotSupported:
        return next(iter(rse["protocols"]), {})


def _is_known(session: Session, rse_id: str, file: Mapping[str, Any]) -> bool:
    """Tells whether a file is registered at the RSE, or handed over already."""
    registered = exists().where(
        _REPLICA.rse_id == rse_id, _REPLICA.scope == file["scope"], _REPLICA.name == file["name"]
    )
    dark = exists().where(_DARK.rse_id == rse_id, _DARK.path == file["path"])
    return bool(session.execute(select(or_(registered, dark))).scalar())
