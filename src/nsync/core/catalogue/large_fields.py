"""Reads a field and its large values as one register (R3.8).

The statement that names a large value counts as an Assert of the field itself. So a later small
value or a Retract replaces it, also one of a node that knows no large values.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any, Optional

from nsync.core.catalogue.entries import Conflict
from nsync.core.catalogue.readings import Side, SlotReader
from nsync.core.catalogue.state import DidStatements, State
from nsync.core.namespace import fields, large_values
from nsync.core.namespace.keys import Attribute, Did, Key, did_of
from nsync.crdt import Slot, latest_per_instance

RULE = "a large value counts only if all its parts are there"  # R3.8


def merged(
    reader: SlotReader, did: Did, about: DidStatements, shown_document: Optional[str] = None
) -> tuple[dict[Key, Sequence[Slot]], list[Conflict]]:
    """Returns the slots of each field of `did` that has a large value, with the text as its value.
    Also returns a conflict for each large value that is not whole. `shown_document` is the
    open-data document that is shown so far, and so is not validated again."""
    slots_by_field: dict[Key, Sequence[Slot]] = {}
    conflicts = []
    for key, slots in about.slots.items():
        if not isinstance(key, Attribute) or not key.field.startswith(fields.LARGE_PREFIX) or key.fact != did:
            continue
        for slot in slots:
            large = large_values.named_by(key.field, slot.value)  # None for a part, or a Retract
            if large is None or _is_of_a_removed_did(reader, did, about, slot):
                continue
            field = Attribute(did, large.field)
            field_slots = slots_by_field.get(field, about.slots.get(field, ()))
            # This comes before the parts are joined: a replaced value causes no conflict.
            if _is_replaced(reader, slot, field_slots):
                continue
            text = large_values.joined(large, partial(_values, reader, about, did, slot), shown_document)
            if text is None:
                conflicts.append(_conflict(reader, field, slot))
            else:
                with_large = [*field_slots, slot._replace(value=text)]
                slots_by_field[field] = latest_per_instance(with_large, reader.past, partial(_same, reader))
    return slots_by_field, conflicts


def _is_replaced(reader: SlotReader, slot: Slot, field_slots: Sequence[Slot]) -> bool:
    """Tells whether the instance of `slot` has made one of `field_slots` after it."""
    return any(_same(reader, other, slot) and reader.saw(other, slot) for other in field_slots)


def slots_of(state: State, reader: SlotReader, keys: Collection[Key]) -> Mapping[Key, Sequence[Slot]]:
    """Returns the effective slots of each of `keys` that has any, large values included."""
    large_keys = {
        Attribute(key.fact, large_values.large_field(key.field))
        for key in keys
        if isinstance(key, Attribute) and key.fact_tag == fields.DID and large_values.can_be_large(key.field)
    }
    slots = dict(state.slots([*keys, *large_keys]))
    # The parts are read only of DIDs that have a large value.
    dids = set()
    for large_key in large_keys:
        if slots.pop(large_key, None):
            dids.add(did_of(large_key.fact))
    if dids:
        for did, about in state.about(dids).items():
            with_large_values, _ = merged(reader, did, about)
            slots.update(with_large_values)
    return slots


def _is_of_a_removed_did(reader: SlotReader, did: Did, about: DidStatements, slot: Slot) -> bool:
    """Tells whether the DID was made again since. A node that knows no large values does not
    retract them with their DID, and the new one must not inherit them."""
    claims = reader.standing(did, about.slots.get(did, ()))
    is_again = (any(claim.value == first.value for first in about.claims) for claim in claims)
    return all(reader.saw(claim, slot) for claim in claims) and all(is_again)


def _values(reader: SlotReader, about: DidStatements, did: Did, head: Slot, field: str) -> list[Any]:
    """Returns what the instance that made the statement `head` states about a field."""
    return [slot.value for slot in about.slots.get(Attribute(did, field), ()) if _same(reader, slot, head)]


def _same(reader: SlotReader, one: Slot, other: Slot) -> bool:
    return reader.name(one.dot.author) == reader.name(other.dot.author)


def _conflict(reader: SlotReader, field: Attribute, slot: Slot) -> Conflict:
    author = reader.name(slot.dot.author)
    loser = Side(slot, f"a value of {field.field} that is not whole, or not valid")
    return reader.conflict(RULE, "the value before", loser, f"{author} sets {field} again")
