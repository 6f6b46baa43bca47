"""Changes the search index in the transaction that changes the catalogue. So both always agree."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from functools import partial
from typing import Optional

from sqlalchemy import Connection, delete, func, or_, select, text

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace import codec, fields
from nsync.core.namespace.keys import Attachment, Did, Fact
from nsync.records.facets import FACETS
from nsync.store import schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.records import full_text, versions
from nsync.store.records.rows import as_published, id_of, row_of
from nsync.store.schema.records import RANKS, WORDS
from nsync.store.sql import long_keys, named_values
from nsync.store.sql.bound_rows import BoundQuery, KeyedSql, among_dids, same
from nsync.store.sql.queries import chunks

PART_RECORDS = 100
"""How many records are in memory at once; fewer if their documents are large."""
CHILDREN_MAX = 1000
"""By how many of the names in it a container is found. They are read again with each change."""

_UNINDEXED = "unindexed"
"""Names the value that a migration stores, if the index must be filled again."""

_ROW, _ENTRY = schema.record.c, schema.entry.c
_DELETE = BoundQuery(("scope", "name"), lambda sql: sql.delete(schema.record.name, same("t", "scope", "name")))
_DELETE_WORDS = text(f"DELETE FROM {WORDS} WHERE rowid = :id")  # noqa: S608 - constants
_ADD_WORDS = text(f"REPLACE INTO {WORDS} (rowid, {', '.join(RANKS)}) VALUES (:id, :{', :'.join(RANKS)})")  # noqa: S608
_LACKS_FACETS = ~_ROW.facets.contains(f'"{FACETS[-1]}":')
"""A row names each facet that its release knew, also without values. New facets come last."""
_NUMBERS = ("id", "title_chars", "record_id", "published_s")


def _adding(sql: KeyedSql) -> str:
    values = {column.name: f"s.{column.name}" for column in _ROW}
    if sql.is_postgresql:
        values.update((name, f"CAST(s.{name} AS jsonb)") for name in ("metadata", "document_keys"))
    values.update((name, full_text.vector_sql(f"s.{name}") if sql.is_postgresql else "NULL") for name in RANKS)
    replaced = ", ".join(f"{name} = excluded.{name}" for name in values if name not in ("scope", "name"))
    return (
        f"INSERT INTO nsync_record ({', '.join(values)}) SELECT {', '.join(values.values())}"  # noqa: S608 - constants
        f" FROM {sql.rows} WHERE TRUE ON CONFLICT (scope, name) DO UPDATE SET {replaced}"
    )


_ADD = BoundQuery([column.name + (" bigint" if column.name in _NUMBERS else "") for column in _ROW], _adding)


def update(catalogue: Catalogue, entries: Mapping[Fact, Optional[Entry]], before: Mapping[Fact, Entry]) -> None:
    """Lets the index show `entries` instead of those `before`. The catalogue has them already."""
    changed = {**_with_changed_children(entries, before), **_parents_of_changed_states(catalogue, entries, before)}
    for did, entry in entries.items():
        if isinstance(did, Did) and (now := _indexed(did, entry)) != _indexed(did, before.get(did)):
            changed[did] = now
    _delete(catalogue.connection, [did for did, entry in changed.items() if entry is None])
    _add(catalogue, {did: entry for did, entry in changed.items() if entry is not None})


def clear(connection: Connection) -> None:
    """Empties the index, as the catalogue has just been."""
    connection.execute(delete(schema.record))
    if connection.dialect.name == "sqlite":
        connection.exec_driver_sql(f"DELETE FROM {WORDS}")  # noqa: S608 - a constant
    connection.execute(delete(schema.named_value).where(schema.named_value.c.name == _UNINDEXED))


def drop_deleted_words(connection: Connection) -> None:
    """Removes the words of earlier values from SQLite's tables, which keep them for a while."""
    if connection.dialect.name == "sqlite":
        connection.exec_driver_sql(f"INSERT INTO {WORDS} ({WORDS}) VALUES ('optimize')")  # noqa: S608 - a constant


def is_behind(connection: Connection) -> bool:
    """Tells whether the index lacks records, because the tables were upgraded."""
    return named_values.read(connection, _UNINDEXED) is not None


def must_be_filled(connection: Connection) -> bool:
    """Tells whether the index lacks records, or has rows of a release with fewer facets or words.
    Those can be searched until then. It reads all rows, so ask it only at a start."""
    is_old = _LACKS_FACETS | versions.lacks_words(connection)
    return is_behind(connection) or connection.execute(select(_ROW.id).where(is_old).limit(1)).first() is not None


def lacks_facets(connection: Connection) -> bool:
    """Tells whether an earlier release has filled the index. One row shows that, since the index is
    filled in one transaction."""
    return bool(connection.execute(select(_LACKS_FACETS).order_by(_ROW.id).limit(1)).scalar())


def catch_up(catalogue: Catalogue) -> None:
    """Indexes the whole catalogue if that is needed."""
    connection = catalogue.connection
    if must_be_filled(connection):
        clear(connection)
        containers = []
        for some in _candidates(catalogue):
            entries = catalogue.tables.entries(some)
            update(catalogue, entries, {})
            containers += [did for did in some if _is_container(entries[did])]
        for some in catalogue.batches(containers, PART_RECORDS):  # only now has the index the states of their children
            update(catalogue, catalogue.entries(some), {})


def _indexed(did: Did, entry: Optional[Entry]) -> Optional[DidEntry]:
    """Returns what the index has of an entry; None if it is no record."""
    if not isinstance(entry, DidEntry) or entry.opendata is None or long_keys.name_column(did.name) is None:
        return None
    return entry._replace(closed=None, content="", inventory=None)


