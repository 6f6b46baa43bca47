"""Counts what a change would take away here, and decides whether that needs the operator's consent.

The source must confirm each removal (`plan`). The consent guards against a source that is wrong:
one that has lost its database, or whose reaper runs wild.

A file that the source has lost is not removed. Rucio takes it out of its datasets. If the import
followed that, the dataset would look complete, and mirrors would stop serving the file. So here it
stays attached, without a replica.

| daemon      | its trace at the source                                           |
|-------------|-------------------------------------------------------------------|
| necromancer | The file is marked LOST.                                          |
| reaper      | The file is erased, and the length of its closed dataset stays.   |

A curator accepts the loss by closing the dataset again, as beside a Rucio (`completeness.losses`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from typing import NamedTuple

from more_itertools import chunked
from sqlalchemy import select

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import blanks, codec
from nsync.core.namespace.keys import Did
from nsync.importing.remote.calls import DIDS_MAX, RucioCalls, SourceRow
from nsync.importing.remote.choice import LocalScopes, UnfitData
from nsync.importing.remote.reading import ReadDid
from nsync.importing.remote.tables import Amount, SourceRecord, total
from nsync.importing.writer.desired_state import AT
from nsync.importing.writer.items import ImportedFile
from nsync.importing.writer.parts import remembered
from nsync.rucio_access.database import RucioDatabase
from nsync.rucio_access.tables.lookup import external, internal
from nsync.store import schema
from nsync.store.records.rows import metadata_of
from nsync.store.sql.queries import using_indexes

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
    # Hashes take less memory than names. The RSE None stands for the file itself.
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
    """Tells whether `going`, with what went lately, is at most `percent_max` of what there was.
    Collections, files and replicas are judged apart, and only if some of them would go now."""
    lately = lately_removed(record, now_ms)
    for going_now, all_gone, had in zip(going, total([lately, going]), total([lately, record.holds])):
        if going_now and 100 * all_gone > percent_max * max(had, all_gone):
            return False
    return True


# ---- lost files


SourceNames = Mapping[Did, set[Did]]
"""DIDs by their names here, each with the names that it can have at the source."""


def source_names(scopes: LocalScopes, dids: Iterable[Did]) -> SourceNames:
    """Gives DIDs their names at the source."""
    return {did: {Did(scope, did.name) for scope in scopes.at_source(did.scope)} for did in dids}


def lost_files(calls: RucioCalls, dataset: ReadDid, unlisted: SourceNames) -> list[Did]:
    """Returns those of the files that a dataset lists no more whose loss no curator has accepted.
    Raises SourceError and UnfitData."""
    did, row = dataset.planned.did, dataset.planned.row
    lost, erased = _marked_lost_and_erased(calls, unlisted)
    if lost:
        accepted = calls.detached_before_closing(did)
        lost = {file for file in lost if accepted.isdisjoint(unlisted[file])}
    if shortfall := _shortfall(row, dataset.files.counts["files"]):
        if len(erased) > shortfall:
            raise UnfitData(
                f"the source has erased {len(erased)} of its files, and it is not known which were detached on purpose"
                " and which are lost; accept the loss by opening and closing the dataset at the source"
            )
        lost |= erased
    return sorted(lost)


def detached_files(calls: RucioCalls, row: SourceRow, listed: int, unlisted: SourceNames) -> set[Did]:
    """Returns those that no daemon is known to have taken out of a dataset, which now has `listed`
    files. The reaper leaves no trace in an open one: it does not set a `complete` that is NULL."""
    lost, erased = _marked_lost_and_erased(calls, unlisted)
    is_reaped = len(erased) <= _shortfall(row, listed)
    return unlisted.keys() - lost - (erased if is_reaped else set())


def _marked_lost_and_erased(calls: RucioCalls, files: SourceNames) -> tuple[set[Did], set[Did]]:
    names_here = {name: file for file, names in files.items() for name in names}
    lost, erased = set(), set(files)
    for chunk in chunked(list(names_here), DIDS_MAX):
        for name, columns in calls.columns(chunk).items():
            erased.discard(names_here[name])
            if columns.get("availability") == "LOST":
                lost.add(names_here[name])
    return lost, erased


def _shortfall(row: SourceRow, listed: int) -> int:
    """Returns how many files the reaper has taken out of a closed dataset since its close."""
    return 0 if row.is_open else max((row.length or 0) - listed, 0)


def without_replicas(database: RucioDatabase, stated: dict[Did, bytes]) -> Iterator[list[ImportedFile]]:
    """Yields files as they were imported, in parts. `stated` has the values that the import has
    written for each. A file that somebody has erased here cannot be described, and is left out."""
    for chunk in chunked(list(stated), DIDS_MAX):
        with database.reading() as tx, using_indexes(tx.connection):
            entries = tx.rows.read(chunk)
        yield [_file(did, entry, stated[did]) for did in chunk if isinstance(entry := entries.get(did), DidEntry)]


def _file(did: Did, entry: DidEntry, stated: bytes) -> ImportedFile:
    identity = entry.identity
    adler32 = identity.adler32.hex() if identity.adler32 else None
    md5 = identity.md5.hex() if identity.md5 else None
    written, in_row = dict(codec.load(stated)), dict(entry.meta)
    # Of a JSON value only the hash is stored, so the row gives it, unless it was changed here.
    values = {key: value for key, value in written.items() if not blanks.is_json(key)}
    values.update((key, value) for key, value in in_row.items() if remembered(key, value) == written.get(key))
    metadata = metadata_of(entry._replace(meta=tuple(values.items())))
    return ImportedFile(did.scope, did.name, identity.size or 0, adler32, md5, (), metadata)
