"""Derives the entries of DIDs: identity, state, names and metadata (R3.5, R3.6, R6.5,
R6.6)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple, Optional

from nsync.core.catalogue import identity, large_fields, opendata
from nsync.core.catalogue.entries import Conflict, DidEntry
from nsync.core.catalogue.opendata import UNIQUE_FIELDS, NameClaim, UniqueName
from nsync.core.catalogue.readings import SlotReader
from nsync.core.catalogue.state import CatalogueUpdate, DidStatements
from nsync.core.namespace import codec, fields
from nsync.core.namespace.keys import Attribute, Did, Key
from nsync.crdt import Slot

META_FIELDS_MAX = 1000
"""How many metadata fields an entry shows. An entry is read and written as a whole."""
META_BYTES_MAX = 1 << 20
"""How many encoded bytes these fields may have together."""
META_RULE = f"a DID shows at most {META_FIELDS_MAX} metadata fields, with {META_BYTES_MAX} bytes in all"

_PLAIN = (fields.OPENDATA_META, fields.MONOTONIC, fields.HIDDEN, fields.OBSOLETE)
_OF_CONTENT = ("events",)
"""Metadata columns that follow from the content of a collection, and are never taken from a
statement there (R6.7)."""


class _DidReading(NamedTuple):
    """The entry of a DID without unique names and content, its conflicts, and the statements
    by which it claims names."""

    entry: Optional[DidEntry]
    conflicts: list[Conflict]
    claims_by_field: Mapping[str, Slot]


_NOT_SHOWN = _DidReading(None, [], {})


def derive_dids(update: CatalogueUpdate, dids: set[Did]) -> None:
    """Derives the entries of `dids`, and of the DIDs that gain or lose a unique name by this."""
    rivals, rivals_of_rivals = _load_with_rivals(update, dids)
    readings = {}
    claims: dict[UniqueName, list[NameClaim]] = {}
    for did in [*dids, *rivals, *rivals_of_rivals]:
        readings[did] = _read_did(update.reader, did, update.statements[did], update.did_entry_before(did))
        for field, slot in readings[did].claims_by_field.items():
            claims.setdefault(opendata.unique_name(field, slot.value), []).append(NameClaim(did, slot))

    winners = {}
    for (field, value), name_claims in claims.items():
        winners[field, value] = opendata.winning_claim(update.reader, field, name_claims)
    for did in [*dids, *rivals]:
        _put(update, did, readings[did], winners)


def _load_with_rivals(update: CatalogueUpdate, dids: set[Did]) -> tuple[set[Did], set[Did]]:
    """Loads the statements and entries of `dids` and of two more sets, which it returns.

    The rivals claim a name that one of `dids` claims or has shown so far, so their entries may
    change. The second set competes with the rivals for their other names. Its entries do not
    change, but its claims decide what the rivals show.
    """
    names = _load_names(update, dids)
    update.load_entries(dids)
    names.update(name for did in dids for name in _shown_names(update.did_entry_before(did)))

    rivals = _claimants(update, names, dids)
    update.load_entries(rivals)
    other_names = _load_names(update, rivals) - names

    rivals_of_rivals = _claimants(update, other_names, dids | rivals)
    _load_names(update, rivals_of_rivals)
    update.load_entries(rivals_of_rivals)
    return rivals, rivals_of_rivals


def _claimants(update: CatalogueUpdate, names: Collection[UniqueName], besides: Collection[Did]) -> set[Did]:
    return set(update.state.claimants(names)).difference(besides) if names else set()


def _load_names(update: CatalogueUpdate, dids: Collection[Did]) -> set[UniqueName]:
    """Reads all statements about `dids`, and returns the unique names that they claim."""
    update.load_statements(dids)
    attributes = (
        (key, slots)
        for did in dids
        for key, slots in update.statements[did].slots.items()
        if key[0] == fields.ATTRIBUTE
    )
    names = (opendata.claimed_name(key, slot.value) for key, slots in attributes for slot in slots if not slot.retract)
    return {name for name in names if name is not None}


def _shown_names(entry: Optional[DidEntry]) -> list[UniqueName]:
    shown = ((fields.DOI, entry.doi), (fields.RECORD, entry.record)) if entry is not None else ()
    return [opendata.unique_name(field, value) for field, value in shown if value is not None]


def _put(update: CatalogueUpdate, did: Did, reading: _DidReading, winners: Mapping[UniqueName, NameClaim]) -> None:
    """Puts the entry of a DID into the update, with each unique name that it has won, and with a
    conflict for each one that it has lost."""
    entry, conflicts = reading.entry, reading.conflicts
    if entry is not None:
        for field, slot in reading.claims_by_field.items():
            winner = winners[opendata.unique_name(field, slot.value)]
            if winner.did == did:
                entry = entry._replace(**{field: slot.value})
            else:
                lost = opendata.name_conflict(update.reader, field, winner, NameClaim(did, slot))
                conflicts = sorted([*conflicts, lost])
        # The content of a container follows from its attachments, which may not be derived again.
        before = update.did_entry_before(did)
        if before is not None and before.content and before.identity == entry.identity:
            entry = entry._replace(content=before.content)
    update.put(did, entry, conflicts)


def _read_did(reader: SlotReader, did: Did, about: DidStatements, before: Optional[DidEntry]) -> _DidReading:
    """Reads all that the statements about one DID decide alone: its identity and its fields."""
    standing_slots = reader.standing(did, about.slots.get(did, ()))
    if not standing_slots:
        return _NOT_SHOWN
    first = identity.first_claim(reader, did, about.claims)
    is_only_claim = len(standing_slots) == 1 and standing_slots[0] == first
    conflicts = [] if is_only_claim else identity.conflicts(reader, did, first, standing_slots)
    closed = None if first.value.type == fields.FILE else False
    entry = DidEntry(first.value, reader.name(first.dot.author), closed, None, None)

    attributes = {
        key: slots for key, slots in about.slots.items() if key[0] == fields.ATTRIBUTE and key[2] == fields.DID
    }
    if not attributes:
        return _DidReading(entry, conflicts, {})
    shown_document = None if before is None else before.opendata_meta
    with_large_values, large_conflicts = large_fields.merged(reader, did, about, shown_document)
    return _with_attributes(reader, did, entry, {**attributes, **with_large_values}, conflicts + large_conflicts)


def _with_attributes(
    reader: SlotReader, did: Did, entry: DidEntry, about: Mapping[Key, Sequence[Slot]], conflicts: list[Conflict]
) -> _DidReading:
    """Adds the values of the fields in `about` to `entry`, and their conflicts to `conflicts`."""
    # The state comes first, since it also closes a collection (R6.5).
    state, field_conflicts = opendata.state(reader, did, about.get(Attribute(did, fields.OPENDATA), ()))
    is_collection = entry.closed is not None
    if is_collection:
        closed, close_conflicts = opendata.closed(reader, did, about.get(Attribute(did, fields.CLOSED), ()), state)
        entry = entry._replace(closed=closed)
        field_conflicts += close_conflicts
        inventory_key = Attribute(did, fields.INVENTORY)
        if (stated := reader.value(inventory_key, about.get(inventory_key, ()))) is not None:
            entry = entry._replace(inventory=fields.inventory_in(stated.value))

    plain_values: dict[str, Any] = {}
    meta: dict[str, Any] = {}
    claims_by_field: dict[str, Slot] = {}
    for key, slots in about.items():
        if not isinstance(key, Attribute) or not _is_read(key.field, entry):
            continue
        chosen, value_conflicts = reader.attribute(key, slots)
        field_conflicts += value_conflicts
        if chosen is None:
            continue
        if key.field in UNIQUE_FIELDS:
            claims_by_field[key.field] = chosen  # another DID may win this name
        elif key.field in _PLAIN:
            plain_values[key.field] = chosen.value
        else:
            meta[key.field] = chosen.value

    shown_meta, limit_conflicts = _within_limit(did, meta)
    entry = entry._replace(opendata=state, meta=shown_meta, **plain_values)
    return _DidReading(entry, sorted([*conflicts, *field_conflicts, *limit_conflicts]), claims_by_field)


def _within_limit(did: Did, meta: Mapping[str, Any]) -> tuple[tuple[tuple[str, Any], ...], list[Conflict]]:
    """Returns as many fields as an entry may show, in the order of their names, and a conflict if
    there are more."""
    pairs = sorted(meta.items())
    total_sizes = list(accumulate(len(codec.pack(pair)) for pair in pairs[:META_FIELDS_MAX]))
    count = bisect_right(total_sizes, META_BYTES_MAX)
    if len(pairs) == count:
        return tuple(pairs), []
    first_left_out, _ = pairs[count]
    winner, loser = f"the first {count} by name", f"{len(pairs) - count} more, from {first_left_out} on"
    return tuple(pairs[:count]), [Conflict(META_RULE, winner, loser, f"unset some of the metadata of {did}")]


def _is_read(field: str, entry: DidEntry) -> bool:
    """Tells whether this version shows the newest value of `field`."""
    if field in _OF_CONTENT and entry.closed is not None:
        return False
    return field in UNIQUE_FIELDS or field in _PLAIN or field in fields.METADATA or field.startswith(fields.JSON_PREFIX)
