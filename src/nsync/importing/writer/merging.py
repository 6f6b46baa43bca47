"""Decides the values of one DID: from its rows, what items wrote before, and what they want now.
Pure.

| the row has                | then                                                              |
|----------------------------|-------------------------------------------------------------------|
| no value                   | It gets the wanted one.                                           |
| a value that no item wrote | It stays.                                                         |
| a value that items wrote   | It follows a change at the source, unless another source wants    |
|                            | the old value. It goes when no item wants it any more.            |

So a second run changes nothing, even if two items disagree.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from nsync.core.namespace import fields
from nsync.importing.writer.desired_state import MADE, Values
from nsync.importing.writer.items import DRAFT
from nsync.importing.writer.parts import ImportedPart


class MergedValues(NamedTuple):
    """Says what the rows of a DID get, and what its items remember."""

    changed: Values
    """The values that differ from the rows; None for one that goes."""
    stated: dict[int, Values]
    """What each item has written from now on."""
    left: list[tuple[int, str]]
    """The items and keys whose wishes the rows do not follow."""


def merged(row: Values, parts: Mapping[int, ImportedPart], wishes: Mapping[int, Values], source: str) -> MergedValues:
    """Returns the values of a DID that has the values `row`. `wishes`: those of some items of
    `source`, by their ids."""
    found = MergedValues({}, {item: {} for item in wishes}, [])
    keys = {key for item, values in wishes.items() for key in (*values, *(parts[item].values if item in parts else ()))}
    for key in sorted(keys - {MADE}):
        now = row.get(key)
        before = {item: part.values[key] for item, part in parts.items() if key in part.values}
        wanted = {item: values[key] for item, values in wishes.items() if key in values}
        if now is None or now in before.values():
            others = {item: before[item] for item in before if item not in wishes and parts[item].is_listed}
            is_pinned = any(value == now and parts[item].source != source for item, value in others.items())
            target = now if is_pinned and now is not None else _chosen(now, before, wanted, others)
            stated = wanted
        else:
            target = now
            stated = {item: value if value == now else before[item] for item, value in wanted.items() if item in before}
        if target != now:
            found.changed[key] = target
        for item, value in stated.items():
            found.stated[item][key] = value
        found.left.extend((item, key) for item, value in wanted.items() if value != target)
    return found


def _chosen(now: Any, before: Mapping[int, Any], wanted: Mapping[int, Any], others: Mapping[int, Any]) -> Any:
    news = [value for item, value in wanted.items() if value != before.get(item)]
    remaining = [*wanted.values(), *others.values()]
    return next(iter(news or ([now] if now in remaining else remaining)), None)


def with_state(row: Values, before: Values, wish: Values) -> Values:
    """Returns what an item wants of its own DID, within Rucio's rules for open data.

    What was PUBLIC cannot be a draft again, so it is suspended instead. Open data are closed, or
    peers would not get what is attached to them (R6.5).
    """
    now, wrote, state = row.get(fields.OPENDATA), before.get(fields.OPENDATA), wish.get(fields.OPENDATA)
    if state == "":
        state = now or DRAFT if now is None or now == wrote else None
    elif state in (None, DRAFT) and wrote is not None and now is not None:
        state = DRAFT if now == DRAFT else fields.SUSPENDED if now == wrote else state
    found = {key: value for key, value in {**wish, fields.OPENDATA: state}.items() if value is not None}
    if fields.CLOSED in found and not {state, now}.isdisjoint((fields.PUBLIC, fields.SUSPENDED)):
        found[fields.CLOSED] = True
    return found
