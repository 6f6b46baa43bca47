"""Tells which values of a shared DID stay in this Rucio on purpose (R7.2).

These are the keys that `[nsync] private_metadata` names, and the document, DOI and record id of a
DID that is not public yet. The keys are stored in the database, so that Rucio's server hides the
same ones from guests.

No log has these values, and no log forgets one. So no changeset changes them in an own DID (R7.5),
and a pattern that leaves the option stays in effect until the operator releases it.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Collection, Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import Any, NamedTuple, Optional

from sqlalchemy import Connection

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.canonical_json import written
from nsync.rucio_access.tables.metadata import DIDS, FLAGS, SHARED_COLUMNS
from nsync.store.sql import named_values
from nsync.store.withheld import release_command

LOG = logging.getLogger(__name__)

IDENTITY_COLUMNS = {
    "scope",
    "name",
    "did_type",
    "is_open",
    "bytes",
    "length",
    "md5",
    "adler32",
    "closed_at",
    "is_archive",
}
PRIVATE_COLUMNS = {column.name for column in DIDS.c} - IDENTITY_COLUMNS - {*SHARED_COLUMNS, *FLAGS}
"""The columns of a DID that concern only this instance, such as the account and the expiry
date."""

OF_DRAFTS = (fields.DOI, fields.RECORD, fields.OPENDATA_META)
"""The fields that wait until a DID is PUBLIC."""

_STORED = "private metadata"
"""The patterns that are in effect."""
_UNLISTED = "unlisted private metadata"
"""Those among them that the option lacked when it was last read."""
_MISREAD = "misread private metadata"


class UnknownStateEntry(DidEntry):
    """Describes the row of a DID whose state only counts as SUSPENDED (`open_states`)."""

    __slots__ = ()


class PrivateKeys(NamedTuple):
    """Names metadata columns, JSON keys, and top-level keys of open-data documents. `*` stands for
    any text."""

    patterns: tuple[str, ...] = ()

    def has(self, key: str) -> bool:
        """Tells whether `key` never leaves."""
        return any(key == pattern or fnmatchcase(key, pattern) for pattern in self.patterns)

    def has_field(self, field: str) -> bool:
        """Tells the same of a column, or of a JSON key with its prefix."""
        return self.has(field.removeprefix(fields.JSON_PREFIX))

    def values_in(self, entry: DidEntry) -> dict[str, Any]:
        """Returns the private columns and JSON keys of an entry, and a document of only its private
        keys if it has any."""
        if not self.patterns:
            return {}
        values = {field: value for field, value in entry.meta if self.has_field(field)}
        if in_document := self.in_document(entry.opendata_meta):
            values[fields.OPENDATA_META] = written(in_document)
        return values

    def in_document(self, text: Optional[str]) -> dict[str, Any]:
        """Returns the private fields of a document, with their values."""
        document = parsed_document(text) if self.patterns else None
        return {key: value for key, value in (document or {}).items() if self.has(key)}

    def public_document(self, text: Optional[str]) -> Optional[str]:
        """Returns a document without its private fields. One that cannot be read is returned as it
        is, and is withheld later."""
        document = parsed_document(text) if self.patterns and text is not None else None
        if document is None:
            return text
        return written({key: value for key, value in document.items() if not self.has(key)})

    def public_values(self, row: DidEntry) -> dict[str, Optional[str]]:
        """Returns the fields of `row` that have something private, each with what may leave: None,
        or a document without its private fields."""
        public: dict[str, Optional[str]] = dict.fromkeys(self.values_in(row))
        if fields.OPENDATA_META in public:
            public[fields.OPENDATA_META] = self.public_document(row.opendata_meta)
        # Last, since nothing of a draft's document may leave.
        if row.opendata is None or isinstance(row, UnknownStateEntry):
            public.update((field, None) for field in OF_DRAFTS if getattr(row, field) is not None)
        return public

    def with_values_of(self, entry: DidEntry, source: Optional[DidEntry]) -> DidEntry:
        """Returns `entry` with the private values of `source` instead of its own. Without a
        `source`, it has none."""
        if not self.patterns:
            return entry
        values: dict[str, Any] = {field: None for field, _ in entry.meta if self.has_field(field)}
        if source is not None:
            values.update((field, value) for field, value in source.meta if self.has_field(field))
        document = None if source is None else source.opendata_meta
        if document != entry.opendata_meta:
            values[fields.OPENDATA_META] = self._with_keys_of(entry.opendata_meta, document)
        return entry.with_values(values) if values else entry

    def _with_keys_of(self, text: Optional[str], source: Optional[str]) -> Optional[str]:
        if parsed_document(source) is None:
            return source  # nobody can tell whether it has private fields
        private = self.in_document(source)
        if not private and not self.in_document(text):
            return text
        merged = with_keys(self.public_document(text), private)
        return None if source is None and merged == "{}" else merged

    def with_local_values(self, entry: DidEntry, row: DidEntry) -> DidEntry:
        """Returns `entry` with the private values that only its row has."""
        shared, values = dict(entry.meta), self.values_in(row)
        if fields.OPENDATA_META in values:
            values[fields.OPENDATA_META] = with_keys(entry.opendata_meta, self.in_document(row.opendata_meta))
        return entry.with_values({field: value for field, value in values.items() if field not in shared})


def with_keys(text: Optional[str], keys: Mapping[str, Any]) -> Optional[str]:
    """Returns a document with those of `keys` that it lacks."""
    document = parsed_document(text)
    return text if document is None or not keys else written({**keys, **document})


def parsed_document(text: Optional[str]) -> Optional[dict[str, Any]]:
    """Returns the keys of a document; None unless it is an object that Python reads and writes."""
    with suppress(ValueError, RecursionError):
        document = json.loads(text or "{}", parse_float=_finite)
        return document if isinstance(document, dict) else None
    return None


def _finite(digits: str) -> float:
    if not math.isfinite(number := float(digits)):
        raise ValueError("a number is beyond a double")
    return number


def stored(connection: Connection) -> PrivateKeys:
    """Returns the keys that are in effect."""
    return PrivateKeys(_read(connection, _STORED))


def hidden_from_guests(connection: Connection) -> PrivateKeys:
    """Returns the keys that are in effect, and those that the operator has probably meant."""
    return PrivateKeys(_read(connection, _STORED) + _read(connection, _MISREAD))


def unlisted(connection: Connection) -> tuple[str, ...]:
    """Returns the patterns that have left the option, and stay in effect."""
    return _read(connection, _UNLISTED)


def store(connection: Connection, patterns: Collection[str], is_misread: bool = False) -> bool:
    """Puts the patterns of the option in effect, beside all earlier ones. Tells whether one is new.

    Those of a misread option are only hidden from guests (R7.24). They take effect with the
    correction, which may have a slip of its own.
    """
    meant = {*_read(connection, _MISREAD), *patterns}
    _write(connection, _MISREAD, meant if is_misread else ())
    if is_misread:
        return False
    in_effect = meant.union(_read(connection, _STORED))
    if _write(connection, _UNLISTED, in_effect.difference(patterns)):
        for pattern in unlisted(connection):
            LOG.warning("%s", describe_unlisted(pattern))
    return _write(connection, _STORED, in_effect)


def end_pattern(connection: Connection, pattern: str) -> None:
    """Ends the effect of a pattern. The caller must request an audit."""
    for name in (_STORED, _UNLISTED):
        _write(connection, name, set(_read(connection, name)) - {pattern})


def describe_unlisted(pattern: str) -> str:
    """Says that a pattern stays in effect, and what the operator can do."""
    return (
        f"{pattern} was removed from [nsync] private_metadata, but stays private. If the removal was a mistake, put it"
        f" back. To see its values and publish them: {release_command(pattern)}"
    )


def _read(connection: Connection, name: str) -> tuple[str, ...]:
    return tuple(json.loads(named_values.read(connection, name) or b"[]"))


def _write(connection: Connection, name: str, patterns: Collection[str]) -> bool:
    new_patterns = tuple(sorted(set(patterns)))
    if new_patterns == _read(connection, name):
        return False
    named_values.write(connection, name, json.dumps(new_patterns).encode())
    return True
