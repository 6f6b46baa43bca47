"""Reads and writes the metadata of DIDs: Rucio's columns, the flags, and the JSON in `did_meta`.

A NULL column, an empty text and a flag that is false count as no value. JSON is shared key by key,
if Rucio can keep it in this database. Otherwise a row is read as a `NoJsonEntry`, which agrees with
any JSON in the catalogue.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Callable, Optional
from uuid import UUID

from rucio.db.sqla import models
from sqlalchemy import DateTime, Integer, String, bindparam, text
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.catalogue.state import DidStatements
from nsync.core.namespace import fields, keys
from nsync.core.namespace.canonical_json import canonical_json
from nsync.core.namespace.keys import Attribute, Did, Fact
from nsync.rucio_bridge.tables.lookup import external, internal, look_up, names_of, utc_now

DIDS = models.DataIdentifier.__table__
CONTENTS = models.DataIdentifierAssociation.__table__
DID_META = models.DidMeta.__table__

COLUMNS = tuple(sorted(fields.METADATA))
"""The metadata columns of `dids`, in the order of an entry's metadata."""
_TRANSIENT = COLUMNS.index("transient")
FLAGS = (fields.MONOTONIC, fields.HIDDEN, fields.OBSOLETE)
_CHECKSUMS = {"adler32": fields.ADLER32_BYTES, "md5": fields.MD5_BYTES}
_OF_FILES = ("events", "guid")
"""The columns that an attachment copies from its file. The events of a collection follow from its
content."""

_INTEGER_MAX = (1 << 31) - 1

Meta = tuple[tuple[str, Any], ...]


class NoJsonEntry(DidEntry):
    """Describes the row of a DID where Rucio keeps no JSON, so the row says nothing about it."""

    __slots__ = ()


def holds_json(session: Session) -> bool:
    """Tells whether Rucio keeps JSON in this database (its `json_implemented`)."""
    return session.connection().dialect.name == "postgresql"


# ---- reading


