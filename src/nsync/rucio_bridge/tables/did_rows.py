"""Reads all that Rucio has about a DID as one entry: its row, its open data and its JSON."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sqlalchemy import Table
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.tables import metadata
from nsync.rucio_bridge.tables.lookup import external
from nsync.rucio_bridge.tables.metadata import DID_META, DIDS, NoJsonEntry, holds_json
from nsync.rucio_bridge.tables.opendata import DOCUMENTS, DOIS, OPEN, RECORDS, STATES

AT_DID = ("d.scope", "d.name")


def _left_join(table: Table, alias: str, on: str) -> str:
    return f" LEFT JOIN {table.name} {alias} ON {alias}.scope = {on}.scope AND {alias}.name = {on}.name"


_STATE = "d.scope, d.name, d.did_type, d.is_open, d.bytes, d.adler32, d.md5, o.state, n.doi, r.record_id"
_PLAIN = 13
"""How many columns come before those of the metadata."""
_JSON_AT = _PLAIN + len(metadata.COLUMNS)
_COLUMNS = ", ".join((_STATE, *(f"d.{name}" for name in (*metadata.FLAGS, *metadata.COLUMNS))))
_JSON_COLUMNS = ", CAST(w.meta AS text) AS document, CAST(m.meta AS text) AS keys"
_OPEN_DATA = _left_join(OPEN, "o", "d") + _left_join(DOIS, "n", "o") + _left_join(RECORDS, "r", "o")
_JSON = _left_join(DOCUMENTS, "w", "o") + _left_join(DID_META, "m", "d")


class DidRows:
    """Has the SQL for DIDs `d` in this database, and makes entries of its rows."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._has_json = holds_json(session)
        self.columns = _COLUMNS + _JSON_COLUMNS if self._has_json else _COLUMNS
        self.joins = _OPEN_DATA + _JSON if self._has_json else _OPEN_DATA
        self.source = f"{DIDS.name} d{self.joins}"

    def entry(self, row: Sequence[Any]) -> tuple[Did, DidEntry]:
        """Returns the DID and the entry of a row that begins with `columns`."""
        scope, name, kind, is_open, size, adler32, md5, state, doi, record, monotonic, hidden, obsolete = row[:_PLAIN]
        is_file = kind == fields.FILE
        identity = (
            Identity(fields.FILE, size, metadata.checksum(adler32, 4), metadata.checksum(md5, 16))
            if is_file
            else Identity(kind)
        )
        meta = metadata.of_columns(row[_PLAIN:_JSON_AT], is_file)
        document, keys = row[_JSON_AT : _JSON_AT + 2] if self._has_json else (None, None)
        if keys:
            meta = tuple(sorted((*meta, *metadata.of_json(self._session, keys))))
        document = None if document in (None, "null") else metadata.normal_json(document)
        closed, flags = None if is_file else not is_open, (bool(monotonic), bool(hidden), bool(obsolete))
        make = DidEntry if self._has_json else NoJsonEntry
        return Did(external(scope), name), make(
            identity, "", closed, STATES.get(state), doi, record, document, *flags, meta
        )
