"""Tells the files that a source has lost from those that its curators have detached.

Rucio takes a lost file out of its datasets. If the import followed that, the dataset would look
complete, and mirrors would stop serving the file. So here it stays attached, without a replica.

| daemon      | its trace at the source                                           |
|-------------|-------------------------------------------------------------------|
| necromancer | The file is marked LOST.                                          |
| reaper      | The file is erased, and the length of its closed dataset is kept. |

A curator accepts the loss by closing the dataset again, as beside a Rucio (`completeness.losses`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import codec
from nsync.core.namespace.keys import Did
from nsync.importing.remote.calls import DIDS_MAX, RucioCalls
from nsync.importing.remote.choice import LocalScopes
from nsync.importing.remote.reading import ReadDid
from nsync.importing.writer.items import ImportedFile
from nsync.rucio_access.database import RucioDatabase
from nsync.store.records.rows import metadata_of
from nsync.store.sql.queries import using_indexes


def find(calls: RucioCalls, scopes: LocalScopes, dataset: ReadDid, unlisted: Sequence[Did]) -> list[Did]:
    """Returns the lost ones of the files that a dataset lists no more, by their names here. Raises
    SourceError and UnfitData."""
    row = dataset.planned.row
    is_short = not row.is_open and (row.length or 0) > dataset.files.counts["files"]
    marked, erased = set(), set(unlisted)
    for some in _parts([Did(scope, did.name) for did in unlisted for scope in scopes.at_source(did.scope)]):
        for at_source, columns in calls.columns(some).items():
            erased.discard(scopes.did(at_source))
            if columns.get("availability") == "LOST":
                marked.add(at_source)
    if marked:
        marked -= calls.detached_before_closing(dataset.planned.did)
    lost = set(map(scopes.did, marked))
    if is_short:
        lost |= erased
    return sorted(lost)


def without_replicas(database: RucioDatabase, stated: dict[Did, bytes]) -> Iterator[list[ImportedFile]]:
    """Yields files as they were imported, in parts. `stated` has the values that the import has
    written for each. A file that somebody has erased here cannot be described, and is left out."""
    for some in _parts(list(stated)):
        with database.reading() as tx, using_indexes(tx.connection):
            entries = tx.rows.read(some)
        yield [_file(did, entry, stated[did]) for did in some if isinstance(entry := entries.get(did), DidEntry)]


def _file(did: Did, entry: DidEntry, stated: bytes) -> ImportedFile:
    identity = entry.identity
    adler32 = identity.adler32.hex() if identity.adler32 else None
    md5 = identity.md5.hex() if identity.md5 else None
    metadata = metadata_of(entry._replace(meta=tuple(codec.load(stated))))
    return ImportedFile(did.scope, did.name, identity.size or 0, adler32, md5, (), metadata)


def _parts(dids: list[Did]) -> Iterator[list[Did]]:
    return (dids[start : start + DIDS_MAX] for start in range(0, len(dids), DIDS_MAX))
