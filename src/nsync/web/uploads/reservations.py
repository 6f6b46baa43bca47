"""Reserves the names of an upload for its user, and stores its parts until they are registered."""

from __future__ import annotations

import hashlib
import json
import time
import zlib
from collections.abc import Iterator
from typing import Any

from rucio.common.exception import DataIdentifierAlreadyExists, InvalidObject
from rucio.db.sqla import models
from sqlalchemy import delete, insert, select
from sqlalchemy.orm import Session

from nsync.rucio_access.tables import left_uploads
from nsync.rucio_access.tables.lookup import look_up
from nsync.store import schema
from nsync.store.sql.queries import chunks
from nsync.web.uploads.missing import Missing
from nsync.web.uploads.request import Upload, UploadedFiles

RESERVED_S = 24 * 3600
"""How long a name stays reserved. A client that needs longer reserves it again."""

_UPLOAD, _PART, _DARK = schema.upload.c, schema.upload_part.c, models.QuarantinedReplica
_OF_FILES = ("scope", "name", "adler32", "md5")
_COLUMNS = (*_OF_FILES, "rse_id", "owner", "until_ms")


def refuse_taken(session: Session, upload: Upload, missing: Missing) -> None:
    """Raises DataIdentifierAlreadyExists if another user or the dark reaper has one of the
    names."""
    for row in _reserved(session, upload.files):
        if row.owner != upload.owner and row.until_ms > time.time() * 1000:
            raise DataIdentifierAlreadyExists(f"another user is uploading {row.scope}:{row.name}")
    stored = {(file["scope"], file["name"]) for file in missing.to_store}
    for names in chunks([name for _, name in stored]):
        dark = select(_DARK.scope, _DARK.name).where(_DARK.rse_id == missing.rse_id, _DARK.name.in_(names))
        for scope, name in session.execute(dark).all():
            if scope is not None and (scope.external, name) in stored:
                raise DataIdentifierAlreadyExists(
                    f"what is left of an earlier upload of {scope.external}:{name} is being deleted; try later"
                )


def begin(session: Session, upload: Upload, missing: Missing) -> int:
    """Reserves the names, and returns until when."""
    until_ms = int(time.time() + RESERVED_S) * 1000
    before = list(_reserved(session, upload.files))
    left_uploads.hand_over(session, [row for row in before if row.rse_id != missing.rse_id])
    refuse_taken(session, upload, missing)
    _delete(session, before)  # not what another user has reserved since: then the insert fails
    rows = [(*(file[key] for key in _OF_FILES), missing.rse_id, upload.owner, until_ms) for file in upload.files]
    session.execute(insert(schema.upload), [dict(zip(_COLUMNS, row)) for row in rows])
    return until_ms


def end(session: Session, owner: str, rse_id: str, files: UploadedFiles) -> None:
    """Ends the reservations. Raises InvalidObject unless the user has them, for this content."""
    rows = list(_reserved(session, files))
    mine = {(row.scope, row.name, row.adler32, row.md5) for row in rows if (row.owner, row.rse_id) == (owner, rse_id)}
    for file in files:
        if tuple(file[key] for key in _OF_FILES) not in mine:
            raise InvalidObject(f"{file['scope']}:{file['name']} is not reserved for you; upload it again")
    _delete(session, rows)


def store_part(session: Session, upload: Upload, until_ms: int) -> str:
    """Stores the files of a request, and returns their id. The same files get the same id."""
    packed = zlib.compress(json.dumps(upload.files, sort_keys=True).encode())
    id_ = hashlib.sha256(f"{upload.owner} ".encode() + packed).hexdigest()[:32]
    session.execute(delete(schema.upload_part).where(_PART.id == id_))
    session.execute(insert(schema.upload_part).values(id=id_, owner=upload.owner, until_ms=until_ms, files=packed))
    return id_


def part(session: Session, owner: str, id_: str) -> UploadedFiles:
    """Returns the files of a part. Raises InvalidObject.

    The part is locked and stays. So a request that is sent again waits for the first one, and then
    finds all done.
    """
    packed = session.scalar(select(_PART.files).where(_PART.id == id_, _PART.owner == owner).with_for_update())
    if packed is None:
        raise InvalidObject("a part of this upload is not reserved for you; upload it again")
    return list(json.loads(zlib.decompress(packed)))


def _reserved(session: Session, files: UploadedFiles) -> Iterator[Any]:
    names = [(file["scope"], file["name"]) for file in files]
    return look_up(session, ", ".join(_COLUMNS), schema.upload.name, ("scope", "name"), names)


def _delete(session: Session, rows: list[Any]) -> None:
    for scope in {row.scope for row in rows}:
        for names in chunks([row.name for row in rows if row.scope == scope]):
            session.execute(delete(schema.upload).where(_UPLOAD.scope == scope, _UPLOAD.name.in_(names)))
