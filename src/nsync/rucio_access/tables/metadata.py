"""Reads and writes the metadata of DIDs: Rucio's columns, the flags, and the JSON in `did_meta`.

Values are read as they are, whether or not they can be shared. A NULL column and a flag that is
false count as no value. JSON is shared key by key, if Rucio can keep it in this database. Otherwise
a row is read as a `NoJsonEntry`, which agrees with any JSON in the catalogue.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, Callable, NamedTuple, Optional
from uuid import UUID

from rucio.db.sqla import models
from sqlalchemy import Boolean, Integer, String, text
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry, Entry, metadata_values
from nsync.core.catalogue.state import DidStatements
from nsync.core.namespace import fields, keys
from nsync.core.namespace.blanks import is_json
from nsync.core.namespace.canonical_json import normal_json, read_as_stored, written
from nsync.core.namespace.keys import Attribute, Did, Fact
from nsync.core.namespace.large_values import large_field
from nsync.rucio_access.host import later_columns
from nsync.rucio_access.tables.lookup import Names, external, look_up, names_of
from nsync.store.sql.bound_rows import BoundQuery, KeyedSql, rows_of, same

DIDS = models.DataIdentifier.__table__
CONTENTS = models.DataIdentifierAssociation.__table__
DID_META = models.DidMeta.__table__

COLUMNS = tuple(sorted(fields.METADATA))
"""The metadata columns of `dids`, in the order of an entry's metadata."""
SHARED_COLUMNS = frozenset((*COLUMNS, *later_columns.HERE))
"""These, and those that travel as JSON keys."""
_TRANSIENT = COLUMNS.index("transient")
FLAGS = (fields.MONOTONIC, fields.HIDDEN, fields.OBSOLETE)
_CHECKSUMS = {"adler32": fields.ADLER32_BYTES, "md5": fields.MD5_BYTES}
OF_FILES = ("events", "guid")
"""The columns that an attachment copies from its file. The events of a collection follow from
its content."""

Meta = tuple[tuple[str, Any], ...]


class NoJsonEntry(DidEntry):
    """Describes the row of a DID where Rucio keeps no JSON, so the row says nothing about it."""

    __slots__ = ()


def supports_json(session: Session) -> bool:
    """Tells whether Rucio keeps JSON in this database (its `json_implemented`)."""
    return session.connection().dialect.name == "postgresql"


# ---- reading


def of_columns(values: Sequence[Any], is_file: bool) -> Meta:
    """Returns the metadata in the values of COLUMNS."""
    if values.count(None) == len(COLUMNS) - 1 and not values[_TRANSIENT]:  # as most rows: only "transient", and false
        return ()
    return tuple(
        (name, _shared(name, value))
        for name, value in zip(COLUMNS, values)
        if value is not None and (name != "transient" or value) and (is_file or name != "events")
    )


def _shared(name: str, value: Any) -> Any:
    if name == "guid":
        return (value if isinstance(value, UUID) else UUID(value)).bytes
    return bool(value) if name == "transient" else value


def shared_values(field: str, column: Sequence[Any]) -> Sequence[Any]:
    """Returns the values that a column of files stands for; None where there is no value."""
    if field == "transient":
        return [bool(value) or None for value in column]
    if field == "guid":
        return [None if value is None else bytes.fromhex(value) for value in column]
    if field in _CHECKSUMS:
        with suppress(TypeError, ValueError):  # nearly always, all are there and have all digits
            raw = list(map(bytes.fromhex, column))
            if set(map(len, raw)) == {_CHECKSUMS[field]}:
                return raw
        return [checksum(value, _CHECKSUMS[field]) for value in column]
    return column


def checksum(text: Optional[str], length: int) -> Optional[bytes]:
    """Returns a checksum as bytes, padded with zeros; None if there is none or it is not valid."""
    try:
        raw = bytes.fromhex((text or "").strip().zfill(2 * length))
    except ValueError:
        return None
    return raw if text and len(raw) == length else None


