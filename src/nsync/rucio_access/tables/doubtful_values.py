"""Tells which values stay in this Rucio until the operator has decided about their key (R7.28).

A value is *suspect* if:

    it is in                          and
    --------------------------------  ---------------------------------------------------------
    a JSON key or a text column       it looks personal
    those, any column, or a document  a pattern of `private_metadata` is probably a slip of its key

It is *doubtful* if it is also new: the catalogue does not show it. The answer needs only the row,
its entry and the `KeyNotes`, so Rucio's server can give it before the node has seen the row.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Any, NamedTuple, Optional

from sqlalchemy import Connection

from nsync.common.wording import slip_of
from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.canonical_json import written
from nsync.core.namespace.large_values import TEXT_COLUMNS
from nsync.records.file_lists import ADDED
from nsync.records.personal_data import looks_personal, may_be_personal
from nsync.rucio_access.tables.metadata import DIDS, agree
from nsync.rucio_access.tables.private_values import PrivateKeys, parsed_document
from nsync.store.sql import named_values

STEM_CHARS_MIN = 5
"""From which length the text beside a `*` can be taken for mistyped. Shorter ones resemble too many
keys."""

_NOTES = "metadata keys"


class Doubt(NamedTuple):
    """Names a suspect value of a DID."""

    field: str
    """A column, a JSON key with its prefix, or the document."""
    key: str
    pattern: Optional[str] = None
    """The pattern that was probably meant for the key; None if the value only looks personal."""

    @property
    def is_of_document(self) -> bool:
        """Tells whether `key` is one of the document."""
        return self.field == fields.OPENDATA_META

    @property
    def reason(self) -> str:
        """Says why the value is suspect, without quoting it."""
        if self.pattern is None:
            return "its value looks personal"
        return f"{self.pattern} in [nsync] private_metadata matches no key, and may be meant for this one"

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
    """Holds what the operator has decided about keys, and what the node has found out."""

    allowed: Mapping[str, Sequence[str]] = {}
    """The released keys, each with the patterns of that time. A later slip is a new doubt."""
    matched: Sequence[str] = ()
    """The patterns that have matched a key, and so are no slips."""
    searched: Sequence[str] = ()
    """The patterns for which the node has also searched rows that are not shared."""
    missed: Mapping[str, str] = {}
    """The keys that were published although a pattern was probably meant for them, each with it."""


class Doubts:
    """Judges values by the patterns and notes of one moment."""

    def __init__(self, private: PrivateKeys, notes: KeyNotes) -> None:
        self._private, self.notes = private, notes
        unseen = (pattern for pattern in private.patterns if pattern not in notes.matched)
        self.unmatched = tuple(pattern for pattern in unseen if not matches_any(pattern, DIDS.c.keys()))
        """The patterns that may be slips."""
        self._words = [max(re.split(r"[*?.]", _folded(pattern)), key=len) for pattern in self.unmatched]

    # ---- values as Rucio's server returns them

    def of_key(self, key: str, value: Any, is_of_document: bool = False) -> Optional[Doubt]:
        """Judges a column or a JSON key, or else a key of a document."""
        if is_of_document:
            return None if key == ADDED else self._slip(fields.OPENDATA_META, key, value)
        return self._judge(key if key in fields.METADATA else fields.JSON_PREFIX + key, key, value)

    def _judge(self, field: str, key: str, value: Any) -> Optional[Doubt]:
        if (slip := self._slip(field, key, value)) is not None:
            return slip
        is_personal = key not in self.notes.allowed and looks_personal([key, value])
        return Doubt(field, key) if is_personal and not self._private.has(key) else None

    def _slip(self, field: str, key: str, value: Any) -> Optional[Doubt]:
        for pattern in self.unmatched:
            if (_is_slip(pattern, key) or _names_a_part(pattern, key, value)) and self._is_undecided(key, pattern):
                return Doubt(field, key, pattern)
        return None

    def _is_undecided(self, key: str, pattern: str) -> bool:
        return not self._private.has(key) and pattern not in self.notes.allowed.get(key, ())

    # ---- values as entries have them

    def of_field(self, field: str, value: Any) -> Optional[Doubt]:
        """Judges one of the metadata of an entry."""
        key = field.removeprefix(fields.JSON_PREFIX)
        if key == field:
            return self._judge(field, key, value) if self.unmatched or field in TEXT_COLUMNS else None
        if may_be_personal(f"{key} {value}") or (self.unmatched and self._may_have_named_part(key, value)):
            return self._judge(field, key, _decoded(value))
        return self._slip(field, key, None) if self.unmatched else None

    def _may_have_named_part(self, key: str, text: str) -> bool:
        """Tells without parsing whether a pattern can name something within a JSON text."""
        folded = _folded(f"{key} {text}")
        return "{" in text and any(word in folded for word in self._words)

    def suspect_files(self, field: str, names: Iterable[str], values: Collection[Any]) -> set[str]:
        """Returns those of many files whose value of `field` is suspect."""
        key = field.removeprefix(fields.JSON_PREFIX)
        if any(_is_slip(pattern, key) and self._is_undecided(key, pattern) for pattern in self.unmatched):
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
        if self.unmatched and row.opendata_meta not in (None, shown and shown.opendata_meta):
            document = parsed_document(row.opendata_meta) or {}
            found += [self.of_key(key, value, is_of_document=True) for key, value in document.items()]
        return [doubt for doubt in found if doubt is not None and not doubt.is_same_in(row, shown)]

    def missed(self) -> dict[str, str]:
        """Returns the published keys about which the operator has yet to decide, each with the
        pattern that was probably meant for it."""
        slips = ((key, pattern) for key, pattern in self.notes.missed.items() if pattern in self.unmatched)
        return {key: pattern for key, pattern in slips if self._is_undecided(key, pattern)}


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


def keys_in(row: DidEntry) -> list[str]:
    """Returns the columns, the JSON keys and the keys of the document that a row has."""
    keys = [field.removeprefix(fields.JSON_PREFIX) for field, _ in row.meta]
    return [*keys, *(parsed_document(row.opendata_meta) or ())] if row.opendata_meta else keys


def matches_any(pattern: str, keys: Iterable[str]) -> bool:
    """Tells whether a pattern makes one of `keys` private."""
    return any(map(PrivateKeys((pattern,)).has, keys))


@lru_cache(maxsize=4096)
def _is_slip(pattern: str, key: str) -> bool:
    """Tells whether a pattern would match `key` but for capitals, dashes or a typing error."""
    typed, name = _folded(pattern), _folded(key)
    if fnmatchcase(name, typed):
        return True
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


def _names_a_part(pattern: str, key: str, value: Any) -> bool:
    """Tells whether a pattern names something within a value, as `email` or `contact.email` do.
    Only a whole top-level key can be private."""
    return isinstance(value, (dict, list)) and any(_matches_loosely(pattern, name) for name in _parts(key, value))


@lru_cache(maxsize=4096)
def _matches_loosely(pattern: str, name: str) -> bool:
    return fnmatchcase(_folded(name), _folded(pattern))


def _parts(key: str, value: Any) -> Iterator[str]:
    """Yields the name and the path of each member within a value."""
    pending = [(key, value)]
    while pending:
        path, inner = pending.pop()
        if isinstance(inner, list):
            pending += [(path, element) for element in inner]
        elif isinstance(inner, dict):
            for name, member in inner.items():
                yield from (name, f"{path}.{name}")
                pending.append((f"{path}.{name}", member))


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
