"""Finds the DID that has a DOI or a record id."""

from __future__ import annotations

from typing import Union

from nsync.core.catalogue.opendata import unique_name
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.library import reading
from nsync.records.doi import keys as doi_keys


def by_doi(read: reading.Read, doi: str) -> Did:
    """Returns the DID with a DOI, which may be pasted with the full stop of its sentence. Raises
    KeyError."""
    exact, *without_full_stop = doi_keys(doi)
    try:
        return _owner(read, fields.DOI, exact)
    except KeyError:
        if not without_full_stop:
            raise
        return _owner(read, fields.DOI, without_full_stop[0])


def by_record_id(read: reading.Read, record_id: int) -> Did:
    """Returns the DID with a record id. Raises KeyError."""
    return _owner(read, fields.RECORD, record_id)


def _owner(read: reading.Read, field: str, value: Union[str, int]) -> Did:
    """Returns the DID that shows the value. Several can claim it, and only one wins (R6.6)."""
    wanted = unique_name(field, value)
    claimants = read(lambda tx: list(tx.catalogue.claimants([wanted])))
    for did, entry in reading.shown(read, [claimants]):
        shown = getattr(entry, field)
        if shown is not None and unique_name(field, shown) == wanted:
            return did
    raise KeyError(f"the namespace has no DID with the {field} {value}")
