"""Tells which values stay in this Rucio until the operator has decided about their key (R7.28).

A value is *suspect* if:

    it is in                          and
    --------------------------------  ---------------------------------------------------------
    a JSON key or a text column       it looks personal, apart from the texts that are released
    those, any column, or a document  a pattern of `private_metadata` is probably a slip of its key,
                                      or names a key within it

It is *doubtful* if it is also new: the catalogue does not show it. The answer needs only the row,
its entry and the operator's decisions. So it never depends on other rows, and Rucio's server can
give it before the node has seen the row.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Any, NamedTuple, Optional

from sqlalchemy import Connection

from nsync.common.wording import slip_of
from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.canonical_json import written
from nsync.core.namespace.keys import Did
from nsync.core.namespace.large_values import TEXT_COLUMNS
from nsync.records.file_lists import ADDED
from nsync.records.personal_data import looks_personal, may_be_personal
from nsync.rucio_access.tables.metadata import DIDS, agree
from nsync.rucio_access.tables.private_values import PrivateKeys, parsed_document
from nsync.store.sql import named_values

STEM_CHARS_MIN = 5
"""From which length the text beside a `*` can be taken for mistyped. Shorter ones resemble too many
keys."""
PATH_NAMES_MAX = 16
"""How many of the last names of a path are compared with a pattern. A key can have any number of
dots."""

_NOTES = "metadata keys"


class Doubt(NamedTuple):
    """Names a suspect value of a DID."""

    field: str
    """A column, a JSON key with its prefix, or the document."""
    key: str
    alike: Sequence[str] = ()
    """The patterns that were probably meant for the key."""
    within: Sequence[str] = ()
    """The patterns that name keys within the value. Only a whole top-level key can be private."""

    @property
    def patterns(self) -> tuple[str, ...]:
        """Returns both kinds of patterns; none if the value only looks personal."""
        return (*self.alike, *self.within)

    @property
    def is_of_document(self) -> bool:
        """Tells whether `key` is one of the document."""
        return self.field == fields.OPENDATA_META

    @property
    def reason(self) -> str:
        """Says why the value is suspect, without quoting it."""
        if self.within:
            return f"its value has keys of [nsync] private_metadata, which must be removed: {', '.join(self.within)}"
        if self.alike:
            return f"{self.alike[0]} in [nsync] private_metadata may be meant for this key"
        return "its value looks personal ('nsync bridge allow --value TEXT' publishes one text or folder)"

    def value_in(self, entry: Optional[DidEntry]) -> Any:
        """Returns what `entry` has in this place, with JSON as text; None if it has nothing."""
        if entry is None:
            return None
        if not self.is_of_document:
            return dict(entry.meta).get(self.field)
        document = parsed_document(entry.opendata_meta) or {}
        return written(document[self.key]) if self.key in document else None

    def is_same_in(self, row: DidEntry, entry: Optional[DidEntry]) -> bool:
        """Tells whether `entry` has the value of `row` in this place."""
        return agree(self.field, self.value_in(row), self.value_in(entry))


class KeyNotes(NamedTuple):
    """Holds what the operator has decided, and what the node has found out."""

    allowed: Mapping[str, Sequence[str]] = {}
    """The released keys, each with the patterns of that time. A later slip is a new doubt."""
    allowed_within: Mapping[str, Sequence[str]] = {}
    """Released keys, each with the patterns that the operator was told of within its values."""
    allowed_texts: Sequence[str] = ()
    """The released texts and folders, which do not look personal under any key."""
    published: Sequence[Sequence[Any]] = ()
    """One `Missed` for each key, as its scope, its name, and the fields of its doubt."""


class Missed(NamedTuple):
    """Names a value that was published although a pattern was probably meant for it."""

    did: Did
    doubt: Doubt


class Doubts:
    """Judges values by the patterns and notes of one moment."""

    def __init__(self, private: PrivateKeys, notes: KeyNotes) -> None:
        self._private, self._patterns, self.notes = private, private.patterns, notes
        self._words = [max(re.split(r"[*?.]", _joined(pattern)), key=len) for pattern in private.patterns]

    # ---- values as Rucio's server returns them

    def of_key(self, key: str, value: Any, is_of_document: bool = False) -> Optional[Doubt]:
        """Judges a column or a JSON key, or else a key of a document."""
        if is_of_document:
            return None if key == ADDED else self._slip(fields.OPENDATA_META, key, value)
        return self._judge(key if key in fields.METADATA else fields.JSON_PREFIX + key, key, value)

    def _judge(self, field: str, key: str, value: Any) -> Optional[Doubt]:
        if (slip := self._slip(field, key, value)) is not None:
            return slip
        is_personal = key not in self.notes.allowed and looks_personal([key, value], self.notes.allowed_texts)
        return Doubt(field, key) if is_personal and not self._private.has(key) else None

    def _slip(self, field: str, key: str, value: Any) -> Optional[Doubt]:
        if not self._patterns:
            return None
        alike = _alike(self._patterns, key)
        within = {pattern for path in _paths(key, value) for pattern in _naming(self._patterns, path)}
        return self._undecided(Doubt(field, key, alike, sorted(within))) if alike or within else None

    def _undecided(self, slip: Doubt) -> Optional[Doubt]:
        """Returns a doubt without the patterns that have ended, or for which its key is released;
        None if none is left."""
        alike = set(slip.alike).intersection(self._patterns).difference(self.notes.allowed.get(slip.key, ()))
        within = set(slip.within).intersection(self._patterns).difference(self.notes.allowed_within.get(slip.key, ()))
        if self._private.has(slip.key) or not (alike or within):
            return None
        return slip._replace(alike=tuple(sorted(alike)), within=tuple(sorted(within)))

    # ---- values as entries have them

    def of_field(self, field: str, value: Any) -> Optional[Doubt]:
        """Judges one of the metadata of an entry."""
        key = field.removeprefix(fields.JSON_PREFIX)
        if key == field:
            return self._judge(field, key, value) if self._patterns or field in TEXT_COLUMNS else None
        if may_be_personal(f"{key} {value}") or (self._patterns and self._may_have_named_part(key, value)):
            return self._judge(field, key, _decoded(value))
        return self._slip(field, key, None)

    def _may_have_named_part(self, key: str, text: str) -> bool:
        """Tells without parsing whether a pattern can name something within a JSON text."""
        if "{" not in text:
            return False
        joined = _joined(f"{key}.{text}")
        return any(word in joined for word in self._words)

    def suspect_files(self, field: str, names: Iterable[str], values: Collection[Any]) -> set[str]:
        """Returns those of many files whose value of `field` is suspect."""
        key = field.removeprefix(fields.JSON_PREFIX)
        if self._slip(field, key, None) is not None:
            return {name for name, value in zip(names, values) if value is not None}
        if key == field and field not in TEXT_COLUMNS:
            return set()
        suspect = {value for value in set(values) if value is not None and self.of_field(field, value)}
        return {name for name, value in zip(names, values) if value in suspect} if suspect else set()

    def in_row(self, row: DidEntry) -> list[Doubt]:
        """Returns the suspect values of a row, also those that are published."""
        return self.new_in(row, None)

    def new_in(self, row: DidEntry, shown: Optional[DidEntry]) -> list[Doubt]:
        """Returns the suspect values of a row that `shown` does not have."""
        changed = row.meta if shown is None else sorted(set(row.meta).difference(shown.meta))
        found = [self.of_field(field, value) for field, value in changed]
        if self._patterns and row.opendata_meta not in (None, shown and shown.opendata_meta):
            document = parsed_document(row.opendata_meta) or {}
            found += [self.of_key(key, value, is_of_document=True) for key, value in document.items()]
        return [doubt for doubt in found if doubt is not None and not doubt.is_same_in(row, shown)]

    def missed(self) -> dict[str, Missed]:
        """Returns the published keys about which the operator has yet to decide, each with one of
        its values."""
        noted = ((Did(scope, name), self._undecided(Doubt(*doubt))) for scope, name, *doubt in self.notes.published)
        return {doubt.key: Missed(did, doubt) for did, doubt in noted if doubt is not None}


def with_values_of(entry: DidEntry, doubts: Collection[Doubt], source: Optional[DidEntry]) -> DidEntry:
    """Returns `entry` with what `source` has in the places of `doubts`. Without a `source`, it has
    nothing there."""
    values = {doubt.field: doubt.value_in(source) for doubt in doubts if not doubt.is_of_document}
    keys = {doubt.key for doubt in doubts if doubt.is_of_document}
    if keys and (document := parsed_document(entry.opendata_meta)) is not None:
        of_source = parsed_document(source.opendata_meta if source else None) or {}
        merged = {key: value for key, value in document.items() if key not in keys}
        merged.update((key, of_source[key]) for key in keys & of_source.keys())
        lacks_document = source is None or source.opendata_meta is None
        values[fields.OPENDATA_META] = None if lacks_document and not merged else written(merged)
    return entry.with_values(values) if values else entry


def _decoded(text: str) -> Any:
    """Returns the value of a JSON text, or the text itself if Python cannot read it."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return text


