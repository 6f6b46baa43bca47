"""Puts the difference between two versions of the charter into words (R5.1).

The words come from a comparison of every field, so a version can change nothing that they leave
out. A field without words of its own is shown as JSON. Anybody may have written the texts in a
proposal, so each is quoted unless it is plain.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, Optional

from nsync.core.charter.documents import Document
from nsync.core.charter.prefixes import ListedEntry, entries_of
from nsync.core.charter.roots import HEIR, STOLEN
from nsync.wording import quoted

_OF_EACH_VERSION = ("version", "previous", "federation", "organisations")
"""The fields of a charter that name its place in the line, and the one that has the entries."""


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
    found = []
    for name, entry in new.items():
        if name not in old:
            found.append(CharterDifference(name, _admission(entry)))
        elif clauses := list(_clauses(old[name], entry, _ENTRY_FIELDS)):
            found.append(CharterDifference(name, clauses, "left" in entry and "left" not in old[name]))
    found += [CharterDifference(name, ["be erased from the charter"]) for name in old if name not in new]
    general = list(_clauses(_outside_entries(before), _outside_entries(after), {}))
    if [*new][: len(old)] != [*old]:
        general.append(f"list the organisations in the order {', '.join(new)}")
    if general:
        found.append(CharterDifference(None, general))
    return found


def is_same(entry: ListedEntry, other: ListedEntry) -> bool:
    """Tells whether two entries are written alike."""
    return not any(_clauses(entry, other, {}))


def _outside_entries(charter: Document) -> dict[str, Any]:
    return {field: value for field, value in charter.body.items() if field not in _OF_EACH_VERSION}


def _admission(entry: ListedEntry) -> list[str]:
    said = {field: entry[field] for field in ("name", "scopes", "dois", "roots") if field in entry}
    joining = (
        f"join, with the scopes {_listed(entry['scopes'])}; DOI prefixes {_listed(entry.get('dois', ()))};"
        f" root keys {_listed(entry['roots'])}"
    )
    return [joining, *_clauses({**said, "threshold": 1}, entry, _ENTRY_FIELDS)]


_Words = Callable[[Any, Any], list[str]]
"""Says how a field changes from one value to another. A missing field has the value None. It
returns nothing for a change that it has no words for."""


def _clauses(before: Mapping[str, Any], after: Mapping[str, Any], words: Mapping[str, _Words]) -> Iterator[str]:
    for field in dict.fromkeys([*words, *sorted({*before, *after})]):
        if _written(before, field) == _written(after, field):
            continue
        if field in words and (clauses := words[field](before.get(field), after.get(field))):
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
    clauses = [f"leave, with only this of its logs staying valid: {', '.join(logs) or 'nothing'}"]
    for key in left:
        clauses += _clauses({"key": key["key"], "ends": key["ends"]}, key, {})
    return clauses


def _valid_part(ends: Iterable[Sequence[Any]]) -> str:
    places = [quoted(f"{seq}:{hash_}") for seq, hash_ in ends]
    return f"up to {' and '.join(places)}" if places else "not at all"


def _items(singular: str, plural: str, before: Any, after: Any) -> list[str]:
    old, new = set(before or ()), set(after or ())
    return [
        f"{verb} the {plural if len(values) > 1 else singular} {_listed(sorted(values))}"
        for verb, values in (("add", new - old), ("remove", old - new))
        if values
    ]


def _threshold(before: int, after: int) -> list[str]:
    return [f"sign with {after} of its root keys, instead of {before}"]


def _heir(_: Any, heir: Any) -> list[str]:
    return [f"record that {quoted(heir)} is the heir"] if isinstance(heir, str) else []


def _theft(_: Any, is_stolen: Any) -> list[str]:
    return ["record that a root key was stolen"] if is_stolen is True else []


_ENTRY_FIELDS: Mapping[str, _Words] = {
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
