"""Tells whether a record is still what its user has reviewed (R9.10).

A review returns digests of the stored record. The transaction that writes locks the record, and
compares them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from typing import Any, Optional

from rucio.db.sqla import models
from sqlalchemy import select
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.records.file_lists import ADDED
from nsync.rucio_access.host.opendata_tables import OpenData, OpenDataDocument, OpenDataDoi
from nsync.rucio_access.tables import scope_names
from nsync.rucio_access.tables.rows import Rows
from nsync.store.sql.queries import chunks
from nsync.web.auth.rights import DidName, conditions_for
from nsync.web.hidden_values import HiddenValues
from nsync.web.uploads import context
from nsync.web.uploads.request import is_guest

PARTS = ("document", "DOI", "metadata", "content")
"""The parts of a record that have a digest. They hold all that it shares, except for replicas."""


def lock(session: Session, dids: Collection[DidName]) -> None:
    """Lets nobody else change the files, metadata, document, DOI or state until the commit."""
    for model in (models.DataIdentifier, models.DidMeta, OpenData, OpenDataDocument, OpenDataDoi):
        for _, named in conditions_for(dids, model.scope, model.name):
            session.execute(select(model.name).where(named).order_by(model.name).with_for_update())


def digests(
    session: Session, did: DidName, document: Optional[Mapping[str, Any]], files: Mapping[str, Mapping[str, Any]]
) -> dict[str, str]:
    """Returns a hash of each of the PARTS. They leave out what a publication changes, so that a
    repeated request still fits. `document` is the stored one, as the user sees it."""
    hidden = HiddenValues(session) if is_guest() else None
    (record,) = _entries(session, [did], hidden)
    described = {key: value for key, value in (document or {}).items() if key != ADDED}
    metadata = [(key, value) for key, value in record.meta if key != "events"]  # a close sums them up
    of_files = []
    for names in chunks(sorted(files)):
        entries = _entries(session, [DidName(*name.split(":", 1)) for name in names], hidden)
        of_files.append(_hash((names, [files[name]["path"] for name in names], entries)))
    return dict(zip(PARTS, map(_hash, (described, record.doi, (record.record, metadata), of_files))))


def _entries(session: Session, dids: Collection[DidName], hidden: Optional[HiddenValues]) -> list[DidEntry]:
    """Reads the rows of DIDs. Leaves out `hidden` values, which a guest could guess from a hash."""
    with scope_names.using(context.of(session).swaps):
        by_common = {Did(scope_names.swapped(did.scope), did.name): did for did in dids}
        entries = sorted(Rows(session, "").read_dids(by_common).items())
    if hidden is None:
        return [entry for _, entry in entries]
    return [_as_guest_sees(entry, by_common[common], hidden) for common, entry in entries]


def _as_guest_sees(entry: DidEntry, did: DidName, hidden: HiddenValues) -> DidEntry:
    values = {key.removeprefix(fields.JSON_PREFIX): value for key, value in entry.metadata.items()}
    keys = hidden.in_metadata(*did, values)
    visible = tuple((key, value) for key, value in entry.meta if key.removeprefix(fields.JSON_PREFIX) not in keys)
    if entry.did_type == "FILE":  # it may be a draft itself
        return entry._replace(meta=visible, opendata_meta=None, doi=None, record=None)
    return entry._replace(meta=visible)


def _hash(value: Any) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()
