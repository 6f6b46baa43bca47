"""Reads all that Rucio has about a DID as one entry: its row, its open data and its JSON.

Rucio 38 cannot tell the record id of a DID. There a row counts as having the shared one. So nothing
that compares rows with the catalogue finds a difference, and none is published (R7.11).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Optional, TypeVar

from more_itertools import chunked
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.canonical_json import normal_json
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Did
from nsync.rucio_access.host import later_columns, open_states, release
from nsync.rucio_access.host.opendata_tables import DOCUMENTS, DOIS, OPEN, RECORD_TABLE
from nsync.rucio_access.tables import metadata
from nsync.rucio_access.tables.lookup import external
from nsync.rucio_access.tables.metadata import DID_META, DIDS, NoJsonEntry, supports_json
from nsync.rucio_access.tables.private_values import UnknownStateEntry
from nsync.store.catalogue.sizes import SMALL_BYTES
from nsync.store.sql.bound_rows import FETCHED_ROWS

AT_DID = ("d.scope", "d.name")


SharedRecords = Callable[[Collection[Did]], Mapping[Did, int]]
"""Returns the shared record ids of those DIDs whose rows cannot tell theirs."""

ReadRow = TypeVar("ReadRow", bound=Sequence[Any])


def _left_join(table: str, alias: str, on: str) -> str:
    return f" LEFT JOIN {table} {alias} ON {alias}.scope = {on}.scope AND {alias}.name = {on}.name"


_RECORD, _RECORDS = ("r.record_id", _left_join(RECORD_TABLE, "r", "o")) if release.keeps_record_ids() else ("NULL", "")
STATE_COLUMNS = "d.scope, d.name, d.did_type, d.is_open, d.bytes, d.adler32, d.md5, o.state"
STATE_SOURCE = f"{DIDS.name} d{_left_join(OPEN.name, 'o', 'd')}"
_STATE = f"{STATE_COLUMNS}, n.doi, {_RECORD}"
_STATE_AT, _RECORD_AT = 7, 9
_PLAIN = 13
"""How many columns come before those of the metadata."""
_JSON_AT = _PLAIN + len(metadata.COLUMNS)
_COLUMNS = ", ".join((_STATE, *(f"d.{name}" for name in (*metadata.FLAGS, *metadata.COLUMNS))))
_JSON_COLUMNS = f", CAST(w.meta AS text) AS document, CAST({later_columns.keys_sql('d', 'm.meta')} AS text) AS keys"
_IS_LARGE = f"coalesce(pg_column_size(w.meta), 0) + coalesce(pg_column_size(m.meta), 0) > {SMALL_BYTES}"
_SMALL_JSON_COLUMNS = "".join(
    f", CASE WHEN NOT {_IS_LARGE} THEN CAST({value} AS text) END AS {name}"
    for name, value in (("document", "w.meta"), ("keys", later_columns.keys_sql("d", "m.meta")))
)
_OPEN_DATA = _left_join(OPEN.name, "o", "d") + _left_join(DOIS.name, "n", "o") + _RECORDS
_JSON = _left_join(DOCUMENTS.name, "w", "o") + _left_join(DID_META.name, "m", "d")


class _UnknownStateNoJsonEntry(UnknownStateEntry, NoJsonEntry):  # type: ignore[misc]
    __slots__ = ()


class DidState(NamedTuple):
    """The fields of a row's entry that decide what is shared."""

    closed: Optional[bool]
    opendata: Optional[str]
    is_unknown: bool = False
    """Whether its state only counts as SUSPENDED (`open_states`)."""


class DidRows:
    """Has the SQL for DIDs `d` in this database, and makes entries of its rows."""

    def __init__(self, session: Session, shared_records: Optional[SharedRecords]) -> None:
        self._session, self._shared_records = session, shared_records
        self._has_json = supports_json(session)
        self.columns = _COLUMNS + _JSON_COLUMNS if self._has_json else _COLUMNS
        self.small_columns = _COLUMNS + _SMALL_JSON_COLUMNS if self._has_json else _COLUMNS
        """The same, but without the document and the JSON keys where `is_large` holds."""
        self.is_large = _IS_LARGE if self._has_json else "FALSE"
        self.joins = _OPEN_DATA + _JSON if self._has_json else _OPEN_DATA
        self.source = f"{DIDS.name} d{self.joins}"

    def entries(self, rows: Iterable[ReadRow]) -> Iterator[tuple[ReadRow, Did, DidEntry]]:
        """Yields rows that begin with `columns`, each with its DID and its entry."""
        for part in chunked(rows, FETCHED_ROWS):
            without_record_id = [
                Did(external(row[0]), row[1]) for row in part if row[_STATE_AT] and row[_RECORD_AT] is None
            ]
            records = self._shared_records(without_record_id) if without_record_id and self._shared_records else {}
            for row in part:
                did, entry = self._entry(row)
                yield row, did, entry._replace(record=records[did]) if did in records else entry

    def states(self, rows: Iterable[Sequence[Any]]) -> dict[Did, DidState]:
        """Returns the states in rows that begin with `columns` or with STATE_COLUMNS."""
        states = {}
        for row in rows:
            scope, name, kind, is_open, *_ = row
            closed = None if kind == fields.FILE else not is_open
            state, is_unknown = open_states.of_letter(row[_STATE_AT]), open_states.is_unknown(row[_STATE_AT])
            states[Did(external(scope), name)] = DidState(closed, state, is_unknown)
        return states

    def _entry(self, row: Sequence[Any]) -> tuple[Did, DidEntry]:
        """Decodes the `columns` at the beginning of a row. Its origin is empty: a row does not know
        it."""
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
        document = None if document in (None, "null") else normal_json(document)
        closed = None if is_file else not is_open
        flags = (bool(monotonic), bool(hidden), bool(obsolete))
        make = DidEntry if self._has_json else NoJsonEntry
        if open_states.is_unknown(state):
            make = UnknownStateEntry if self._has_json else _UnknownStateNoJsonEntry
        return Did(external(scope), name), make(
            identity, "", closed, open_states.of_letter(state), doi, record, document, *flags, meta
        )
