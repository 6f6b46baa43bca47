"""Describes the difference between two versions of the charter, for those who vote (R5.1).

The description comes from a comparison of every field, so a version can change nothing that it
leaves out. A field without a phrase of its own is shown as JSON. Anybody may have written the texts
in a proposal, so each is quoted unless it is plain.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, Optional

from nsync.common.wording import counted, quoted
from nsync.core.charter import redactions
from nsync.core.charter.documents import Document
from nsync.core.charter.prefixes import ListedEntry, entries_of
from nsync.core.charter.roots import HEIR, STOLEN

_OF_EACH_VERSION = ("version", "previous", "federation", "organisations")
"""The fields of a charter that name its position in the line, and the one that has the entries."""


class CharterDifference(NamedTuple):
    """Holds what a version changes in the entry of one organisation, or outside the entries."""

    organisation: Optional[str]
    clauses: Sequence[str]
    """Each completes "It wants to"."""
    is_departure: bool = False

    def describe(self, proposers: Sequence[str]) -> str:
        """Returns a sentence. `proposers` are the members that have signed this change."""
        name, what, who = self.organisation, "; ".join(self.clauses), " and ".join(proposers) or "a member"
        if name is None:
            return f"{who} proposed to {what}"
        if name in proposers:
            return f"{name} wants to {what}"
        if self.is_departure:
            return f"{name} is to be EXPELLED, as {who} proposed: it has to {what}"
        return f"{who} proposed for {name} to {what}"


def between(before: Document, after: Document) -> list[CharterDifference]:
    """Returns all that the version `after` changes."""
    old, new = entries_of(before), entries_of(after)
    differences = []
    for name, entry in new.items():
        if name not in old:
            differences.append(CharterDifference(name, _admission(entry)))
        elif clauses := list(_clauses(old[name], entry, _ENTRY_FIELDS)):
            is_departure = "left" in entry and "left" not in old[name]
            differences.append(CharterDifference(name, clauses, is_departure))
    for name in old:
        if name not in new:
            differences.append(CharterDifference(name, ["be erased from the charter"]))

    general_clauses = list(_clauses(_outside_entries(before), _outside_entries(after), {}))
    if (order := after.order) is not None and order != before.order:
        general_clauses.append(_redaction(order))
    keeps_order = list(new)[: len(old)] == list(old)  # newcomers are appended
    if not keeps_order:
        general_clauses.append(f"list the organisations in the order {', '.join(new)}")
    if general_clauses:
        differences.append(CharterDifference(None, general_clauses))
    return differences


def _redaction(order: redactions.Order) -> str:
    if not order.redactions:
        return f"cancel the last redaction of {quoted(order.home)}, and remove nothing"
    segments = counted(len(order.redactions), "segment")
    return f"REDACT old values of {quoted(order.home)} for ever, in {segments} of the logs"


def is_same(entry: ListedEntry, other: ListedEntry) -> bool:
    """Tells whether two entries are written alike."""
    return not any(_clauses(entry, other, {}))


def _outside_entries(charter: Document) -> dict[str, Any]:
    """Leaves out an order of redaction, which stays in effect if a later version lacks it."""
    described = _OF_EACH_VERSION if charter.order is None else (*_OF_EACH_VERSION, redactions.FIELD)
    return {field: value for field, value in charter.body.items() if field not in described}


def _admission(entry: ListedEntry) -> list[str]:
    """Describes the entry of a newcomer. Fields beyond the usual ones get clauses of their own."""
    described = {field: entry[field] for field in ("name", "scopes", "dois", "roots") if field in entry}
    joining = (
        f"join, with the scopes {_listed(entry['scopes'])}; DOI prefixes {_listed(entry.get('dois', ()))};"
        f" root keys {_listed(entry['roots'])}"
    )
    return [joining, *_clauses({**described, "threshold": 1}, entry, _ENTRY_FIELDS)]


_Describer = Callable[[Any, Any], list[str]]
"""Says how a field changes from one value to another. A missing field has the value None. It
returns nothing for a change that it cannot describe."""


def _clauses(
    before: Mapping[str, Any], after: Mapping[str, Any], describers: Mapping[str, _Describer]
) -> Iterator[str]:
    """Yields a clause for each field that differs: first for those that have `describers`, and then
    for the others, as JSON."""
    for field in dict.fromkeys([*describers, *sorted({*before, *after})]):
        if _written(before, field) == _written(after, field):
            continue
        if field in describers and (clauses := describers[field](before.get(field), after.get(field))):
            yield from clauses
        elif field in after:
            yield f"set the field {json.dumps(field)} to {_written(after, field)}"
        else:
            yield f"remove the field {json.dumps(field)}"


def _written(fields: Mapping[str, Any], field: str) -> Optional[str]:
    """Returns a value as it is signed. Python itself would take 1, 1.0 and true for the same."""
    return json.dumps(fields[field], sort_keys=True) if field in fields else None


# ---- the fields of an entry


def _departure(_: Any, left: Any) -> list[str]:
    if left is None:
        return []
    logs = [f"key {quoted(key['key'])} {_valid_part(key['ends'])}" for key in left]
    clauses = [f"leave, and its logs stay valid only up to these positions: {', '.join(logs) or 'nothing'}"]
    for key in left:
        clauses += _clauses({"key": key["key"], "ends": key["ends"]}, key, {})
    return clauses


def _valid_part(ends: Iterable[Sequence[Any]]) -> str:
    positions = [quoted(f"{seq}:{hash_}") for seq, hash_ in ends]
    return f"up to {' and '.join(positions)}" if positions else "not at all"


def _items(singular: str, plural: str, before: Any, after: Any) -> list[str]:
    """Says which items a list gains and loses."""
    old, new = set(before or ()), set(after or ())
    clauses = []
    for verb, values in (("add", new - old), ("remove", old - new)):
        if values:
            noun = plural if len(values) > 1 else singular
            clauses.append(f"{verb} the {noun} {_listed(sorted(values))}")
    return clauses


def _threshold(before: int, after: int) -> list[str]:
    return [f"sign with {after} of its root keys, instead of {before}"]


def _heir(_: Any, heir: Any) -> list[str]:
    return [f"record that {quoted(heir)} is the heir"] if isinstance(heir, str) else []


def _theft(_: Any, is_stolen: Any) -> list[str]:
    return ["record that a root key was stolen"] if is_stolen is True else []


_ENTRY_FIELDS: Mapping[str, _Describer] = {
    "left": _departure,
    "scopes": partial(_items, "scope prefix", "scope prefixes"),
    "dois": partial(_items, "DOI prefix", "DOI prefixes"),
    "roots": partial(_items, "root key", "root keys"),
    "threshold": _threshold,
    HEIR: _heir,
    STOLEN: _theft,
}


def _listed(texts: Iterable[str]) -> str:
    return ", ".join(map(quoted, texts)) or "(none)"
