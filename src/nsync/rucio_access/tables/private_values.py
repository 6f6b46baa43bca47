"""Tells which values of a shared DID stay in this Rucio on purpose (R7.2).

These are the keys that `[nsync] private_metadata` names, and the document, DOI and record id of a
DID that is not public yet. The keys are stored in the database, so that Rucio's server hides the
same ones from guests.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Collection
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import NamedTuple, Optional

from sqlalchemy import Connection

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.canonical_json import written
from nsync.rucio_access.tables.metadata import DIDS, FLAGS, SHARED_COLUMNS
from nsync.store.sql import named_values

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

    def public_values(self, row: DidEntry) -> dict[str, Optional[str]]:
        """Returns the fields of `row` that have something private, each with what may leave: None,
        or a document without its private keys."""
        public: dict[str, Optional[str]] = {}
        if self.patterns:
            for field, _ in row.meta:
                if self.has(field.removeprefix(fields.JSON_PREFIX)):
                    public[field] = None
            if row.opendata_meta is not None:
                document = self._without_private_keys(row.opendata_meta)
                if document != row.opendata_meta:
                    public[fields.OPENDATA_META] = document
        # Last, since nothing of a draft's document may leave.
        if row.opendata is None or isinstance(row, UnknownStateEntry):
            public.update((field, None) for field in OF_DRAFTS if getattr(row, field) is not None)
        return public

    def _without_private_keys(self, text: str) -> str:
        with suppress(ValueError, RecursionError, AttributeError):  # such a document is withheld
            return written({key: value for key, value in json.loads(text).items() if not self.has(key)})
        return text


def stored(connection: Connection) -> PrivateKeys:
    """Returns the keys that are in effect."""
    return PrivateKeys(_read(connection, _STORED))


def hidden_from_guests(connection: Connection) -> PrivateKeys:
    """Returns the keys that are in effect, and those that the operator has probably meant."""
    return PrivateKeys(_read(connection, _STORED) + _read(connection, _MISREAD))


def store(connection: Connection, patterns: Collection[str], is_misread: bool = False) -> bool:
    """Stores these keys, which then take effect. Tells whether they are others than before. The
    keys of a misread option are only hidden from guests (R7.24)."""
    _write(connection, _MISREAD, patterns if is_misread else ())
    if not is_misread and (dropped := set(_read(connection, _STORED)).difference(patterns)):
        LOG.warning(
            "these keys are not private any more, so their values are published: %s", ", ".join(sorted(dropped))
        )
    return not is_misread and _write(connection, _STORED, patterns)


def _read(connection: Connection, name: str) -> tuple[str, ...]:
    return tuple(json.loads(named_values.read(connection, name) or b"[]"))


def _write(connection: Connection, name: str, patterns: Collection[str]) -> bool:
    new_patterns = tuple(sorted(set(patterns)))
    if new_patterns == _read(connection, name):
        return False
    named_values.write(connection, name, json.dumps(new_patterns).encode())
    return True
