"""Changes the search index in the transaction that changes the catalogue. So both always agree."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Optional

from sqlalchemy import Connection, delete, func, or_, select, text

from nsync.core.catalogue.entries import DidEntry, Entry, entry_from_wire
from nsync.core.namespace import codec, fields
from nsync.core.namespace.keys import Did, Fact
from nsync.store import schema
from nsync.store.records.rows import id_of, row_of
from nsync.store.schema.records import RANKS, WORDS
from nsync.store.sql import long_keys, named_values
from nsync.store.sql.bound_rows import BoundQuery, KeyedSql, same
from nsync.store.sql.queries import chunks

PART_RECORDS = 100
"""How many records are in memory at once. The document of each can have megabytes."""

_UNINDEXED = "unindexed"
"""Names the value that migration 0004 stores, if the catalogue is older than the index."""

_ROW, _ENTRY = schema.record.c, schema.entry.c
_DELETE = BoundQuery(("scope", "name"), lambda sql: sql.delete(schema.record.name, same("t", "scope", "name")))
_DELETE_WORDS = text(f"DELETE FROM {WORDS} WHERE rowid = :id")  # noqa: S608 - constants
_ADD_WORDS = text(f"REPLACE INTO {WORDS} (rowid, {', '.join(RANKS)}) VALUES (:id, :{', :'.join(RANKS)})")  # noqa: S608
_NUMBERS = ("id", "title_chars", "record_id")


def _adding(sql: KeyedSql) -> str:
    values = {column.name: f"s.{column.name}" for column in _ROW}
    if sql.is_postgresql:
        values.update((name, f"CAST(s.{name} AS jsonb)") for name in ("metadata", "document_keys"))
    values.update((name, f"strip(to_tsvector('english', s.{name}))" if sql.is_postgresql else "NULL") for name in RANKS)
    replaced = ", ".join(f"{name} = excluded.{name}" for name in values if name not in ("scope", "name"))
    return (
        f"INSERT INTO nsync_record ({', '.join(values)}) SELECT {', '.join(values.values())}"  # noqa: S608 - constants
        f" FROM {sql.rows} WHERE TRUE ON CONFLICT (scope, name) DO UPDATE SET {replaced}"
    )


_ADD = BoundQuery([column.name + (" bigint" if column.name in _NUMBERS else "") for column in _ROW], _adding)


def update(connection: Connection, entries: Mapping[Fact, Optional[Entry]], before: Mapping[Fact, Entry]) -> None:
    """Lets the index show `entries` in place of those `before`."""
    changed = {}
    for did, entry in entries.items():
        if isinstance(did, Did) and (now := _indexed(did, entry)) != _indexed(did, before.get(did)):
            changed[did] = now
    _delete(connection, [did for did, entry in changed.items() if entry is None])
    _add(connection, {did: entry for did, entry in changed.items() if entry is not None})


def clear(connection: Connection) -> None:
    """Empties the index, as the catalogue has just been."""
    connection.execute(delete(schema.record))
    if connection.dialect.name == "sqlite":
        connection.exec_driver_sql(f"DELETE FROM {WORDS}")  # noqa: S608 - a constant
    connection.execute(delete(schema.kept).where(schema.kept.c.name == _UNINDEXED))


def is_behind(connection: Connection) -> bool:
    """Tells whether the index lacks records, because the tables were upgraded."""
    return named_values.read(connection, _UNINDEXED) is not None


def catch_up(connection: Connection) -> None:
    """Indexes the whole catalogue if the index is behind."""
    if is_behind(connection):
        clear(connection)
        for part in _candidates(connection):
            update(connection, part, {})


def _indexed(did: Did, entry: Optional[Entry]) -> Optional[DidEntry]:
    """Returns what the index has of an entry; None if it is no record."""
    if not isinstance(entry, DidEntry) or entry.opendata is None or long_keys.name_column(did.name) is None:
        return None
    return entry._replace(closed=None, content="", inventory=None)


def _delete(connection: Connection, dids: Collection[Did]) -> None:
    _DELETE.run(connection, [did.names for did in dids])
    if dids and connection.dialect.name == "sqlite":
        connection.execute(_DELETE_WORDS, [{"id": id_of(did)} for did in dids])


def _add(connection: Connection, records: Mapping[Did, DidEntry]) -> None:
    for some in chunks(sorted(records), PART_RECORDS):
        rows = [row_of(did, records[did]) for did in some]
        _ADD.run(connection, [[row[column.name] for column in _ROW] for row in rows])
        if connection.dialect.name == "sqlite":
            connection.execute(_ADD_WORDS, rows)


def _candidates(connection: Connection) -> Iterator[dict[Fact, Optional[Entry]]]:
    """Yields the entries of DIDs in whose bytes the database finds the name of a state."""
    find = func.instr if connection.dialect.name == "sqlite" else func.pg_catalog.position
    is_open = or_(*(find(_ENTRY.entry, codec.pack(state)) > 0 for state in (fields.PUBLIC, fields.SUSPENDED)))
    query = select(schema.entry).where(_ENTRY.kind == fields.DID, is_open).order_by(_ENTRY.key).limit(PART_RECORDS)
    after = b""
    while rows := connection.execute(query.where(_ENTRY.key > after)).all():
        after = rows[-1].key
        dids = (Did(*long_keys.key_in(row)[1:]) for row in rows)
        yield {did: entry_from_wire(did, codec.load(row.entry)) for did, row in zip(dids, rows)}
