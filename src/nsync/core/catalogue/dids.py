"""Derives the entries of DIDs: identity, state, names and metadata (R3.5, R3.6, R6.5,
R6.6)."""

from __future__ import annotations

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
    """Holds the entry of a DID without unique names and content, its conflicts, and the statements
    by which it claims names."""

    entry: Optional[DidEntry]
    conflicts: list[Conflict]
    claims_by_field: Mapping[str, Slot]


_NOT_SHOWN = _DidReading(None, [], {})


def derive_dids(update: CatalogueUpdate, dids: set[Did]) -> None:
    """Derives the entries of `dids`, and of the DIDs that gain or lose a unique name by this."""
    names = _load_names(update, dids)
    update.load_entries(dids)
    names.update(name for did in dids for name in _shown_names(update.did_entry_before(did)))
    rivals = _claimants(update, names, dids)
    update.load_entries(rivals)
    others = _claimants(
        update, _load_names(update, rivals) - names, dids | rivals
    )  # they compete with the rivals for other names
    _load_names(update, others)
    update.load_entries(others)
    claims: dict[UniqueName, list[NameClaim]] = {}
    found = {}
    for did in [*dids, *rivals, *others]:
        found[did] = _read_did(update.reader, did, update.statements[did], update.did_entry_before(did))
        for field, slot in found[did].claims_by_field.items():
            claims.setdefault(opendata.unique_name(field, slot.value), []).append(NameClaim(did, slot))
    winners = {name: opendata.winning_claim(update.reader, name[0], claimed) for name, claimed in claims.items()}
    for did in [*dids, *rivals]:
        _put(update, did, found[did], winners)


def _claimants(update: CatalogueUpdate, names: Collection[UniqueName], known: Collection[Did]) -> set[Did]:
    return set(update.state.claimants(names)).difference(known) if names else set()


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


def _put(update: CatalogueUpdate, did: Did, found: _DidReading, winners: Mapping[UniqueName, NameClaim]) -> None:
    entry, conflicts = found.entry, found.conflicts
    if entry is not None:
        for field, slot in found.claims_by_field.items():
            winner = winners[opendata.unique_name(field, slot.value)]
            if winner.did == did:
                entry = entry._replace(**{field: slot.value})
            else:
                conflicts = sorted(
                    [*conflicts, opendata.name_conflict(update.reader, field, winner, NameClaim(did, slot))]
                )
        before = update.did_entry_before(did)
        if before is not None and before.content and before.identity == entry.identity:
            entry = entry._replace(content=before.content)
    update.put(did, entry, conflicts)


def _read_did(reader: SlotReader, did: Did, about: DidStatements, before: Optional[DidEntry]) -> _DidReading:
    standing_slots = reader.standing(did, about.slots.get(did, ()))
    if not standing_slots:
        return _NOT_SHOWN
    first = identity.first_claim(reader, did, about.claims)
    conflicts = (
        identity.conflicts(reader, did, first, standing_slots)
        if len(standing_slots) > 1 or standing_slots[0] != first
        else []
    )
    closed = None if first.value.type == fields.FILE else False
    entry = DidEntry(first.value, reader.name(first.dot.author), closed, None, None)
    attributes = {
        key: slots for key, slots in about.slots.items() if key[0] == fields.ATTRIBUTE and key[2] == fields.DID
    }
    if not attributes:
        return _DidReading(entry, conflicts, {})
    large, broken = large_fields.merged(reader, did, about, None if before is None else before.opendata_meta)
    return _with_attributes(reader, did, entry, {**attributes, **large}, conflicts + broken)


def _with_attributes(
    reader: SlotReader, did: Did, entry: DidEntry, about: Mapping[Key, Sequence[Slot]], conflicts: list[Conflict]
) -> _DidReading:
    state, found = opendata.state(reader, did, about.get(Attribute(did, fields.OPENDATA), ()))
    if entry.closed is not None:
        closed, conflicts_here = opendata.closed(reader, did, about.get(Attribute(did, fields.CLOSED), ()), state)
        entry, found = entry._replace(closed=closed), found + conflicts_here
        inventory = Attribute(did, fields.INVENTORY)
        if (stated := reader.value(inventory, about.get(inventory, ()))) is not None:
            entry = entry._replace(inventory=fields.inventory_in(stated.value))
    values: dict[str, Any] = {}
    meta: dict[str, Any] = {}
    claims_by_field: dict[str, Slot] = {}
    for key, slots in about.items():
        if not isinstance(key, Attribute) or not _is_read(key.field, entry):
            continue
        chosen, conflicts_here = reader.attribute(key, slots)
        found += conflicts_here
        if chosen is not None and key.field in UNIQUE_FIELDS:
            claims_by_field[key.field] = chosen
        elif chosen is not None:
            (values if key.field in _PLAIN else meta)[key.field] = chosen.value
    shown, cut = _within_limit(did, meta)
    return _DidReading(
        entry._replace(opendata=state, meta=shown, **values), sorted([*conflicts, *found, *cut]), claims_by_field
    )


def _within_limit(did: Did, meta: Mapping[str, Any]) -> tuple[tuple[tuple[str, Any], ...], list[Conflict]]:
    pairs = sorted(meta.items())
    sizes = accumulate(len(codec.pack(pair)) for pair in pairs[:META_FIELDS_MAX])
    count = sum(size <= META_BYTES_MAX for size in sizes)
    if len(pairs) == count:
        return tuple(pairs), []
    winner, loser = f"the first {count} by name", f"{len(pairs) - count} more, from {pairs[count][0]} on"
    return tuple(pairs[:count]), [Conflict(META_RULE, winner, loser, f"retract some of the metadata of {did}")]


def _is_read(field: str, entry: DidEntry) -> bool:
    """Tells whether this version shows the newest value of `field`."""
    if field in _OF_CONTENT and entry.closed is not None:
        return False
    return field in UNIQUE_FIELDS or field in _PLAIN or field in fields.METADATA or field.startswith(fields.JSON_PREFIX)
