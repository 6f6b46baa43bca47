"""Tells which metadata guests and readers do not get: private keys (R7.2), and doubtful values
(R7.28).

It judges the values of the answer itself, so the node need not have seen them yet.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import cached_property
from typing import Any, Optional

from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.canonical_json import written
from nsync.core.namespace.keys import Did, Fact
from nsync.rucio_access.filters.parse import Groups
from nsync.rucio_access.tables import doubtful_values, private_values, scope_names
from nsync.rucio_access.tables.doubtful_values import Doubts
from nsync.rucio_access.tables.private_values import IDENTITY_COLUMNS
from nsync.rucio_access.tables.rows import Rows
from nsync.store import documents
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

    def in_metadata(self, scope: str, name: str, values: Mapping[str, Any]) -> set[str]:
        """Returns the hidden keys among the columns and JSON keys of a DID."""
        keys = values.keys() - IDENTITY_COLUMNS
        suspect = {key for key in keys if values[key] is not None and self._doubts.of_key(key, values[key])}
        if suspect and (entry := self._entry(scope, name)) is not None:
            shared = {(key.removeprefix(fields.JSON_PREFIX), written(value)) for key, value in entry.metadata.items()}
            suspect = {key for key in suspect if (key, written(values[key])) not in shared}
        return suspect.union(filter(self.private.has, keys))

    def in_document(self, scope: str, name: str, document: Mapping[str, Any]) -> set[str]:
        """Returns the hidden keys of the document of a DID."""
        if not self.private.patterns:
            return set()
        suspect = {key for key, value in document.items() if self._doubts.of_key(key, value, is_of_document=True)}
        if suspect and (entry := self._entry(scope, name)) is not None:
            shared = entry.document
            suspect = {key for key in suspect if key not in shared or shared[key] != document[key]}
        return suspect.union(filter(self.private.has, document))

    def with_doubtful(self, scope: str, names: Collection[str], keys: Collection[str]) -> set[str]:
        """Returns those `names` whose rows have a doubtful value of one of these columns or JSON
        keys."""
        if not keys or not names:
            return set()
        with scope_names.in_effect(self._session.connection()):
            rows = Rows(self._session, "").read_dids([self._common(scope, name) for name in names])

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
        connection = self._session.connection()
        if not dids or (charter := documents.in_effect(connection)) is None:
            return {}
        entries = Transaction(connection, charter).catalogue.entries(dids)
        return {did: entry for did, entry in entries.items() if isinstance(entry, DidEntry)}


def filtered_keys(groups: Groups) -> set[str]:
    """Returns the metadata keys whose values decide which DIDs a filter finds. A guest must not
    find a DID by a doubtful value: she could guess it letter by letter."""
    keys = {condition.key for group in groups for condition in group if condition.pattern != "*"}
    return keys - IDENTITY_COLUMNS - {"type", "created_at"}
