"""Compares the files of an upload with Rucio's tables."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from operator import itemgetter
from typing import Any, NamedTuple
from uuid import UUID

from more_itertools import map_reduce
from rucio.common.exception import DataIdentifierAlreadyExists, UnsupportedOperation
from rucio.db.sqla.constants import OBSOLETE, DIDAvailability, DIDType, ReplicaState
from sqlalchemy.orm import Session

from nsync.rucio_access.tables.lifetimes import is_lasting_sql
from nsync.rucio_access.tables.lookup import Names, look_up
from nsync.rucio_access.tables.metadata import checksum
from nsync.rucio_bridge.completeness import how_to_make_available
from nsync.store.sql.bound_rows import has_row, same
from nsync.web import rse_errors
from nsync.web.uploads.request import PREDECESSOR, Upload, UploadedFiles

_CHECKSUM_BYTES = {"adler32": 4, "md5": 16}
_KEY = ("scope", "name")
_OF_DIDS = "scope, name, bytes, adler32, md5, did_type, availability, is_archive"


class Missing(NamedTuple):
    """Tells what is missing in Rucio's tables for an upload. A known file has its checksums as
    Rucio has them."""

    rse_id: str
    new: UploadedFiles
    """The files that are not known yet."""
    to_store: UploadedFiles
    """The files without a replica at the RSE."""
    to_attach: UploadedFiles
    """The files that are not in the dataset."""
    to_protect: UploadedFiles
    """The files whose replica at the RSE has lost its rules, so that the reaper may take it. Also
    those that are shared with a predecessor, and have no rule of their own there."""

    @property
    def is_nothing(self) -> bool:
        return not (self.to_store or self.to_attach or self.to_protect)

    @property
    def bytes(self) -> int:
        """Returns how much the new rules lock at the RSE."""
        return sum(file["bytes"] for file in (*self.to_store, *self.to_protect))

    def copies(self) -> dict[str, list[str]]:
        """Returns the first new DID of each scope, with the other new ones. Their rows are copies
        of its rows (`rows`)."""
        by_scope = map_reduce(self.new, itemgetter("scope"), _did)
        return {first: others for first, *others in by_scope.values()}

    def sample(self) -> Missing:
        """Leaves out these copies. Whatever Rucio refuses, it refuses without them too."""
        copies = {did for others in self.copies().values() for did in others}
        lists = (self.new, self.to_store, self.to_attach, self.to_protect)
        return Missing(self.rse_id, *([file for file in files if _did(file) not in copies] for files in lists))


def _did(file: Mapping[str, Any]) -> str:
    return f"{file['scope']}:{file['name']}"


def find(session: Session, upload: Upload) -> Missing:
    """Returns what is missing. Raises DataIdentifierAlreadyExists if a name has other content."""
    rse_id = rse_errors.id_of(session, upload.rse)
    files: dict[Names, Mapping[str, Any]] = {(file["scope"], file["name"]): file for file in upload.files}
    existing = {(row.scope, row.name): row for row in look_up(session, _OF_DIDS, "dids", _KEY, list(files))}
    replicas = _replicas(session, rse_id, existing.keys())
    attached = _attached(session, upload, existing)

    for name, row in existing.items():
        did = ":".join(name)
        _refuse_other(did, row, files[name], is_of_record=upload.record is not None)
        if name in replicas:
            _refuse_in_transit(name, replicas[name], upload.rse)
        if row.availability == DIDAvailability.LOST.value and name not in attached:
            raise UnsupportedOperation(f"{did} is LOST, and Rucio cannot attach a lost file; give yours another name")
        files[name] = {**files[name], "adler32": row.adler32, "md5": row.md5, "is_archive": row.is_archive}

    def files_not_in(names: Collection[Names]) -> UploadedFiles:
        return [file for name, file in files.items() if name not in names]

    unprotected = {name for name, replica in replicas.items() if replica.tombstone and not replica.lock_cnt}
    shared = {name for name in replicas if PREDECESSOR in files[name]}
    unprotected |= shared - _with_own_rule(session, upload, rse_id, shared)
    to_protect = [files[name] for name in sorted(unprotected)]
    return Missing(rse_id, files_not_in(existing), files_not_in(replicas), files_not_in(attached), to_protect)


def _with_own_rule(session: Session, upload: Upload, rse_id: str, files: Collection[Names]) -> set[Names]:
    """Returns the files that a rule for the file itself keeps at the RSE. One that ends counts only
    if Rucio would refuse the rule of this upload as its duplicate."""
    is_fit = f"({is_lasting_sql('q')} OR (q.account = :account AND q.rse_expression = :rse))"
    is_own = has_row("rules", "q", f"q.id = k.rule_id AND {same('q', 'scope', 'name', of='k')} AND {is_fit}")
    columns, values = f"k.scope, k.name, k.rse_id, {is_own} AS is_own", {"account": upload.issuer, "rse": upload.rse}
    locks = look_up(session, columns, "locks k", ("k.scope", "k.name"), list(files), False, **values)
    return {(lock.scope, lock.name) for lock in locks if lock.is_own and UUID(str(lock.rse_id)) == UUID(rse_id)}


def _replicas(session: Session, rse_id: str, files: Collection[Names]) -> dict[Names, Any]:
    """Returns the replicas of these files at the RSE."""
    rows = look_up(session, "scope, name, rse_id, state, tombstone, lock_cnt", "replicas", _KEY, list(files))
    return {(row.scope, row.name): row for row in rows if UUID(str(row.rse_id)) == UUID(rse_id)}


def _refuse_in_transit(names: Names, replica: Any, rse: str) -> None:
    """Somebody has ordered the deletion of an obsolete replica, and a rule would cancel that."""
    scope, name = names
    did = f"{scope}:{name}"
    is_obsolete = str(replica.tombstone).startswith(str(OBSOLETE))  # SQLite gives text
    if is_obsolete and not replica.lock_cnt:
        raise DataIdentifierAlreadyExists(f"{did} is being deleted at {rse}; try again when Rucio's reaper has run")
    if replica.state == ReplicaState.UNAVAILABLE.value:
        raise DataIdentifierAlreadyExists(f"{did} is UNAVAILABLE at {rse}; {how_to_make_available(scope, name, rse)}")
    if replica.state != ReplicaState.AVAILABLE.value:
        state = ReplicaState(replica.state).name
        raise DataIdentifierAlreadyExists(
            f"{did} has a replica in the state {state} at {rse}; wait until Rucio's daemons have dealt with it,"
            " or upload the file to another RSE"
        )


def _attached(session: Session, upload: Upload, files: Collection[Names]) -> set[Names]:
    """Returns those of `files` that are in the dataset of the upload."""
    links = [(upload.scope, upload.dataset, *name) for name in files]
    rows = look_up(session, "child_scope, child_name", "contents", (*_KEY, "child_scope", "child_name"), links)
    return set(map(tuple, rows))


def differs(row: Any, file: Mapping[str, Any], is_read: bool = True) -> bool:
    """Tells whether the row of a DID has other content than a file. Rucio keeps a checksum as it
    was given: in upper case, without leading zeros, or not at all."""
    if row.bytes is not None and row.bytes != file.get("bytes"):
        return True
    if not is_read:  # the file has no checksums yet
        return False
    for kind, length in _CHECKSUM_BYTES.items():
        if getattr(row, kind):
            stored = checksum(getattr(row, kind), length)
            if stored is None or stored != checksum(file.get(kind), length):
                return True
    return False


def _refuse_other(did: str, row: Any, file: Mapping[str, Any], is_of_record: bool) -> None:
    if row.did_type != DIDType.FILE.value:
        why = "is the name of a dataset or container"
    elif differs(row, file, is_read="md5" in file):
        why = "exists with other content"
    elif not row.adler32 and not row.md5:
        why = "exists without a checksum, so it cannot be compared"
    else:
        return
    if is_of_record:  # the name of its file follows from the dataset
        raise DataIdentifierAlreadyExists(
            f"{did} {why}; a file never changes, so give this version of the record another name"
        )
    raise DataIdentifierAlreadyExists(f"{did} {why}; give your file or its folder another name")
