"""Stages the wishes of items, and reads them again DID by DID: each with its rows in Rucio, and
with what imports have written of it before.

The database sorts them. So all items that name a file are seen together, and only a few thousand
DIDs are in memory at a time.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from itertools import groupby, islice
from operator import attrgetter
from typing import Any, NamedTuple, Optional

from rucio.db.sqla.constants import DIDAvailability, ReplicaState
from sqlalchemy import Column, Integer, LargeBinary, String, TextClause, text
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import codec, fields
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Did
from nsync.importing.writer.desired_state import AT, Values, Wish
from nsync.importing.writer.items import DRAFT
from nsync.rucio_access.tables.did_rows import AT_DID, DidRows
from nsync.rucio_access.tables.lookup import external, look_up, names_of, utc_now
from nsync.rucio_access.tables.rows import RSE_ID
from nsync.rucio_access.tables.staging import Stage, staged_table
from nsync.store import schema
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.queries import using_indexes

DIDS_MAX = 10_000
"""How many DIDs are in memory at a time: their wishes and rows take some 30 MiB."""

WISHES = staged_table(
    "wishes",
    *(Column(name, String) for name in ("scope", "name")),
    *(Column(name, Integer) for name in ("place", "turn")),
    Column("wish", LargeBinary),
)
"""Each wish with the place of its item in the batch. Collections have the first turn."""
_CHANGED = staged_table("parts", *(Column(column.name, column.type) for column in schema.imported_part.columns))
_STATES = {state.value: state.name for state in ReplicaState}
AT_ROW = ("c.scope", "c.name")


class ImportedPart(NamedTuple):
    """Says what one item has written of one DID."""

    source: str
    values: Values
    is_attached: bool = False
    """Tells whether the import has attached the DID to the item."""
    is_listed: bool = True
    """Tells whether the item still names the DID. If not, something here holds it."""


@dataclass
class ImportCase:
    """Holds all that is known of one DID."""

    did: Did
    wishes: list[tuple[int, Wish]] = field(default_factory=list)
    """Each wish with the place of its item in the batch."""
    row: Optional[DidEntry] = None
    values: Values = field(default_factory=dict)
    """The values of its rows."""
    is_lost: bool = False
    parts: dict[int, ImportedPart] = field(default_factory=dict)
    """What items have written of it, by their ids. What is older than the row is left out."""


class PartStore:
    """Reads and writes parts within one transaction."""

    def __init__(self, session: Session, stage: Stage) -> None:
        self._session, self._stage = session, stage
        self._all: Optional[list[ImportCase]] = None
        """All staged DIDs as they were first read, if they fit into one list."""

    def stage(self, wishes: Iterable[tuple[int, Did, Wish]]) -> None:
        """Replaces the staged wishes. Each has the place of its item in the batch."""
        rows = (
            (*names_of(did), place, int(identity is None or identity.type == fields.FILE), _packed(identity, values))
            for place, did, (identity, values) in wishes
        )
        self._all = None
        self._stage.put(WISHES, [])
        while some := list(islice(rows, DIDS_MAX)):
            bulk_insert(self._session.connection(), WISHES.name, WISHES.columns.keys(), some)
        self._stage.count(WISHES)

    def cases(self, without: Collection[int]) -> Iterator[list[ImportCase]]:
        """Yields the staged DIDs in lists, first the items that are collections. `without`: the
        places of items that are left out, which may only grow."""
        if self._all is not None:
            for case in self._all:
                case.wishes = [(place, wish) for place, wish in case.wishes if place not in without]
            yield [case for case in self._all if case.wishes]
            return
        found = streamed(self._session, _SORTED, {"without": list(without)})
        groups = groupby(found, key=attrgetter("turn", "scope", "name"))
        cases = (
            ImportCase(Did(external(scope), name), [_wish(row) for row in rows]) for (_, scope, name), rows in groups
        )
        some = list(islice(cases, DIDS_MAX))
        self._all = some if len(some) < DIDS_MAX else None
        while some:
            yield self.read(some)
            some = list(islice(cases, DIDS_MAX))

    def read(self, cases: list[ImportCase]) -> list[ImportCase]:
        """Adds rows and parts to `cases`, and returns them."""
        session, reader = self._session, DidRows(self._session, None)
        named: dict[Any, list[ImportCase]] = {}
        for case in cases:
            named.setdefault(names_of(case.did), []).append(case)
        created: dict[Any, datetime] = {}
        columns = f"{reader.columns}, o.state IS NOT NULL AS is_open_data, d.availability, d.created_at"
        with using_indexes(session.connection()):
            for row, _, entry in reader.entries(look_up(session, columns, reader.source, AT_DID, named)):
                scope, name, *_, is_open_data, availability, created_at = row
                created[scope, name] = created_at or datetime.min
                for case in named[scope, name]:
                    case.row, case.is_lost = entry, availability == DIDAvailability.LOST.value
                    case.values = {fields.OPENDATA: DRAFT} if is_open_data else {}
                    case.values.update(entry.stated())
                    if entry.closed is not None:
                        case.values[fields.CLOSED] = entry.closed
            columns = f"c.scope, c.name, {RSE_ID}, c.path, c.state"
            for scope, name, rse_id, path, state in look_up(session, columns, "replicas c", AT_ROW, created):
                for case in named[scope, name]:
                    case.values[AT + rse_id] = ((path or "").lstrip("/"), _STATES[state])
            for scope, name, item, since, source, raw, *flags in look_up(session, _PART, _PARTS, AT_ROW, created):
                for case in named[scope, name] if since >= created[scope, name] else ():
                    case.parts[item] = ImportedPart(source, dict(codec.load(raw)), *flags)
        return cases

    def write(self, parts: Mapping[tuple[Did, int], Optional[ImportedPart]]) -> None:
        """Stores parts by DID and item, and deletes those that are None. Call it after their DIDs
        are made."""
        now = utc_now()
        rows = [
            (*names_of(did), item, part.is_listed, part.is_attached, now, codec.pack(tuple(part.values.items())))
            for (did, item), part in parts.items()
            if part is not None
        ]
        gone = [(*names_of(did), item) for (did, item), part in parts.items() if part is None]
        for some, statement in ((rows, _PUT), (gone, _DELETE)):
            if some:
                self._stage.put(_CHANGED, some, _CHANGED.columns.keys()[: len(some[0])])
                with using_indexes(self._session.connection()):
                    self._session.execute(statement)

    def unlist(self, items: Mapping[int, int]) -> None:
        """Marks the parts of `items` for which no wish is staged. They are ids by their places."""
        if items:
            self._session.execute(_UNLIST, {"places": list(items), "items": list(items.values())})

    def unlisted(self, items: Collection[int]) -> Iterator[dict[Did, dict[int, bool]]]:
        """Yields the DIDs that `items` list no more, some at a time. Each has the ids of these
        items, and whether they have attached it."""
        if not items:
            return
        groups = groupby(streamed(self._session, _UNLISTED, {"items": list(items)}), key=attrgetter("scope", "name"))
        found = (
            (Did(external(scope), name), {item: is_attached for _, _, item, is_attached in rows})
            for (scope, name), rows in groups
        )
        while some := dict(islice(found, DIDS_MAX)):
            yield some


def streamed(session: Session, query: TextClause, values: Mapping[str, Any]) -> Iterator[Sequence[Any]]:
    """Yields the rows of a query as they were when it began, while others are written."""
    with session.execute(query.execution_options(stream_results=True), values) as found:
        for rows in found.partitions(DIDS_MAX):
            yield from rows


def _packed(identity: Optional[Identity], values: Values) -> bytes:
    return codec.pack((identity and tuple(identity), tuple(values.items())))


def _wish(row: Sequence[Any]) -> tuple[int, Wish]:
    *_, place, packed = row
    identity, values = codec.load(packed)
    return place, Wish(identity and Identity(*identity), dict(values))


_SORTED = text(
    f"""
    SELECT turn, scope, name, place, wish FROM {WISHES.name} WHERE place <> ALL(CAST(:without AS integer[]))
    ORDER BY turn, scope COLLATE "C", name COLLATE "C", place
    """
)
_PART = "c.scope, c.name, c.item, c.since, i.source, c.stated, c.is_attached, c.is_listed"
_PARTS = "nsync_imported_part c JOIN nsync_imported i ON i.id = c.item"
_PUT = text(
    f"""
    INSERT INTO nsync_imported_part SELECT * FROM {_CHANGED.name} ON CONFLICT (scope, name, item) DO UPDATE
    SET is_listed = excluded.is_listed, is_attached = excluded.is_attached, since = excluded.since,
        stated = excluded.stated
    """
)
_DELETE = text(
    f"""
    DELETE FROM nsync_imported_part WHERE ctid = ANY(ARRAY(
        SELECT p.ctid FROM {_CHANGED.name} s CROSS JOIN LATERAL (
            SELECT ctid, item FROM nsync_imported_part WHERE scope = s.scope AND name = s.name OFFSET 0
        ) p WHERE p.item = s.item
    ))
    """
)
"""Finds the rows by their names. The index of their item would be read whole for each."""
_UNLIST = text(
    f"""
    WITH items (place, id) AS (SELECT * FROM unnest(CAST(:places AS integer[]), CAST(:items AS bigint[]))),
    named AS (
        SELECT p.item, p.scope, p.name, p.ctid AS address
        FROM nsync_imported_part p WHERE p.item = ANY(CAST(:items AS bigint[])) AND p.is_listed
        UNION ALL
        SELECT i.id, w.scope, w.name, NULL FROM {WISHES.name} w JOIN items i ON i.place = w.place
    )
    UPDATE nsync_imported_part SET is_listed = FALSE WHERE ctid = ANY(ARRAY(
        SELECT (array_agg(address))[1] FROM named GROUP BY item, scope, name HAVING count(address) = count(*)
    ))
    """
)
"""Groups instead of joining. With old statistics, a join could compare each part with each wish."""
_UNLISTED = text(
    """
    SELECT scope, name, item, is_attached FROM nsync_imported_part
    WHERE item = ANY(CAST(:items AS bigint[])) AND NOT is_listed ORDER BY scope, name
    """
)