def of_json(session: Session, document: Optional[str]) -> list[tuple[str, str]]:
    """Returns the metadata in the JSON of `did_meta`, each value in its normal form."""
    try:
        decoded = read_as_stored(document or "null")
        values = {key: written(value) for key, value in decoded.items()} if isinstance(decoded, dict) else {}
    except (ValueError, RecursionError):  # the database takes it apart, so that only one key is lost
        values = {key: normal_json(value) for key, value in session.execute(_EACH_KEY, {"document": document})}
    return [(f"{fields.JSON_PREFIX}{key}", value) for key, value in values.items()]


_EACH_KEY = text("SELECT key, CAST(value AS text) FROM jsonb_each(CAST(:document AS jsonb))")


# ---- comparing


def stated_fields(entry: DidEntry) -> dict[str, Any]:
    """Returns all that an entry states: its metadata, the flags that are true, and its open-data
    document."""
    stated = {field: value for field, value in entry.meta if value is not False}
    stated.update((flag, True) for flag in FLAGS if getattr(entry, flag))
    if entry.opendata_meta is not None:
        stated[fields.OPENDATA_META] = entry.opendata_meta
    return stated


def differences(one: DidEntry, other: DidEntry) -> dict[str, Any]:
    """Returns the fields of `stated_fields` in which `one` differs from `other`, with the values of
    `one`, or None where it has none."""
    if metadata_values(one) == metadata_values(other):
        return {}
    ours, theirs = stated_fields(one), stated_fields(other)
    skips_json = isinstance(one, NoJsonEntry) or isinstance(other, NoJsonEntry)
    return {
        field: ours.get(field)
        for field in sorted(ours.keys() | theirs.keys())
        if not (is_json(field) and skips_json) and not agree(field, ours.get(field), theirs.get(field))
    }


def agree(field: str, one: Any, other: Any) -> bool:
    """Tells whether Rucio returns the same for two values of `field`."""
    if one == other or one is None or other is None or not is_json(field):
        return bool(one == other)
    return normal_json(one) == normal_json(other)


def metadata_problem(entry: DidEntry) -> Optional[str]:
    """Says why Rucio's columns cannot hold the metadata of an entry; None if they can."""
    for field, value in entry.meta:
        kind = DIDS.c[field].type if field in fields.METADATA else None
        if isinstance(kind, String) and isinstance(value, str) and len(value) > (kind.length or len(value)):
            return f"{field} {value[:60]!r} has {len(value)} characters; this Rucio's column holds {kind.length}"
        if type(kind) is Integer and not -fields.INTEGER_MAX - 1 <= value <= fields.INTEGER_MAX:
            return f"{field} {value} is beyond this Rucio's column, which holds {fields.INTEGER_MAX}"
    return None


# ---- writing


def columns_of(entry: DidEntry) -> dict[str, Any]:
    """Returns the values of all metadata columns of `dids` for `entry`, to make a row or to change
    one."""
    values: dict[str, Any] = {
        **dict.fromkeys(COLUMNS),
        "transient": False,
        **{flag: getattr(entry, flag) for flag in FLAGS},
    }
    for field, value in entry.meta:
        if field in values:
            values[field] = value.hex() if field == "guid" else value
    return values


def bound_column(name: str) -> str:
    """Returns a column of `dids` as a `BoundQuery` takes it."""
    kind = DIDS.c[name].type
    return name + (" boolean" if isinstance(kind, Boolean) else " bigint" if isinstance(kind, Integer) else "")


def column_value(sql: KeyedSql, name: str) -> str:
    """Returns the value for a column of `dids` in the bound rows."""
    return sql.uuid("s.guid") if name == "guid" else f"s.{name}"


def write(session: Session, desired: Mapping[Fact, Optional[Entry]], actual: Mapping[Fact, Entry]) -> None:
    """Writes the metadata of DIDs. New rows already have their columns (`columns_of`), so only JSON
    is added to them."""
    column_changes: list[_ColumnChange] = []
    json_changes = {}
    for did, entry in desired.items():
        if not isinstance(did, Did) or not isinstance(entry, DidEntry):
            continue
        row = actual.get(did)
        if isinstance(row, DidEntry):
            changed = differences(entry, row)
            columns = tuple(field for field in changed if not is_json(field))
            if columns:
                column_changes.append(_ColumnChange(did, entry, columns))
        elif entry.meta:
            changed = differences(entry, DidEntry(entry.identity, "", None, None, None))
        else:
            continue
        if any(field.startswith(fields.JSON_PREFIX) for field in changed):
            json_changes[did] = changed
    _write_columns(session, column_changes)
    write_json(session, json_changes)


