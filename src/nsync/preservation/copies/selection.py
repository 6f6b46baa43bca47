"""Turns what operators type into public datasets: for `nsync copies`, `mirror` and `verify`.

    typed                       stands for
    a dataset, a PUBLIC file    itself
    a container                 the public datasets in it, at any depth
    another file                the public datasets that contain it
    SCOPE:NAME with *           the public collections and PUBLIC files whose names match
    a DOI, a record id          the record that has it

A scope that has two names here (`[nsync] scope_map`) can be typed by either. Results have the
common one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import NamedTuple, Optional

from sqlalchemy import select, text

from nsync.client.reader import WrongRequest, wanted
from nsync.client.reader.wanted import WantedKind
from nsync.common.wording import counted
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError, some_of
from nsync.instance import names
from nsync.instance.names import no_doi, with_doi
from nsync.records.relations import PART, relations_in
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import scope_names
from nsync.rucio_access.tables.visibility import Audience, Located
from nsync.rucio_bridge.copies import tables as copies
from nsync.rucio_bridge.copies.tables import PublicDataset
from nsync.store import schema
from nsync.store.records.documents import published_documents, related_records
from nsync.store.sql.name_patterns import matches
from nsync.store.sql.queries import chunks

_DID, _RECORD = schema.did.c, schema.record.c


class NamedData(NamedTuple):
    """Names a public container or a public dataset that was asked for."""

    did: Did
    did_type: str
    """Rucio's letter: C, D, or F for a file that is PUBLIC itself."""
    file: Optional[Did] = None
    """The file in it, if only that was typed."""


def resolve(tx: RucioTransaction, typed: Collection[str]) -> list[NamedData]:
    """Returns what the texts name, each once. Raises ConfigError for the first text that names no
    public data."""
    found = counted_themselves(tx, typed)
    return list(dict.fromkeys(named for name in typed for named in found.get(name) or _resolved(tx, name)))


def counted_themselves(tx: RucioTransaction, typed: Collection[str]) -> dict[str, list[NamedData]]:
    """Resolves all at once those texts that are plainly SCOPE:NAME of a public collection or of a
    PUBLIC file. It leaves the others out."""
    plain = []
    for argument in typed:
        with suppress(WrongRequest):
            if wanted.parse(argument) == (WantedKind.DID, argument):
                plain.append(argument)
    dids = as_dids(tx, plain)
    public = _public_among(tx, sorted(dids.values()))
    return {argument: [public[did]] for argument, did in dids.items() if did in public}


def as_dids(tx: RucioTransaction, typed: Collection[str]) -> dict[str, Did]:
    """Reads each text as SCOPE:NAME, and leaves out those of another form."""
    common, parts = cache(partial(common_scope, tx)), (argument.partition(":") for argument in typed)
    return {f"{scope}:{name}": Did(common(scope), name) for scope, _, name in parts if name}


def datasets(tx: RucioTransaction, named: Iterable[NamedData]) -> Iterator[PublicDataset]:
    """Yields the public datasets among or in what was named, each once and by name. One that the
    node has not listed yet is due, and has no numbers."""
    visibility = tx.visibility(Audience.PRESERVATION)
    types: dict[Did, str] = {}
    for data in named:
        if data.did_type == fields.CONTAINER:
            types.update(dict.fromkeys(visibility.below(data.did), fields.DATASET))
        else:
            types[data.did] = data.did_type
    for dids in chunks(sorted(types)):
        stored = copies.of(tx.connection, dids)
        for did in dids:
            home = tx.charter.home(did.scope)
            yield stored.get(did) or PublicDataset(did, types[did], home.name if home else "", is_due=True)


def parts_of(
    tx: RucioTransaction, records: Collection[Did], states: Collection[str] = (fields.PUBLIC,)
) -> tuple[set[Did], list[str]]:
    """Returns the other records that are parts of these at any depth, and the names of the parts
    that have none of these states here."""
    seen = set(records)
    missing = []
    level = sorted(records)
    while level:
        next_level = []
        for parent, document in published_documents(tx.catalogue, level):
            unfound = [relation for relation in relations_in(document) if relation.kind == PART]
            for state in states:
                related = list(related_records(tx.connection, tx.charter, parent, unfound, state))
                unfound = [relation for relation, part in related if part is None]
                new = {part.did for _, part in related if part is not None} - seen
                seen |= new
                next_level += sorted(new)
            missing += [relation.did or relation.recid or relation.doi or relation.title for relation in unfound]
        level = next_level
    return seen.difference(records), missing


def with_parts(tx: RucioTransaction, named: Collection[NamedData]) -> list[NamedData]:
    """Returns what was named, and then the parts of its records that are public in this Rucio."""
    parts, _ = parts_of(tx, {data.did for data in named if data.file is None})
    found = list(named)
    for part in sorted(parts):
        with suppress(ConfigError):  # `parts_left_out` names it
            found += _of_did(tx, part)
    return found


def parts_left_out(
    tx: RucioTransaction, named: Iterable[NamedData], advice: str = "they are not public in this Rucio"
) -> list[str]:
    """Returns a sentence if these records have parts that are not among them."""
    parts, missing = parts_of(tx, {data.did for data in named if data.file is None})
    return leaving_out([*map(str, sorted(parts)), *missing], advice)


