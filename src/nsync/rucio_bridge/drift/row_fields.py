"""Compares one row with its entry, field by field. Pure."""

from __future__ import annotations

from typing import Any, NamedTuple, Optional

from nsync.core.catalogue.entries import DidEntry, Entry, ReplicaEntry, RseEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, Fact, Replica, Rse, Scope
from nsync.core.namespace.ops import Assert, Retract, Statement
from nsync.rucio_bridge.drain.differences import statement_about
from nsync.rucio_bridge.host import release
from nsync.rucio_bridge.tables import metadata
from nsync.rucio_bridge.tables.rse_rows import shared_attributes


class Field(NamedTuple):
    """Holds a field with two different values. The field "" stands for the whole row."""

    name: str
    catalogue: Any
    row: Any


def compare(entry: Entry, row: Entry) -> list[Field]:
    """Returns the fields in which a row differs from the catalogue. There are none if
    `rows.matches` holds."""
    if isinstance(entry, DidEntry) and isinstance(row, DidEntry):
        names = ("type", "bytes", "adler32", "md5")
        pairs = zip(names, entry.identity, row.identity)
        found = [
            Field(name, one, other)
            for name, one, other in pairs
            if one != other and one is not None and other is not None
        ]
        plain = (fields.CLOSED, fields.OPENDATA, fields.DOI, fields.RECORD)
        found += [Field(name, one, other) for name, one, other in zip(plain, entry[2:6], row[2:6]) if one != other]
        ours = metadata.stated_fields(entry)
        return found + [Field(name, ours.get(name), value) for name, value in metadata.differences(row, entry).items()]
    if isinstance(entry, RseEntry) and isinstance(row, RseEntry):
        protocols = row.protocols if release.same_protocols(entry.protocols, row.protocols) else entry.protocols
        wanted = shared_attributes(dict(entry.attributes))
        both = ((fields.PROTOCOLS, protocols, row.protocols), (fields.ATTRIBUTES, wanted, row.attributes))
        return [Field(*one) for one in both if one[1] != one[2]]
    if isinstance(entry, ReplicaEntry) and isinstance(row, ReplicaEntry):
        values = (("path", entry.path, row.path), (fields.STATE, entry.state, row.state))
        return [Field(*one) for one in values if one[1] != one[2]]
    return []


def fields_of(entry: Optional[Entry], row: Optional[Entry]) -> list[Field]:
    """Returns the fields that differ; the whole row if one side is missing."""
    if entry is None or row is None:
        return [Field("", entry, row)]
    return compare(entry, row)


def statement_of(fact: Fact, field: Field, row: Optional[Entry]) -> Optional[Statement]:
    """Returns the statement by which somebody would publish the row's value of this field; None if
    no statement can."""
    if row is None and not field.name:
        return None if isinstance(fact, (Scope, Rse)) else Retract(fact)
    if isinstance(fact, Did) and isinstance(row, DidEntry):
        is_identity = field.name in ("", "type", "bytes", "adler32", "md5")
        return Assert(fact, row.identity) if is_identity else statement_about(fact, field.name, field.row)
    if isinstance(fact, Replica):
        if not isinstance(row, ReplicaEntry):
            return None  # its size
        return Assert(Attribute(fact, field.name), row.state) if field.name == fields.STATE else Assert(fact, row.path)
    return Assert(Attribute(fact, field.name), field.row) if field.name else Assert(fact, True)