class _ColumnChange(NamedTuple):
    """The columns in which the row of a DID differs from its entry."""

    did: Did
    entry: DidEntry
    columns: tuple[str, ...]


def _write_columns(session: Session, changes: Sequence[_ColumnChange]) -> None:
    """Changes existing rows, with one statement for each combination of columns.

    As Rucio's `set_metadata` does, it copies the events and GUID of a file into its attachments,
    and adds up the events of the collections that contain it.
    """
    rows_by_columns: dict[tuple[str, ...], list[tuple[Any, ...]]] = {}
    for_attachments, with_other_events = [], []
    for did, entry, columns in changes:
        names, values = names_of(did), columns_of(entry)
        rows_by_columns.setdefault(columns, []).append((*names, *(values[name] for name in columns)))
        if entry.identity.type == keys.FILE and any(name in columns for name in OF_FILES):
            for_attachments.append((*names, values["events"], values["guid"]))
        if "events" in columns:
            with_other_events.append(names)

    connection = session.connection()
    for columns, rows in rows_by_columns.items():
        _changing(columns).run(connection, rows)
    _CHANGE_ATTACHMENTS.run(connection, for_attachments)
    add_up_events(session, with_other_events)  # last, since it adds up the attachments


def write_json(session: Session, changed: Mapping[Did, Mapping[str, Any]]) -> None:
    """Writes the JSON keys among the changed fields of DIDs. None removes a key."""
    if changed and supports_json(session):
        for name in later_columns.HERE:
            changed = _write_later_column(session, name, changed)
        documents = [_document(did, values) for did, values in changed.items()]
        _REPLACE_JSON.run(session.connection(), documents)
        _ADD_JSON.run(session.connection(), documents)


def _write_later_column(
    session: Session, name: str, changed: Mapping[Did, Mapping[str, Any]]
) -> Mapping[Did, Mapping[str, Any]]:
    """Writes a changed JSON key into the column of its name. Returns what is left to change in the
    JSON, which loses the key wherever the column has taken it."""
    field, rows, left = fields.JSON_PREFIX + name, [], dict(changed)
    for did, values in changed.items():
        if field in values:
            value = later_columns.column_value(name, values[field])
            rows.append((*names_of(did), value))
            if value is not None:
                left[did] = {**values, field: None}
    _changing((name,)).run(session.connection(), rows)
    return left


def add_up_events(session: Session, files: Collection[Names]) -> None:
    """Computes the events of the collections that contain these files again."""
    _ADD_UP_EVENTS.run(session.connection(), sorted(parents_of(session, files)))


def parents_of(session: Session, files: Collection[Names]) -> set[Names]:
    """Returns the collections that contain these files."""
    parents = look_up(session, "c.scope, c.name", f"{CONTENTS.name} c", ("c.child_scope", "c.child_name"), files)
    return set(map(tuple, parents))


@lru_cache(maxsize=64)
def _changing(columns: tuple[str, ...]) -> BoundQuery:
    def spell(sql: KeyedSql) -> str:
        assigned = ", ".join(f"{name} = {column_value(sql, name)}" for name in columns)
        return sql.update(DIDS.name, f"{assigned}, updated_at = :now", _AT_DID)

    return BoundQuery((*_DID, *map(bound_column, columns)), spell)


def _document(did: Did, changed_fields: Mapping[str, Any]) -> tuple[str, ...]:
    """Returns the bound row for a DID: its names, an object with the keys to set, and an array of
    the keys to remove."""
    changed = {
        field[len(fields.JSON_PREFIX) :]: value
        for field, value in changed_fields.items()
        if field.startswith(fields.JSON_PREFIX)
    }
    new_values = ",".join(f"{json.dumps(key)}:{value}" for key, value in changed.items() if value is not None)
    gone = [key for key, value in changed.items() if value is None]
    return (*names_of(did), f"{{{new_values}}}", json.dumps(gone))