# ---- slips


@lru_cache(maxsize=4096)
def _alike(patterns: tuple[str, ...], key: str) -> tuple[str, ...]:
    """Returns the patterns that would match `key` but for capitals, dashes or a typing error."""
    return tuple(pattern for pattern in patterns if _matches_loosely(pattern, key) or _is_mistyped(pattern, key))


def _is_mistyped(pattern: str, key: str) -> bool:
    if any(fnmatchcase(column, pattern) for column in DIDS.c.keys()):  # noqa: SIM118 - it iterates over objects
        return False
    typed, name = _folded(pattern), _folded(key)
    stem = typed.strip("*")
    if stem == typed:
        return slip_of(typed, [name]) is not None
    if len(stem) < STEM_CHARS_MIN:
        return False
    # The character beside the `*` must be right, or `review_*` would be a slip of `reviewer`.
    lengths = range(len(stem) - 1, len(stem) + 2)
    parts = [name[:length] for length in lengths if typed.endswith("*") and name[:length].endswith(stem[-1])]
    parts += [name[-length:] for length in lengths if typed.startswith("*") and name[-length:].startswith(stem[0])]
    return slip_of(stem, parts) is not None


@lru_cache(maxsize=4096)
def _naming(patterns: tuple[str, ...], path: str) -> tuple[str, ...]:
    """Returns the patterns that name the end of a path, as `email` and `contact.email` do for
    `metadata.contact.email`."""
    names = path.split(".")
    endings = [".".join(names[start:]) for start in range(max(0, len(names) - PATH_NAMES_MAX), len(names))]
    return tuple(pattern for pattern in patterns if any(_matches_loosely(pattern, ending) for ending in endings))


