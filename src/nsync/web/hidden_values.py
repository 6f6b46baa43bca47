"""Tells which metadata guests and readers do not get: private fields (R7.2), doubtful values
(R7.28), and those that an order of redaction bars (R5.10).

It judges the values of the answer itself, so the node need not have seen them yet.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from functools import cached_property
from typing import Any, Optional

from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.canonical_json import written
from nsync.core.namespace.keys import Attribute, Did, Fact, did_of
from nsync.core.namespace.ops import Assert
from nsync.rucio_access.filters.parse import Groups
from nsync.rucio_access.tables import doubtful_values, private_values, scope_names
from nsync.rucio_access.tables.doubtful_values import Doubts
from nsync.rucio_access.tables.metadata import DIDS
from nsync.rucio_access.tables.private_values import IDENTITY_COLUMNS
from nsync.rucio_access.tables.rows import Rows
from nsync.store import documents
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.redaction import barred
from nsync.store.transaction import Transaction


class HiddenValues:
    """Answers within one transaction. Scopes have the names that this Rucio uses."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self.private = private_values.hidden_from_guests(session.connection())

    @cached_property
    def _doubts(self) -> Doubts:
        return doubtful_values.stored(self._session.connection(), self.private)

    @cached_property
    def _swaps(self) -> Mapping[str, str]:
        return scope_names.stored_swaps(self._session.connection())

    @cached_property
    def _catalogue(self) -> Optional[Catalogue]:
        connection = self._session.connection()
        charter = documents.in_effect(connection)
        return None if charter is None else Transaction(connection, charter).catalogue

    def in_metadata(self, scope: str, name: str, values: Mapping[str, Any]) -> set[str]:
        """Returns the hidden keys among the columns and JSON keys of a DID."""
        keys = values.keys() - IDENTITY_COLUMNS
        suspect = {key for key in keys if values[key] is not None and self._doubts.of_key(key, values[key])}
        if suspect and (entry := self._entry(scope, name)) is not None:
            shared = {(key.removeprefix(fields.JSON_PREFIX), written(value)) for key, value in entry.metadata.items()}
            suspect = {key for key in suspect if (key, written(values[key])) not in shared}
        json_values = {fields.JSON_PREFIX + key: json.dumps(values[key]) for key in keys if key not in DIDS.c}
        barred_keys = self._barred({self._common(scope, name): json_values}) if json_values else ()
        suspect.update(key.field.removeprefix(fields.JSON_PREFIX) for key in barred_keys)
        return suspect.union(filter(self.private.has, keys))

    def in_document(self, scope: str, name: str, document: Mapping[str, Any]) -> set[str]:
        """Returns the private and doubtful keys of the document of a DID."""
        if not self.private.patterns:
            return set()
        suspect = {key for key, value in document.items() if self._doubts.of_key(key, value, is_of_document=True)}
        if suspect and (entry := self._entry(scope, name)) is not None:
            shared = entry.document
            suspect = {key for key in suspect if key not in shared or shared[key] != document[key]}
        return suspect.union(filter(self.private.has, document))

    def barred_in(self, scope: str, name: str, document: Mapping[str, Any]) -> set[str]:
        """Returns the keys in which a barred document differs from the shared one."""
        public = {key: value for key, value in document.items() if not self.private.has(key)}
        if not self._barred({self._common(scope, name): {fields.OPENDATA_META: json.dumps(public)}}):
            return set()
        entry = self._entry(scope, name)
        shared = {} if entry is None else entry.document
        return {key for key in public if key not in shared or shared[key] != public[key]}

    def with_hidden(self, scope: str, names: Collection[str], keys: Collection[str]) -> set[str]:
        """Returns those `names` whose rows have a doubtful or barred value of one of `keys`."""
        rows, wanted = self._rows(scope, names if keys else ()), {fields.JSON_PREFIX + key for key in keys}
        values = {did: {field: text for field, text in row.meta if field in wanted} for did, row in rows.items()}
        return self._doubtful(rows, keys) | {did_of(key.fact).name for key in self._barred(values)}

    def with_doubtful(self, scope: str, names: Collection[str], keys: Collection[str]) -> set[str]:
        """Returns those `names` whose rows have a doubtful value of one of these columns or JSON
        keys."""
        return self._doubtful(self._rows(scope, names if keys else ()), keys)

    def _rows(self, scope: str, names: Collection[str]) -> Mapping[Did, DidEntry]:
        if not names:
            return {}
        with scope_names.in_effect(self._session.connection()):
            return Rows(self._session, "").read_dids([self._common(scope, name) for name in names])

    def _barred(self, values: Mapping[Did, Mapping[str, Any]]) -> list[Attribute]:
        stated = [Assert(Attribute(did, field), text) for did, its in values.items() for field, text in its.items()]
        if not stated or self._catalogue is None:
            return []
        return [key for key, _ in barred.among(self._catalogue, stated) if isinstance(key, Attribute)]

    def _doubtful(self, rows: Mapping[Did, DidEntry], keys: Collection[str]) -> set[str]:
        def has_any(row: DidEntry, entry: Optional[DidEntry]) -> bool:
            return any(doubt.key in keys and not doubt.is_of_document for doubt in self._doubts.new_in(row, entry))

        suspect = [did for did, row in rows.items() if has_any(row, None)]
        entries = self._entries(suspect)
        return {did.name for did in suspect if has_any(rows[did], entries.get(did))}

    def _common(self, scope: str, name: str) -> Did:
        return Did(self._swaps.get(scope, scope), name)

    def _entry(self, scope: str, name: str) -> Optional[DidEntry]:
        did = self._common(scope, name)
        return self._entries([did]).get(did)

    def _entries(self, dids: Collection[Did]) -> dict[Fact, DidEntry]:
        entries = self._catalogue.entries(dids) if dids and self._catalogue is not None else {}
        return {did: entry for did, entry in entries.items() if isinstance(entry, DidEntry)}


def filtered_keys(groups: Groups) -> set[str]:
    """Returns the metadata keys whose values decide which DIDs a filter finds. A guest must not
    find a DID by a doubtful value: she could guess it letter by letter."""
    keys = {condition.key for group in groups for condition in group if condition.pattern != "*"}
    return keys - IDENTITY_COLUMNS - {"type", "created_at"}
