"""Counts what a change would take away here, and decides whether that needs the operator's consent.

The source's word is needed for each removal (`plan`). This guards against a source that is wrong:
one that has lost its database, or whose reaper runs wild.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import NamedTuple

from sqlalchemy import select

from nsync.core.namespace import codec
from nsync.core.namespace.keys import Did
from nsync.importing.remote.tables import Amount, SourceRecord, total
from nsync.importing.writer.desired_state import AT
from nsync.importing.writer.items import ImportedFile
from nsync.rucio_access.database import RucioDatabase
from nsync.rucio_access.tables.lookup import external, internal
from nsync.store import schema

WINDOW_MS = 24 * 3600 * 1000
"""For how long removals add up. Without it, many small rounds could remove everything."""
ROWS_MAX = 10_000
"""Limits the rows that are in memory at a time."""


class Unlisted(NamedTuple):
    """Holds what was imported with a DID, and what the source lists no more."""

    files: dict[Did, bytes]
    """The files by their names here, each with the encoded values that the import has written."""
    replicas: int


def unlisted(database: RucioDatabase, did: Did, files: Iterable[ImportedFile]) -> Unlisted:
    """Finds the files and replicas that were imported with `did`, and that `files` lack."""
    staying = {
        hash((file.scope, file.name, rse))
        for file in files
        for rse in (None, *(replica.rse for replica in file.replicas))
    }
    items, parts = schema.imported.c, schema.imported_part.c
    query = select(parts.scope, parts.name, parts.stated).join(schema.imported, items.id == parts.item)
    query = query.where(items.scope == internal(did.scope), items.name == did.name, parts.is_listed)
    gone_files, gone_replicas = {}, 0
    with database.reading() as tx:
        names = cache(lambda rse_id: tx.rows.rses([rse_id])[rse_id].name)
        with tx.session.execute(query.execution_options(yield_per=ROWS_MAX)) as rows:
            for stored, name, stated in rows:
                scope = external(stored)
                if hash((scope, name, None)) not in staying and Did(scope, name) != did:
                    gone_files[Did(scope, name)] = stated
                rses = [names(key.removeprefix(AT)) for key, _ in codec.load(stated) if key.startswith(AT)]
                gone_replicas += len([rse for rse in rses if hash((scope, name, rse)) not in staying])
    return Unlisted(gone_files, gone_replicas)


def lately_removed(record: SourceRecord, now_ms: int) -> Amount:
    """Returns what was removed without consent within the window."""
    return record.removed if now_ms - record.removed_ms < WINDOW_MS else Amount()


def is_small(record: SourceRecord, going: Amount, percent_max: float, now_ms: int) -> bool:
    """Tells whether `going`, with what went lately, is within the share of each kind."""
    lately = lately_removed(record, now_ms)
    pairs = zip(total([lately, going]), total([lately, record.holds]), going)
    return all(not now or 100 * gone <= percent_max * max(had, gone) for gone, had, now in pairs)
