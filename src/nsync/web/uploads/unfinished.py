"""Remembers that an upload to a dataset has begun and not finished, so that nobody publishes what
it was about to replace or complete (R9.9).

    an upload reserves names                  the dataset gets a mark, with the first of them
    a plain upload registers its files        the mark keeps only the names that are still reserved
    a record is written with its folder       the mark goes

A mark never expires, since a wrong file is as wrong a day later. It is stored as a part of an
upload that belongs to no user.
"""

from __future__ import annotations

import hashlib
import json
import zlib
from collections.abc import Collection

from sqlalchemy import delete, insert, select
from sqlalchemy.orm import Session

from nsync.records.doubts import Doubt, Kind
from nsync.rucio_access.tables.lookup import Names, look_up
from nsync.store import schema
from nsync.web.auth.rights import DidName, any_is_published
from nsync.web.uploads.missing import Missing

_PART = schema.upload_part.c
_NEVER_MS = 2**63 - 1


def begin(session: Session, dataset: DidName, missing: Missing) -> None:
    """Marks a dataset that exists, and is not published. The caller has locked its row."""
    exists = list(look_up(session, "name", "dids", ("scope", "name"), [dataset]))
    if exists and not any_is_published(session, [dataset]):
        first = [*missing.to_store, *missing.to_attach, *missing.to_protect][0]
        _store(session, dataset, {*_still_reserved(session, dataset), (first["scope"], first["name"])})


def end_plain(session: Session, dataset: DidName) -> None:
    """Takes the mark away, unless another upload to the dataset is under way."""
    _store(session, dataset, _still_reserved(session, dataset))


def end_record(session: Session, dataset: DidName) -> None:
    """Takes the mark away, since an upload has stated all files of the dataset."""
    _store(session, dataset, set())


def doubts(session: Session, datasets: Collection[DidName]) -> dict[DidName, Doubt]:
    """Returns a doubt for each dataset that has a mark."""
    by_id, found = {_id_of(dataset): dataset for dataset in datasets}, {}
    for (id_,) in look_up(session, "id", schema.upload_part.name, ("id",), [(id_,) for id_ in by_id]):
        subject = f"upload to {by_id[id_]}"
        cause = f"an {subject} has begun and not finished; wait for it, or run its whole command again"
        found[by_id[id_]] = Doubt(Kind.INCOMPLETE, subject, cause)
    return found


def _still_reserved(session: Session, dataset: DidName) -> set[Names]:
    rows = look_up(session, "scope, name", schema.upload.name, ("scope", "name"), _marked(session, dataset))
    return set(map(tuple, rows))


def _marked(session: Session, dataset: DidName) -> list[Names]:
    packed = session.scalar(select(_PART.files).where(_PART.id == _id_of(dataset)))
    return [] if packed is None else list(map(tuple, json.loads(zlib.decompress(packed))))


def _store(session: Session, dataset: DidName, names: set[Names]) -> None:
    session.execute(delete(schema.upload_part).where(_PART.id == _id_of(dataset)))
    if names:
        packed = zlib.compress(json.dumps(sorted(names)).encode())
        mark = {"id": _id_of(dataset), "owner": "", "until_ms": _NEVER_MS, "files": packed}
        session.execute(insert(schema.upload_part).values(mark))


def _id_of(dataset: DidName) -> str:
    return hashlib.sha256(f"unfinished {dataset}".encode()).hexdigest()[:32]
