"""Finds the values of documents and JSON keys that are in the logs and are not shown (R5.10).

    the statement                                            its value
    is void, retracted, or replaced by one that had seen it  is old
    is about a DID that is withdrawn or erased               is old
    is in effect, or concurrent with the one in effect       stays
    is what readers get in place of a grantee's value        stays

The parts of a large value are never retracted. They are old unless a value that stays needs them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from nsync.core.catalogue import large_fields
from nsync.core.catalogue.readings import SlotReader
from nsync.core.catalogue.state import DidStatements
from nsync.core.log.branches import LogPosition
from nsync.core.namespace import blanks, fields, large_values
from nsync.core.namespace.keys import Attribute, Did, Key, did_of
from nsync.crdt import Slot
from nsync.crdt.clock import Stamp
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.records.rows import is_cited, is_of_publisher
from nsync.store.redaction import fingerprints
from nsync.store.sql.queries import chunks


class StatementAt(NamedTuple):
    """Names a statement by the position of its op, and its wire key."""

    position: LogPosition
    key: Any

    @property
    def did(self) -> Did:
        """Returns the DID, if the statement is about a field of one."""
        return Did(*self.key[3:])


class OldValue(NamedTuple):
    """Describes a statement whose value may be removed."""

    at: StatementAt
    stamp: Stamp
    field: str
    """The field that has had the value; empty for a part of a large value."""
    fingerprint: bytes


def of(catalogue: Catalogue, dids: Collection[Did]) -> Iterator[OldValue]:
    """Yields the old values of `dids` that the applied logs still have."""
    for some in map(set, chunks(sorted(dids))):
        staying: set[StatementAt] = set()
        for did, about in catalogue.about(some).items():
            staying.update(_staying(catalogue, did, about))
        for position, op in catalogue.statements.ops(catalogue.statements.ever_about(some)):
            for key, value in op.values.items():
                at = StatementAt(position, key)
                if value is not None and blanks.blank(key, value) != value and at.did in some and at not in staying:
                    yield OldValue(at, op.stamp, fingerprints.field_of(key, value), fingerprints.of(key, value))


def by_field(values: Iterable[OldValue], wanted: Iterable[Attribute]) -> dict[Attribute, list[OldValue]]:
    """Returns the `values` of each field in `wanted` that has some, including parts."""
    owners = {}
    for key in wanted:
        owners[key.fact, key.field] = owners[key.fact, large_values.large_field(key.field)] = key
    found: dict[Attribute, list[OldValue]] = {}
    for value in values:
        name = value.field or value.at.key[1].rpartition(".")[0]  # a part ends with its number
        if (owner := owners.get((value.at.did, name))) is not None:
            found.setdefault(owner, []).append(value)
    return found


def ever_stated(catalogue: Catalogue, dids: Collection[Did]) -> set[str]:
    """Returns the documents and JSON keys to which a log has given a value for one of `dids`."""
    stated = set()
    for some in map(set, chunks(sorted(dids))):
        for _, op in catalogue.statements.ops(catalogue.statements.ever_about(some)):
            for key, value in op.values.items():
                if key[0] == fields.ATTRIBUTE and key[2:] in some:
                    stated.add(fingerprints.field_of(key, value))
    return stated - {""}


def concurrent(catalogue: Catalogue, dids: Collection[Did]) -> Iterator[Attribute]:
    """Yields the fields of `dids` with a value that is not the shown one, and still stays."""
    for some in chunks(sorted(dids)):
        for did, about in catalogue.about(some).items():
            for key, slots in _in_effect(catalogue, did, about).items():
                if len({slot.value for slot in slots}) > 1:
                    yield key


def _in_effect(catalogue: Catalogue, did: Did, about: DidStatements) -> dict[Attribute, list[Slot]]:
    """Returns the statements in effect about the document and each JSON key of a DID."""
    reader = SlotReader(catalogue.rulings)
    if not reader.standing(did, about.slots.get(did, ())):
        return {}
    with_large_values, _ = large_fields.merged(reader, did, about)
    in_effect = {}
    for key, slots in {**about.slots, **with_large_values}.items():
        if isinstance(key, Attribute) and key.fact == did and blanks.is_json(key.field):
            in_effect[key] = list(reader.current(key, slots))
            if is_cited(key.field):
                in_effect[key] += reader.current(key, [slot for slot in slots if is_of_publisher(catalogue, did, slot)])
    return in_effect


def _staying(catalogue: Catalogue, did: Did, about: DidStatements) -> Iterator[StatementAt]:
    """Yields the statements in effect, with those that carry their large values."""
    for key, slots in _in_effect(catalogue, did, about).items():
        yield from (_at(key, slot) for slot in slots)
        naming_key, dots = Attribute(did, large_values.large_field(key.field)), {slot.dot for slot in slots}
        for naming in about.slots.get(naming_key, ()):
            if naming.dot in dots and (large := large_values.named_by(naming_key.field, naming.value)) is not None:
                yield _at(naming_key, naming)
                yield from _parts(naming_key, large, about.slots)


def _parts(
    naming: Attribute, large: large_values.LargeValue, slots: Mapping[Key, Sequence[Slot]]
) -> Iterator[StatementAt]:
    for number in range(large.parts):
        key = Attribute(did_of(naming.fact), f"{naming.field}.{number}")
        for slot in slots.get(key, ()):
            if type(slot.value) is tuple and slot.value[:1] == (large.digest,):
                yield _at(key, slot)


def _at(key: Attribute, slot: Slot) -> StatementAt:
    wire = (fields.ATTRIBUTE, key.field, *key.fact)
    return StatementAt(LogPosition(slot.dot.branch, slot.dot.seq), wire)