def delete_json(
    session: Session, about: Callable[[Collection[Did]], Mapping[Did, DidStatements]], dids: Collection[Did]
) -> None:
    """Deletes the JSON of DIDs that left the namespace. It stays if it has a key that never came
    from there: local users wrote it (R5.7)."""
    if not supports_json(session):
        return
    columns, table = "m.scope, m.name, CAST(m.meta AS text)", f"{DID_META.name} m"
    rows = look_up(session, columns, table, ("m.scope", "m.name"), list(map(names_of, dids)))
    documents = {Did(external(scope), name): json.loads(document or "null") for scope, name, document in rows}
    statements = about(documents)
    gone = [
        names_of(did)
        for did, document in documents.items()
        if all(was_stated(statements[did], did, f"{fields.JSON_PREFIX}{key}") for key in document or ())
    ]
    _DELETE_JSON.run(session.connection(), gone)


def clear_shared(
    session: Session,
    statements: Mapping[Did, DidStatements],
    rows: Mapping[Fact, Entry],
    local: Mapping[Did, Mapping[str, Any]],
) -> None:
    """Clears the columns and JSON keys of DIDs that any instance has stated. All others were
    written by local users, and stay, as do the `local` values."""
    cleared: dict[Fact, Entry] = {}
    for did, about in statements.items():
        row = rows.get(did)
        if isinstance(row, DidEntry):
            stated = {field: None for field, _ in row.meta if was_stated(about, did, field)}
            cleared[did] = row.with_values({**stated, **local.get(did, {})})
    write(session, cleared, rows)


def with_local_keys(entry: Optional[Entry], row: Optional[Entry]) -> Optional[Entry]:
    """Returns `entry` with the metadata that only its row has."""
    if not isinstance(entry, DidEntry) or not isinstance(row, DidEntry):
        return entry
    return entry.with_values({**dict(row.meta), **dict(entry.meta)})


def was_stated(about: DidStatements, did: Did, field: str) -> bool:
    """Tells whether any instance has given this field a value, or has taken it away."""
    return Attribute(did, field) in about.slots or Attribute(did, large_field(field)) in about.slots


_DID = ("scope", "name")
_AT_DID = same("t", *_DID)
_CHANGE_ATTACHMENTS = BoundQuery(
    (*_DID, "events bigint", "guid"),
    lambda sql: sql.update(
        CONTENTS.name,
        f"events = s.events, guid = {sql.uuid('s.guid')}, updated_at = :now",
        "t.child_scope = s.scope AND t.child_name = s.name",
    ),
)
_EVENTS = f"(SELECT sum(c.events) {rows_of(f'{CONTENTS.name} c', same('c', *_DID))})"
_ADD_UP_EVENTS = BoundQuery(_DID, lambda sql: sql.update(DIDS.name, f"events = {_EVENTS}, updated_at = :now", _AT_DID))
_REPLACE_JSON = BoundQuery(
    (*_DID, "new_values", "gone"),
    lambda sql: (
        f"""
    WITH was AS ({sql.delete(DID_META.name, _AT_DID)} RETURNING {DID_META.name}.*, s.new_values, s.gone)
    INSERT INTO {DID_META.name} (scope, name, did_type, meta, created_at, updated_at)
    SELECT scope, name, did_type,
        (CASE WHEN jsonb_typeof(meta) = 'object' THEN meta ELSE '{{}}' END
            - ARRAY(SELECT jsonb_array_elements_text(CAST(gone AS jsonb)))) || CAST(new_values AS jsonb),
        created_at, :now
    FROM was
    """
    ),
)
"""Changes some keys, by deleting each row and inserting it again.

Rucio reads the JSON without a lock, and writes it back whole. After an UPDATE, a user who has
waited for this transaction would undo its keys. This way, that user's call fails instead."""
_ADD_JSON = BoundQuery(
    (*_DID, "new_values", "gone"),
    lambda sql: (
        f"""
    INSERT INTO {DID_META.name} (scope, name, meta, created_at, updated_at)
    SELECT s.scope, s.name, CAST(s.new_values AS jsonb), :now, :now FROM {sql.rows}
    ON CONFLICT (scope, name) DO NOTHING
    """
    ),
)
"""Adds the rows that are missing. Without a snapshot, the DIDs must be locked (`row_locks`)."""
_DELETE_JSON = BoundQuery(_DID, lambda sql: sql.delete(DID_META.name, _AT_DID))
