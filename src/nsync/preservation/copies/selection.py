"""Turns what operators type into public datasets: for `nsync copies`, `mirror` and `verify`.

    typed                       stands for
    a dataset, a PUBLIC file    itself
    a container                 the public datasets in it, at any depth
    another file                the public datasets that hold it
    SCOPE:NAME with *           the public collections and PUBLIC files whose names match
    a DOI, a record id          the record that has it

A scope that has two names here (`[nsync] scope_map`) can be typed by either. Results have the
common one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple, Optional

from sqlalchemy import select, text

from nsync.client.reader import WrongRequest, wanted
from nsync.client.reader.wanted import WantedKind
from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError, some_of
from nsync.instance import names
from nsync.instance.names import no_doi, with_doi
from nsync.preservation.copies import tables as copies
from nsync.preservation.copies.count import Counting
from nsync.preservation.copies.tables import PublicDataset
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.tables import scope_names
from nsync.rucio_bridge.tables.lookup import look_up
from nsync.store import schema
from nsync.store.sql.name_patterns import matches
from nsync.store.sql.queries import chunks

_DID, _RECORD = schema.did.c, schema.record.c


class NamedData(NamedTuple):
    """Names a public container or a public dataset that was asked for."""

    did: Did
    did_type: str
    """Holds Rucio's letter: C, D, or F for a file that is PUBLIC itself."""
    file: Optional[Did] = None
    """Holds the file in it, if only that was typed."""


def resolve(tx: RucioTransaction, typed: Iterable[str]) -> list[NamedData]:
    """Returns what the texts name, each once. Raises ConfigError for the first text that names no
    public data."""
    return list(dict.fromkeys(one for what in typed for one in _resolved(tx, what)))


def datasets(tx: RucioTransaction, named: Iterable[NamedData]) -> Iterator[PublicDataset]:
    """Yields the public datasets among or in what was named, each once and by name. One that the
    node has not listed yet is due, and has no numbers."""
    counting, types = Counting(tx.session, tx.catalogue, tx.me), {}
    for one in named:
        is_container = one.did_type == fields.CONTAINER
        types.update(
            dict.fromkeys(counting.datasets_in(one.did), fields.DATASET) if is_container else {one.did: one.did_type}
        )
    for some in chunks(sorted(types)):
        stored = copies.of(tx.connection, some)
        for did in some:
            home = tx.charter.home(did.scope)
            yield stored.get(did) or PublicDataset(did, types[did], home.name if home else "", is_due=True)


def common_scope(tx: RucioTransaction, scope: str) -> str:
    """Returns the common name of a scope that was typed by either of its names."""
    return next((common for common, local in scope_names.stored_map(tx.connection).items() if local == scope), scope)


def _resolved(tx: RucioTransaction, what: str) -> list[NamedData]:
    try:
        kind, plain = wanted.parse(what)
    except WrongRequest as error:
        raise ConfigError(str(error)) from error
    if kind in (WantedKind.DOI, WantedKind.RECORD_ID):
        return _of_did(tx, _record_with(tx, kind, plain))
    scope, _, name = plain.partition(":")
    did = Did(common_scope(tx, scope), name)
    return _of_pattern(tx, did) if kind is WantedKind.PATTERN else _of_did(tx, did)


def _record_with(tx: RucioTransaction, kind: WantedKind, plain: str) -> Did:
    if kind is WantedKind.DOI:
        if not (found := with_doi(tx.connection, plain)):
            raise ConfigError(no_doi(tx.connection, plain))
    else:
        query = select(_RECORD.scope, _RECORD.name).where(_RECORD.record_id == int(plain))
        if not (found := sorted(Did(*row) for row in tx.connection.execute(query))):
            raise ConfigError(f"no PUBLIC DID has the record id {plain} here; 'nsync did list' shows the open data")
    if len(found) > 1:
        raise ConfigError(f"{some_of([*map(str, found)])} have the {kind.value} {plain}; write one as SCOPE:NAME")
    return found[0]


def _of_did(tx: RucioTransaction, did: Did) -> list[NamedData]:
    held = tx.rows.held_by([did])
    types, states = _types(tx, [did, *held]), _states(tx, [did], held)
    if did not in types:
        raise ConfigError(
            names.no_did(tx.connection, tx.charter, did)
            or f"{did} is not shared, so it is no public data; 'nsync did status {did}' says why"
        )
    if states[did] != fields.PUBLIC:
        why = (
            "SUSPENDED, or lies only in SUSPENDED data"
            if states[did] == fields.SUSPENDED
            else "not PUBLIC, and lies in nothing that is PUBLIC in this Rucio"
        )
        raise ConfigError(f"{did} is {why}; name public data, which 'nsync did list --state public' shows")
    if types[did] != fields.FILE or _own_states(tx, [did]):
        return [NamedData(did, types[did])]
    holders = (one for one in sorted(held) if states[one] == fields.PUBLIC and one in types)
    return [
        NamedData(one, types[one], did)
        for one in holders
        if types[one] == fields.DATASET or (types[one] == fields.FILE and _own_states(tx, [one]))
    ]


def _of_pattern(tx: RucioTransaction, pattern: Did) -> list[NamedData]:
    collections = select(_DID.name).where(text("type IN ('C', 'D')"), _DID.scope == pattern.scope)
    records = select(_RECORD.name).where(_RECORD.scope == pattern.scope)
    query = collections.where(matches(_DID.name, pattern.name)).union(
        records.where(matches(_RECORD.name, pattern.name))
    )
    found = []
    for some in chunks(sorted(Did(pattern.scope, name) for name in tx.connection.execute(query).scalars())):
        types, states = _types(tx, some), _states(tx, some, tx.rows.held_by(some))
        found += [NamedData(did, types[did]) for did in some if states[did] == fields.PUBLIC and did in types]
    if not found:
        raise ConfigError(
            names.no_scope(tx.connection, tx.charter, pattern.scope)
            or f"no public dataset or container matches {pattern}; 'nsync did list --scope {pattern.scope}' shows the"
            " open data"
        )
    return found


def _states(tx: RucioTransaction, dids: Collection[Did], held: Mapping[Did, set[Did]]) -> dict[Did, Optional[str]]:
    """Returns for `dids` and all that holds them its own state as open data, or else that of the
    nearest records above it. Of these PUBLIC wins, as it does for readers."""
    own = _own_states(tx, [*dids, *held])
    states: dict[Did, Optional[str]] = {did: own.get(did) for did in (*dids, *held)}
    for state in (fields.PUBLIC, fields.SUSPENDED):
        level = {did for did in own if own[did] == state}
        while level := {child for did in level for child in held.get(did, ()) if states[child] is None}:
            states.update(dict.fromkeys(level, state))
    return states


def _own_states(tx: RucioTransaction, dids: Collection[Did]) -> dict[Did, str]:
    keys = [did.names for did in dids]
    rows = look_up(tx.session, "c.scope, c.name, c.state", f"{schema.record.name} c", ("c.scope", "c.name"), keys)
    return {Did(scope, name): state for scope, name, state in rows}


def _types(tx: RucioTransaction, dids: Collection[Did]) -> dict[Did, str]:
    entries = tx.catalogue.entries(dids)
    return {did: one.identity.type for did in dids if isinstance(one := entries.get(did), DidEntry)}