def of_columns(values: Sequence[Any], is_file: bool) -> Meta:
    """Returns the metadata in the values of COLUMNS."""
    if values.count(None) == len(COLUMNS) - 1 and not values[_TRANSIENT]:
        return ()
    return tuple(
        (name, _shared(name, value))
        for name, value in zip(COLUMNS, values)
        if value is not None and value != "" and (name != "transient" or value) and (is_file or name != "events")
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
    return [value or None for value in column] if "" in column else column


def checksum(text: Optional[str], length: int) -> Optional[bytes]:
    """Returns a checksum as bytes, padded with zeros; None if there is none or it is not valid."""
    try:
        raw = bytes.fromhex((text or "").strip().zfill(2 * length))
    except ValueError:
        return None
    return raw if text and len(raw) == length else None


def of_json(document: Optional[str]) -> Iterator[tuple[str, Any]]:
    """Yields the metadata in the JSON of `did_meta`, as far as peers accept its values."""
    found = json.loads(document, parse_int=_number) if document else None
    for key, value in found.items() if isinstance(found, dict) else ():
        text = json_text(value)
        if text is not None:
            yield f"{fields.JSON_PREFIX}{key}", text


def json_text(value: Any) -> Optional[str]:
    """Returns the canonical JSON of `value`; None if no peer would accept it."""
    try:
        return canonical_json(value)
    except (ValueError, TypeError):
        return None


def json_object(document: Optional[str]) -> Optional[str]:
    """Returns the canonical form of a JSON document; None if it is no object."""
    found = json.loads(document, parse_int=_number) if document else None
    return json_text(found) if isinstance(found, dict) else None


def _number(digits: str) -> Any:
    """Reads a whole number. PostgreSQL writes 1e+20 with all its digits."""
    number = int(digits) if len(digits) < 400 else float(digits)
    return number if abs(number) <= fields.NUMBER_MAX else float(digits)


# ---- comparing


def stated_fields(entry: DidEntry) -> dict[str, Any]:
    """Returns all that an entry states: its metadata, the flags that are true, and its open-data
    document."""
    found = {field: value for field, value in entry.meta if value is not False}
    found.update((flag, True) for flag in FLAGS if getattr(entry, flag))
    if entry.opendata_meta is not None:
        found[fields.OPENDATA_META] = entry.opendata_meta
    return found


def differences(one: DidEntry, other: DidEntry) -> dict[str, Any]:
    """Returns the fields of `stated_fields` in which `one` differs from `other`, with the values of
    `one`, or None where it has none."""
    if one[6:11] == other[6:11]:
        return {}
    ours, theirs = stated_fields(one), stated_fields(other)
    skips_json = isinstance(one, NoJsonEntry) or isinstance(other, NoJsonEntry)
    return {
        field: ours.get(field)
        for field in sorted(ours.keys() | theirs.keys())
        if not (is_json(field) and skips_json) and not _agree(field, ours.get(field), theirs.get(field))
    }


def is_json(field: str) -> bool:
    """Tells whether the values of `field` are JSON texts."""
    return field == fields.OPENDATA_META or field.startswith(fields.JSON_PREFIX)


def _agree(field: str, one: Any, other: Any) -> bool:
    return bool(
        one == other or (is_json(field) and one is not None and other is not None and _plain(one) == _plain(other))
    )


def _plain(document: str) -> str:
    """Writes JSON with whole numbers as such. PostgreSQL returns 1e+16 with all its digits."""
    return json.dumps(json.loads(document, parse_float=_whole), sort_keys=True)


def _whole(digits: str) -> Any:
    number = float(digits)
    return int(number) if number.is_integer() else number


def metadata_problem(entry: DidEntry) -> Optional[str]:
    """Says why Rucio's columns cannot hold the metadata of an entry; None if they can."""
    for field, value in entry.meta:
        kind = DIDS.c[field].type if field in fields.METADATA else None
        if isinstance(kind, String) and isinstance(value, str) and len(value) > (kind.length or len(value)):
            return f"{field} {value[:60]!r} has {len(value)} characters; this Rucio's column holds {kind.length}"
        if type(kind) is Integer and abs(value) > _INTEGER_MAX:
            return f"{field} {value} is beyond this Rucio's column, which holds {_INTEGER_MAX}"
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


def write(session: Session, desired: Mapping[Fact, Optional[Entry]], actual: Mapping[Fact, Entry]) -> None:
    """Writes the metadata of DIDs. New rows already have their columns (`columns_of`), so only JSON
    is added to them.

    As Rucio's `set_metadata` does, it copies the events and GUID of a file into its attachments,
    and adds up the events of the collections that hold it.
    """
    changed: dict[bool, list[dict[str, Any]]] = {True: [], False: []}
    documents, files, eventful = [], [], []
    for did, entry in desired.items():
        if not isinstance(did, Did) or not isinstance(entry, DidEntry):
            continue
        row = actual.get(did)
        was = row if isinstance(row, DidEntry) else None
        if was is None and not entry.meta:
            continue
        moved = differences(entry, was if was is not None else DidEntry(entry.identity, "", None, None, None))
        if was is not None and any(not is_json(field) for field in moved):
            is_file = entry.identity.type == keys.FILE
            changed[is_file].append(
                {"at_scope": internal(did.scope), "at_name": did.name, **columns_of(entry), "now": utc_now()}
            )
            if is_file and not moved.keys().isdisjoint(_OF_FILES):
                files.append(changed[is_file][-1])
            if is_file and "events" in moved:
                eventful.append(did)
        if any(field.startswith(fields.JSON_PREFIX) for field in moved):
            documents.append(_document(did, moved))
    for is_file, statement in ((True, _CHANGE_FILES), (False, _CHANGE_COLLECTIONS)):
        if changed[is_file]:
            session.execute(statement, changed[is_file])
    if files:
        session.execute(_CHANGE_ATTACHMENTS, files)
    _add_up_events(session, eventful)
    if documents and holds_json(session):
        session.execute(_PUT_JSON, documents)


def _add_up_events(session: Session, files: Collection[Did]) -> None:
    held = f"{CONTENTS.name} c"
    rows = look_up(session, "c.scope, c.name", held, ("c.child_scope", "c.child_name"), list(map(names_of, files)))
    parents = [{"at_scope": scope, "at_name": name, "now": utc_now()} for scope, name in sorted(set(map(tuple, rows)))]
    if parents:
        session.execute(_ADD_UP_EVENTS, parents)


def _document(did: Did, moved: Mapping[str, Any]) -> dict[str, Any]:
    changed = {
        field[len(fields.JSON_PREFIX) :]: value
        for field, value in moved.items()
        if field.startswith(fields.JSON_PREFIX)
    }
    kept = ",".join(f"{json.dumps(key)}:{value}" for key, value in changed.items() if value is not None)
    gone = [key for key, value in changed.items() if value is None]
    return {"at_scope": internal(did.scope), "at_name": did.name, "kept": f"{{{kept}}}", "gone": gone, "now": utc_now()}


def delete_json(
    session: Session, about: Callable[[Collection[Did]], Mapping[Did, DidStatements]], dids: Collection[Did]
) -> None:
    """Deletes the JSON of DIDs that left the namespace. It stays if it has a key that never came
    from there: local users wrote it (R5.7)."""
    if not holds_json(session):
        return
    columns, table = "m.scope, m.name, CAST(m.meta AS text)", f"{DID_META.name} m"
    rows = look_up(session, columns, table, ("m.scope", "m.name"), list(map(names_of, dids)))
    documents = {Did(external(scope), name): json.loads(document or "null") for scope, name, document in rows}
    statements = about(documents)
    gone = [
        {"at_scope": internal(did.scope), "at_name": did.name}
        for did, document in documents.items()
        if all(Attribute(did, f"{fields.JSON_PREFIX}{key}") in statements[did].slots for key in document or ())
    ]
    if gone:
        session.execute(text(f"DELETE FROM {DID_META.name}{_AT}"), gone)


_AT = " WHERE scope = :at_scope AND name = :at_name"
_NOW = bindparam("now", type_=DateTime)
_OF_COLLECTIONS = tuple(name for name in (*COLUMNS, *FLAGS) if name != "events")
_CHANGE_FILES = text(
    f"UPDATE {DIDS.name} SET {', '.join(f'{name} = :{name}' for name in (*COLUMNS, *FLAGS))}, updated_at = :now" + _AT
).bindparams(_NOW)
_CHANGE_COLLECTIONS = text(
    f"UPDATE {DIDS.name} SET {', '.join(f'{name} = :{name}' for name in _OF_COLLECTIONS)}, updated_at = :now" + _AT
).bindparams(_NOW)
_CHANGE_ATTACHMENTS = text(
    f"""
    UPDATE {CONTENTS.name}
    SET events = :events, guid = :guid, updated_at = :now
    WHERE child_scope = :at_scope AND child_name = :at_name
    """
).bindparams(_NOW)
_ADD_UP_EVENTS = text(
    f"""
    UPDATE {DIDS.name}
    SET updated_at = :now,
        events = (SELECT sum(c.events) FROM {CONTENTS.name} c WHERE c.scope = :at_scope AND c.name = :at_name)
    {_AT}
    """
).bindparams(_NOW)
_PUT_JSON = text(
    f"""
    INSERT INTO {DID_META.name} AS m (scope, name, meta, created_at, updated_at)
    VALUES (:at_scope, :at_name, CAST(:kept AS jsonb), :now, :now)
    ON CONFLICT (scope, name) DO UPDATE
    SET updated_at = :now,
        meta = (CASE WHEN jsonb_typeof(m.meta) = 'object' THEN m.meta ELSE '{{}}' END - CAST(:gone AS text[]))
            || excluded.meta
    """
).bindparams(_NOW)