def leaving_out(parts: Sequence[str], advice: str) -> list[str]:
    """Returns a sentence if there are parts that a command leaves out."""
    return [f"this leaves out {counted(len(parts), 'part')} ({some_of(parts)}); {advice}"] if parts else []


def common_scope(tx: RucioTransaction, scope: str) -> str:
    """Returns the common name of a scope that was typed by either of its names."""
    for common, local in scope_names.stored_map(tx.connection).items():
        if local == scope:
            return common
    return scope


def _resolved(tx: RucioTransaction, argument: str) -> list[NamedData]:
    """Returns the public data that one typed text names. Raises ConfigError."""
    try:
        kind, plain = wanted.parse(argument)
    except WrongRequest as error:
        raise ConfigError(str(error)) from error
    if kind in (WantedKind.DOI, WantedKind.RECORD_ID):
        return _of_did(tx, _record_with(tx, kind, plain))
    scope, _, name = plain.partition(":")
    did = Did(common_scope(tx, scope), name)
    return _of_pattern(tx, did) if kind is WantedKind.PATTERN else _of_did(tx, did)


def _record_with(tx: RucioTransaction, kind: WantedKind, identifier: str) -> Did:
    """Returns the one record that has a DOI or a record id. Raises ConfigError."""
    if kind is WantedKind.DOI:
        records = with_doi(tx.connection, identifier)
        if not records:
            raise ConfigError(no_doi(tx.connection, identifier))
    else:
        query = select(_RECORD.scope, _RECORD.name).where(_RECORD.record_id == int(identifier))
        records = sorted(Did(*row) for row in tx.connection.execute(query))
        if not records:
            raise ConfigError(
                f"no PUBLIC DID has the record id {identifier} here; 'nsync did list' shows the open data"
            )
    if len(records) > 1:
        raise ConfigError(
            f"{some_of([*map(str, records)])} have the {kind.value} {identifier}; write one as SCOPE:NAME"
        )
    return records[0]


def _of_did(tx: RucioTransaction, did: Did) -> list[NamedData]:
    """Returns a public DID itself, or the public datasets of a file that has no count of its own.
    Raises ConfigError."""
    shared = _with_ancestors(tx, [did])
    located = shared.get(did)
    if located is None:
        raise ConfigError(_why_not_found(tx, did))
    if located.state != fields.PUBLIC:
        why = "not PUBLIC, and is in nothing that is PUBLIC in this Rucio"
        if located.state == fields.SUSPENDED:
            why = "SUSPENDED, or is only in SUSPENDED data"
        raise ConfigError(f"{did} is {why}; name public data, which 'nsync did list --state public' shows")
    if located.did_type != fields.FILE or located.is_record:
        return [NamedData(did, located.did_type)]
    return sorted(NamedData(parent.did, parent.did_type, did) for parent in shared.values() if _is_counted(parent))


def _why_not_found(tx: RucioTransaction, did: Did) -> str:
    if tx.catalogue.entries([did]):
        return f"{did} is shared, but it is parked or missing in this Rucio; 'nsync did status {did}' says why"
    return (
        names.no_did(tx.connection, tx.charter, did)
        or f"{did} is not shared, so it is not public data; 'nsync did status {did}' says why"
    )


def _is_counted(located: Located) -> bool:
    """Tells whether a DID has a count of its own: a public dataset, or a file that is PUBLIC."""
    if located.state != fields.PUBLIC:
        return False
    if located.did_type == fields.FILE:
        return located.is_record
    return located.did_type == fields.DATASET


def _of_pattern(tx: RucioTransaction, pattern: Did) -> list[NamedData]:
    """Returns the public collections and PUBLIC files whose names match. Raises ConfigError."""
    public = list(_public_among(tx, _matching(tx, pattern)).values())
    if not public:
        raise ConfigError(
            names.no_scope(tx.connection, tx.charter, pattern.scope)
            or f"no public dataset or container matches {pattern}; 'nsync did list --scope {pattern.scope}' shows the"
            " open data"
        )
    return public


def _public_among(tx: RucioTransaction, dids: Sequence[Did]) -> dict[Did, NamedData]:
    """Returns the public collections and the PUBLIC files among `dids`, in their order."""
    public = {}
    for some in chunks(dids):
        shared = _with_ancestors(tx, some)
        for located in filter(None, map(shared.get, some)):
            if located.state == fields.PUBLIC and (located.did_type != fields.FILE or located.is_record):
                public[located.did] = NamedData(located.did, located.did_type)
    return public


def _matching(tx: RucioTransaction, pattern: Did) -> list[Did]:
    """Returns the collections and records of the catalogue whose names match, by name."""
    is_collection = text("type IN ('C', 'D')")  # spelled as its partial index is
    collections = select(_DID.name).where(is_collection, _DID.scope == pattern.scope, matches(_DID.name, pattern.name))
    records = select(_RECORD.name).where(_RECORD.scope == pattern.scope, matches(_RECORD.name, pattern.name))
    return sorted(Did(pattern.scope, name) for name in tx.connection.execute(collections.union(records)).scalars())


def _with_ancestors(tx: RucioTransaction, dids: Collection[Did]) -> dict[Did, Located]:
    """Returns those of `dids` and of their ancestors that are shared, with their states."""
    return tx.visibility(Audience.PRESERVATION).above_all(tx.catalogue, dids, tx.rows.links_above(dids))
