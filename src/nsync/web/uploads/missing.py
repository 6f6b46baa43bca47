"""Compares the files of an upload with Rucio's tables."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple
from uuid import UUID

from rucio.common.exception import DataIdentifierAlreadyExists, UnsupportedOperation
from rucio.db.sqla.constants import DIDAvailability, DIDType, ReplicaState
from sqlalchemy.orm import Session

from nsync.rucio_access.tables.lookup import look_up
from nsync.rucio_access.tables.metadata import checksum
from nsync.web.uploads import rse_errors
from nsync.web.uploads.request import Upload, UploadedFiles

_CHECKSUM_BYTES = {"adler32": 4, "md5": 16}
_KEY = ("scope", "name")
_OF_DIDS = "scope, name, bytes, adler32, md5, did_type, availability, is_archive"


class Missing(NamedTuple):
    """Tells what is missing in Rucio's tables for an upload. A known file has its checksums as
    Rucio has them."""

    rse_id: str
    new: UploadedFiles
    """The files that are not known yet."""
    stored: UploadedFiles
    """The files without a replica at the RSE."""
    loose: UploadedFiles
    """The files that are not in the dataset."""

    @property
    def bytes(self) -> int:
        """Returns how much the RSE gets."""
        return sum(file["bytes"] for file in self.stored)


def find(session: Session, upload: Upload) -> Missing:
    """Returns what is missing. Raises DataIdentifierAlreadyExists if a name has other content."""
    rse_id = rse_errors.id_of(session, upload.rse)
    given = {(file["scope"], file["name"]): file for file in upload.files}
    known = {(row.scope, row.name): row for row in look_up(session, _OF_DIDS, "dids", _KEY, list(given))}
    replicas = {
        (row.scope, row.name): row.state
        for row in look_up(session, "scope, name, rse_id, state", "replicas", _KEY, list(known))
        if UUID(str(row.rse_id)) == UUID(rse_id)
    }
    edges = [(upload.scope, upload.dataset, *name) for name in known]
    rows = look_up(session, "child_scope, child_name", "contents", (*_KEY, "child_scope", "child_name"), edges)
    attached = set(map(tuple, rows))
    for name, row in known.items():
        did = ":".join(name)
        _refuse_other(did, row, given[name])
        if replicas.get(name, ReplicaState.AVAILABLE.value) != ReplicaState.AVAILABLE.value:
            raise DataIdentifierAlreadyExists(f"{did} is currently being copied to {upload.rse}")
        if row.availability == DIDAvailability.LOST.value and name not in attached:
            raise UnsupportedOperation(f"{did} is LOST, and Rucio cannot attach a lost file; give yours another name")
        given[name] = {**given[name], "adler32": row.adler32, "md5": row.md5, "is_archive": row.is_archive}
    new, stored, loose = (
        [one for name, one in given.items() if name not in its] for its in (known, replicas, attached)
    )
    return Missing(rse_id, new, stored, loose)


def differs(row: Any, file: Mapping[str, Any], is_read: bool = True) -> bool:
    """Tells whether the row of a DID has other content than a file. Rucio keeps a checksum as it
    was given: in upper case, without leading zeros, or not at all."""
    return (row.bytes is not None and row.bytes != file.get("bytes")) or any(
        (held := checksum(getattr(row, kind), length)) is None or held != checksum(file.get(kind), length)
        for kind, length in _CHECKSUM_BYTES.items()
        if is_read and getattr(row, kind)
    )


def _refuse_other(did: str, row: Any, file: Mapping[str, Any]) -> None:
    if row.did_type != DIDType.FILE.value:
        why = "is the name of a dataset or container"
    elif differs(row, file, is_read="md5" in file):
        why = "exists with other content"
    elif not row.adler32 and not row.md5:
        why = "exists without a checksum, so it cannot be compared"
    else:
        return
    raise DataIdentifierAlreadyExists(f"{did} {why}; give your file or its folder another name")
