"""Keeps a program from publishing a record that says of itself that it is not open.

Uploads and imports refuse such a record too, by the same keys (`records.restrictions`).
"""

from __future__ import annotations

from collections.abc import Sequence

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, did_of
from nsync.core.namespace.ops import is_sheet
from nsync.library import packing
from nsync.records.restrictions import restrictions
from nsync.store.catalogue import sizes
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.records.rows import document_of, metadata_of
from nsync.store.sql.queries import chunks


def require_open(catalogue: Catalogue, ops: Sequence[bytes], now_ms: int) -> None:
    """Raises ValueError if `ops` have stated the state or the document of a DID that is now PUBLIC,
    and states an embargo or restricted access. Call it after they are applied."""
    for some in chunks(sorted(_records_in(ops))):
        for dids in sizes.in_parts(some, catalogue.tables.sizes):
            for did, entry in catalogue.entries(dids).items():
                if isinstance(entry, DidEntry) and entry.opendata == fields.PUBLIC:
                    found = restrictions(document_of(entry), now_ms) + restrictions(metadata_of(entry), now_ms)
                    for key, value in found:
                        raise ValueError(
                            f"nothing is published: {did} would be PUBLIC, but declares an embargo or restricted "
                            f"access ({key} = {fields.show(value)}); wait until the data are open, and correct it if "
                            "they are"
                        )


def _records_in(ops: Sequence[bytes]) -> set[Did]:
    records = set()
    for op in ops:
        # The names of a state, a document and a large document all have this word. Most ops are
        # about files, and would be slow to take apart.
        if fields.OPENDATA.encode() in op and not is_sheet(op):
            for key, value in packing.stated_in(op):
                if isinstance(key, Attribute) and fields.OPENDATA in key.field and value is not None:
                    records.add(did_of(key.fact))
    return records