def _with_changed_children(
    entries: Mapping[Fact, Optional[Entry]], before: Mapping[Fact, Entry]
) -> dict[Did, Optional[DidEntry]]:
    """Returns the records that are containers, and gain or lose a child. An attachment is derived
    from the entry of its parent, so `before` has that."""
    parents = {
        fact.parent for fact, entry in entries.items() if isinstance(fact, Attachment) and entry != before.get(fact)
    }
    records = {parent: _indexed(parent, before.get(parent)) for parent in parents}
    return {did: entry for did, entry in records.items() if _is_container(entry)}


def _is_container(entry: Optional[Entry]) -> bool:
    return isinstance(entry, DidEntry) and entry.identity.type == fields.CONTAINER


def _parents_of_changed_states(
    catalogue: Catalogue, entries: Mapping[Fact, Optional[Entry]], before: Mapping[Fact, Entry]
) -> dict[Did, Optional[DidEntry]]:
    """Returns the records that contain a collection whose own state has changed. That state decides
    whether they are found by its name (`_children`)."""
    collections = [
        fact for fact, entry in entries.items() if isinstance(fact, Did) and _state_differs(before.get(fact), entry)
    ]
    if not collections:
        return {}
    parents: set[Did] = set()
    for about in catalogue.about(collections).values():
        parents.update(key.parent for key in about.slots if isinstance(key, Attachment))
    shown = catalogue.entries(parents)
    records = {parent: _indexed(parent, shown.get(parent)) for parent in parents}
    return {did: entry for did, entry in records.items() if entry is not None}


def _state_differs(before: Optional[Entry], now: Optional[Entry]) -> bool:
    """Tells whether a collection was shown and still is, with another open-data state."""
    if not isinstance(before, DidEntry) or not isinstance(now, DidEntry):
        return False
    return now.identity.type != fields.FILE and now.opendata != before.opendata


def _children(catalogue: Catalogue, did: Did, new: Mapping[Did, DidEntry]) -> list[str]:
    """Returns the names of the collections directly in a container that readers are sure to get:
    PUBLIC ones, and those of the same home that have no state of their own (R5.9). `new` has the
    records that are being indexed, such as this one."""
    if new[did].identity.type != fields.CONTAINER:
        return []
    prefix = long_keys.key_column(Attachment(did, did))[: long_keys.prefix_bytes(did)]
    query = select(_ENTRY.key, _ENTRY.whole).where(_ENTRY.key > prefix, _ENTRY.key < prefix + b"\xff")
    links = map(long_keys.key_in, catalogue.connection.execute(query.order_by(_ENTRY.key).limit(CHILDREN_MAX)))
    children = [link.child for link in links if isinstance(link, Attachment) and link.parent == did]
    states, home = _states(catalogue.connection, children), catalogue.charter.home
    states.update((child, new[child].opendata) for child in children if child in new)
    names = []
    for child in children:
        inherits = child not in states and home(child.scope) == home(did.scope)
        if inherits or states.get(child) == fields.PUBLIC:
            names.append(child.name)
    return names


def _states(connection: Connection, dids: Collection[Did]) -> dict[Did, Optional[str]]:
    """Returns the states that the index has of these DIDs."""
    states = {}
    for is_named in among_dids(connection, schema.record, dids):
        for scope, name, state in connection.execute(select(_ROW.scope, _ROW.name, _ROW.state).where(is_named)):
            states[Did(scope, name)] = state
    return states


def _delete(connection: Connection, dids: Collection[Did]) -> None:
    _DELETE.run(connection, [did.names for did in dids])
    if dids and connection.dialect.name == "sqlite":
        connection.execute(_DELETE_WORDS, [{"id": id_of(did)} for did in dids])


def _add(catalogue: Catalogue, records: Mapping[Did, DidEntry]) -> None:
    connection = catalogue.connection
    is_postgresql = connection.dialect.name == "postgresql"
    for some in chunks(sorted(records), PART_RECORDS):
        published = as_published(catalogue, {did: records[did] for did in some})
        shared_s = {
            did: min((claim.stamp.ms for claim in about.claims), default=0) // 1000
            for did, about in catalogue.about(some).items()
        }
        rows = [
            row_of(
                did,
                published[did],
                _children(catalogue, did, records),
                shared_s[did],
                is_postgresql,
                partial(versions.may_supersede, catalogue, did),
            )
            for did in some
        ]
        _ADD.run(connection, [[row[column.name] for column in _ROW] for row in rows])
        if not is_postgresql:
            connection.execute(_ADD_WORDS, rows)


def _candidates(catalogue: Catalogue) -> Iterator[Collection[Did]]:
    """Yields batches of the DIDs in whose entries the database finds the name of a state."""
    connection = catalogue.connection
    find = func.instr if connection.dialect.name == "sqlite" else func.pg_catalog.position
    is_open = or_(*(find(_ENTRY.entry, codec.pack(state)) > 0 for state in (fields.PUBLIC, fields.SUSPENDED)))
    query = select(_ENTRY.key, _ENTRY.whole).where(_ENTRY.kind == fields.DID, is_open).order_by(_ENTRY.key)
    after = b""
    while rows := connection.execute(query.where(_ENTRY.key > after).limit(PART_RECORDS)).all():
        after = rows[-1].key
        yield from catalogue.batches([Did(*long_keys.key_in(row)[1:]) for row in rows], PART_RECORDS)
