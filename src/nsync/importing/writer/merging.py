"""Decides the values of one DID, without I/O: from its rows, what items wrote before, and what they
ask for now.

| the row has                | then                                                              |
|----------------------------|-------------------------------------------------------------------|
| no value                   | It gets the desired one.                                          |
| a value that no item wrote | It stays.                                                         |
| a value that items wrote   | It follows a change at the source, unless another source asks for |
|                            | the old value. It goes when no item asks for it any more.         |

So a second import changes nothing, even if two items disagree.

Items remember only hashes of documents and JSON values. So if a row loses such a value, and an item
outside the batch has asked for another one, the row gets that with the next import of that item.

A value that was set here becomes the item's once its source agrees. A suspension does so only for
records, which need --republish to lift it: another Rucio would lift it without anybody's word.

A sidecar has no users. There, a value that no item remembers has come back after a restore, and
follows the source. Only another open-data state stays, since the operator may have set it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple, Optional

from nsync.core.namespace import blanks, fields
from nsync.importing.writer.desired_state import KEEP_STATE, MADE, Values
from nsync.importing.writer.items import DRAFT
from nsync.importing.writer.parts import ImportedPart, remembered
from nsync.importing.writer.rses import RECORDS


class MergedValues(NamedTuple):
    """Says what the rows of a DID get, and what its items remember."""

    changed: Values
    """The values that differ from the rows; None for one that goes."""
    stated: dict[int, Values]
    """What each item has written from now on."""
    overruled: list[tuple[int, str]]
    """The item and the key of each desired value that the rows do not get."""


def merged(
    current: Values,
    parts: Mapping[int, ImportedPart],
    desired: Mapping[int, Values],
    source: str,
    is_sidecar: bool = False,
) -> MergedValues:
    """Decides each value of a DID whose rows have the values `current`.

    `parts` has what any item wrote before, and `desired` what some items of `source` ask for now.
    Both are keyed by the id of the item.
    """
    result = MergedValues({}, {item: {} for item in desired}, [])
    for key in _keys_to_decide(parts, desired):
        in_row = remembered(key, current.get(key))
        written = {item: part.values[key] for item, part in parts.items() if key in part.values}
        asked = {item: remembered(key, values[key]) for item, values in desired.items() if key in values}

        is_recovered = is_sidecar and (key != fields.OPENDATA or in_row in asked.values())
        if in_row is None or in_row in written.values() or is_recovered:  # the importer may change it
            outside = _asked_outside_batch(written, parts, desired)
            is_pinned = _is_pinned(in_row, outside, parts, source)
            target = in_row if is_pinned else _chosen(in_row, written, asked, outside)
            stated = asked
        elif key == fields.OPENDATA and in_row == fields.SUSPENDED and source != RECORDS:
            target = in_row
            stated = {item: written[item] for item in asked if item in written}
        else:
            target = in_row
            stated = _stated_beside_local_value(in_row, written, asked)

        if target != in_row:
            result.changed[key] = _in_full(key, target, desired)
        for item, value in stated.items():
            result.stated[item][key] = value
        for item, value in asked.items():
            if value != target:
                result.overruled.append((item, key))
    return result


def _in_full(key: str, target: Any, desired: Mapping[int, Values]) -> Any:
    """Returns the value that a row gets for a remembered one; None if only its hash is known."""
    if not blanks.is_json(key):
        return target
    asked = (values[key] for values in desired.values() if key in values)
    return next((value for value in asked if remembered(key, value) == target), None)


def _keys_to_decide(parts: Mapping[int, ImportedPart], desired: Mapping[int, Values]) -> list[str]:
    """Returns the keys that the items ask for, and those that they wrote and may have dropped."""
    keys: set[str] = set()
    for item, values in desired.items():
        keys.update(values)
        if item in parts:
            keys.update(parts[item].values)
    keys.discard(MADE)  # a mark of the importer, which no row has
    return sorted(keys)


def _asked_outside_batch(
    written: Mapping[int, Any], parts: Mapping[int, ImportedPart], batch: Collection[int]
) -> dict[int, Any]:
    """Returns what the other items that still list the DID ask for: the value they wrote last."""
    return {item: value for item, value in written.items() if item not in batch and parts[item].is_listed}


def _is_pinned(in_row: Any, outside: Mapping[int, Any], parts: Mapping[int, ImportedPart], source: str) -> bool:
    """Tells whether an item of another source still asks for the value that the row has."""
    if in_row is None:
        return False
    return any(value == in_row and parts[item].source != source for item, value in outside.items())


def _stated_beside_local_value(in_row: Any, written: Mapping[int, Any], asked: Mapping[int, Any]) -> dict[int, Any]:
    """Returns what items remember of a key whose value somebody has set here.

    An item that never wrote the key remembers nothing, so the value never becomes the importer's.
    One that did remembers its old value, until its source agrees with the row.
    """
    stated = {}
    for item, value in asked.items():
        if item in written:
            stated[item] = value if value == in_row else written[item]
    return stated


def _chosen(in_row: Any, written: Mapping[int, Any], asked: Mapping[int, Any], outside: Mapping[int, Any]) -> Any:
    """Chooses among the values that items ask for. Returns None if no item asks for any."""
    for item, value in asked.items():
        if value != written.get(item):  # it has changed at the source
            return value
    candidates = [*asked.values(), *outside.values()]
    if in_row in candidates:  # or items that disagree would replace each other's value each time
        return in_row
    return candidates[0] if candidates else None


def with_state(current: Values, written: Values, desired: Values) -> Values:
    """Returns the desired values of an item's own DID, adjusted to Rucio's rules for open data.

    `current` has the values of its rows, and `written` those that the item wrote before.
    """
    in_row = current.get(fields.OPENDATA)
    state = _allowed_state(in_row, written.get(fields.OPENDATA), desired.get(fields.OPENDATA))
    with_allowed_state = {**desired, fields.OPENDATA: state}
    adjusted = {key: value for key, value in with_allowed_state.items() if value is not None}
    # Open data are closed, or peers would not get what is attached to them (R6.5).
    published = (fields.PUBLIC, fields.SUSPENDED)
    if fields.CLOSED in adjusted and (state in published or in_row in published):
        adjusted[fields.CLOSED] = True
    return adjusted


def _allowed_state(in_row: Optional[str], written: Optional[str], desired: Optional[str]) -> Optional[str]:
    """Returns the open-data state that an item may ask for, or None if it asks for none."""
    if desired == KEEP_STATE:
        if in_row is None:
            return DRAFT
        return in_row if in_row == written else None  # a state that was set here is not the item's
    if desired in (None, DRAFT) and written is not None and in_row is not None:
        if in_row == DRAFT:
            return DRAFT
        if in_row == written:  # what was PUBLIC cannot be a draft again
            return fields.SUSPENDED
    return desired