def _matches_loosely(pattern: str, name: str) -> bool:
    return fnmatchcase(_folded(name), _folded(pattern)) or _joined(name) == _joined(pattern)


def _paths(key: str, value: Any) -> set[str]:
    """Returns the paths of all members within a value."""
    paths: set[str] = set()
    pending = [(key, value)]
    while pending:
        path, inner = pending.pop()
        if isinstance(inner, list):
            pending += [(path, element) for element in inner]
        elif isinstance(inner, dict):
            members = [(f"{path}.{name}", member) for name, member in inner.items()]
            paths.update(inner_path for inner_path, _ in members)
            pending += members
    return paths


def _joined(name: str) -> str:
    """Returns the same text for `internal_note` and `internalNote`."""
    return _folded(name).replace("_", "")


def _folded(name: str) -> str:
    return name.casefold().replace("-", "_").replace(" ", "_")


# ---- the notes


def _read_notes(connection: Connection) -> KeyNotes:
    stored = named_values.read(connection, _NOTES) or b"{}"
    return KeyNotes(**{name: value for name, value in json.loads(stored).items() if name in KeyNotes._fields})


def write_notes(connection: Connection, notes: KeyNotes) -> None:
    """Stores `notes` instead of the earlier ones."""
    named_values.write(connection, _NOTES, json.dumps(notes._asdict()).encode())


def stored(connection: Connection, private: PrivateKeys) -> Doubts:
    """Returns what judges values by the stored notes and these patterns."""
    return Doubts(private, _read_notes(connection))
