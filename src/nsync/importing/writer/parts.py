"""Stages the desired states of items, and reads them again DID by DID: each with its rows in Rucio,
and with what imports have written of it before.

The database sorts them. So all items that name a file are seen together, and only a few thousand
DIDs are in memory at a time. An item is named by its *index* in the batch while it is staged, since
a new one gets its *id* in `nsync_imported` only after the checks.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from hashlib import sha256
from itertools import groupby
from operator import attrgetter
from typing import Any, NamedTuple, Optional

from more_itertools import chunked, constrained_batches, peekable
from rucio.db.sqla.constants import DIDAvailability, ReplicaState
from sqlalchemy import Column, Integer, LargeBinary, String, TextClause, text
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import blanks, codec, fields
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Did
from nsync.importing.writer.desired_state import AT, MADE, DesiredState, Values
from nsync.importing.writer.items import DRAFT
from nsync.rucio_access.tables.did_rows import AT_DID, DidRows
from nsync.rucio_access.tables.lookup import external, look_up, names_of, utc_now
from nsync.rucio_access.tables.rows import RSE_ID
from nsync.rucio_access.tables.staging import Stage, staged_table
from nsync.store import schema
from nsync.store.catalogue import sizes
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.queries import using_indexes

DIDS_MAX = 10_000
"""How many DIDs are in memory at a time: their desired states and rows take some 30 MiB. With
large values they are fewer (`sizes.PART_BYTES`)."""
FETCHED_ROWS = 100
"""How many rows are fetched at once. Each can have megabytes."""

_DESIRED = staged_table(
    "desired",
    Column("scope", String),
    Column("name", String),
    Column("item_index", Integer),
    Column("turn", Integer),
    Column("packed", LargeBinary),
)
"""Each desired state with the index of its item in the batch."""
_PARENTS_TURN, _CHILDREN_TURN = 0, 1
"""The order of writing: a collection must exist before anything is attached to it."""
_CHANGED = staged_table("parts", *(Column(column.name, column.type) for column in schema.imported_part.columns))
_STATES = {state.value: state.name for state in ReplicaState}
AT_ROW = ("c.scope", "c.name")


class ImportedPart(NamedTuple):
    """Says what one item has written of one DID."""

    source: str
    values: Values
    """The values as they are `remembered`."""
    is_attached: bool = False
    """Tells whether the import has attached the DID to the item."""
    is_listed: bool = True
    """Tells whether the item still names the DID. If not, something here still needs its rows."""


def remembered(key: str, value: Any) -> Any:
    """Returns what a part stores of a value. Of a document or a JSON value that is its SHA-256,
    since no redaction reaches a copy (R5.10). Other values, and such hashes, stay as they are."""
    is_json_text = isinstance(value, str) and blanks.is_json(key)
    return sha256(value.encode()).digest() if is_json_text else value


@dataclass
class ImportCase:
    """All that is known of one DID: what items ask for, its rows, and what items wrote before."""

    did: Did
    desired: list[tuple[int, DesiredState]] = field(default_factory=list)
    """Each desired state with the index of its item. An item that lists the DID twice has two."""
    row: Optional[DidEntry] = None
    values: Values = field(default_factory=dict)
    """The values of its rows."""
    is_lost: bool = False
    parts: dict[int, ImportedPart] = field(default_factory=dict)
    """What items have written of it, by their ids. What is older than the row is left out."""

    @property
    def desired_identity(self) -> Optional[Identity]:
        """The identity that the first item gives the DID; None for the child of a container."""
        _, state = self.desired[0]
        return state.identity

    def is_made_by_import(self) -> bool:
        """Tells whether an import has created the row of the DID."""
        return any(MADE in part.values for part in self.parts.values())

    def imported_keys(self) -> set[str]:
        """Returns the keys of all values that imports have written."""
        return {key for part in self.parts.values() for key in part.values}


_CasesByName = dict[Any, list[ImportCase]]
"""Cases by scope and name, as Rucio's tables spell them."""


class PartStore:
    """Reads and writes parts within one transaction."""

    def __init__(self, session: Session, stage: Stage) -> None:
        self._session, self._stage = session, stage
        self._cached: Optional[list[ImportCase]] = None
        """All staged DIDs as they were first read, if they fit into one list."""

    def stage(self, states: Iterable[tuple[int, Did, DesiredState]]) -> None:
        """Replaces the staged desired states. Each comes with the index of its item."""
        rows = (
            (*names_of(did), index, _turn(identity), _packed(identity, values))
            for index, did, (identity, values) in states
        )
        self._cached = None
        self._stage.put(_DESIRED, [])
        for chunk in constrained_batches(rows, sizes.PART_BYTES, DIDS_MAX, _staged_bytes, strict=False):
            bulk_insert(self._session.connection(), _DESIRED.name, _DESIRED.columns.keys(), chunk)
        self._stage.analyse(_DESIRED)

    def cases(self, without: Collection[int]) -> Iterator[list[ImportCase]]:
        """Yields the staged DIDs in lists, first the items that are collections.

        `without` has the indexes of the items that are left out. It may only grow from call to
        call, since their desired states are removed from the cache.
        """
        if self._cached is not None:
            for case in self._cached:
                case.desired = [(index, state) for index, state in case.desired if index not in without]
            yield [case for case in self._cached if case.desired]
            return
        staged = streamed(self._session, _SORTED, {"without": list(without)})
        by_did = groupby(staged, key=attrgetter("turn", "scope", "name"))
        cases = (
            ImportCase(Did(external(scope), name), list(map(_unpacked, rows))) for (_, scope, name), rows in by_did
        )
        parts = peekable(constrained_batches(cases, sizes.PART_BYTES, DIDS_MAX, _desired_bytes, strict=False))
        for index, chunk in enumerate(map(list, parts)):
            if index == 0 and not parts:
                self._cached = chunk
            yield self.read(chunk)

    def read(self, cases: list[ImportCase]) -> list[ImportCase]:
        """Fills `cases` with Rucio's rows and with the stored parts, and returns them."""
        by_name: _CasesByName = {}
        for case in cases:
            by_name.setdefault(names_of(case.did), []).append(case)
        reader = DidRows(self._session, None)
        with using_indexes(self._session.connection()):
            # The DIDs go first: replicas and parts are looked up only for those that exist.
            created_at = self._read_dids(reader, by_name)
            self._read_replicas(by_name, created_at)
            self._read_parts(by_name, created_at)
        return cases

    def _read_dids(self, reader: DidRows, by_name: _CasesByName) -> dict[Any, datetime]:
        """Fills in the rows of the DIDs. Returns when each one that exists was created."""
        created_at: dict[Any, datetime] = {}
        columns = f"{reader.columns}, o.state IS NOT NULL AS is_open_data, d.availability, d.created_at"
        for row, _, entry in reader.entries(look_up(self._session, columns, reader.source, AT_DID, by_name)):
            scope, name, *_, is_open_data, availability, creation_time = row
            created_at[scope, name] = creation_time or datetime.min
            for case in by_name[scope, name]:
                case.row = entry
                case.is_lost = availability == DIDAvailability.LOST.value
                # An entry knows no drafts. If it has a state, that replaces this one.
                case.values = {fields.OPENDATA: DRAFT} if is_open_data else {}
                case.values.update(entry.stated())
                if entry.closed is not None:
                    case.values[fields.CLOSED] = entry.closed
        return created_at

    def _read_replicas(self, by_name: _CasesByName, existing: Collection[Any]) -> None:
        columns = f"c.scope, c.name, {RSE_ID}, c.path, c.state"
        for scope, name, rse_id, path, state in look_up(self._session, columns, "replicas c", AT_ROW, existing):
            for case in by_name[scope, name]:
                case.values[AT + rse_id] = ((path or "").lstrip("/"), _STATES[state])

    def _read_parts(self, by_name: _CasesByName, created_at: Mapping[Any, datetime]) -> None:
        rows = look_up(self._session, _PART, "nsync_imported_part c", AT_ROW, created_at)
        for scope, name, item, since, source, packed, is_attached, is_listed in rows:
            if since < created_at[scope, name]:
                continue  # the part describes an earlier DID of this name, which was deleted
            for case in by_name[scope, name]:
                case.parts[item] = ImportedPart(source, dict(codec.load(packed)), is_attached, is_listed)

    def write(self, parts: Mapping[tuple[Did, int], Optional[ImportedPart]]) -> None:
        """Stores parts by DID and item id, and deletes those that are None. Call it after their
        DIDs are made, since `read` ignores a part that is older than its DID."""
        now = utc_now()
        stored, deleted = [], []
        for (did, item), part in parts.items():
            if part is None:
                deleted.append((*names_of(did), item))
            else:
                packed = codec.pack([(key, remembered(key, value)) for key, value in part.values.items()])
                stored.append((*names_of(did), item, part.is_listed, part.is_attached, now, packed))
        self._execute_on(stored, _PUT, _CHANGED.columns.keys())
        self._execute_on(deleted, _DELETE, ["scope", "name", "item"])

    def _execute_on(self, rows: Sequence[tuple[Any, ...]], statement: TextClause, columns: Sequence[str]) -> None:
        """Stages rows of parts, and runs a statement that reads them."""
        if rows:
            self._stage.put(_CHANGED, rows, columns)
            with using_indexes(self._session.connection()):
                self._session.execute(statement)

    def unlist(self, ids_by_index: Mapping[int, int]) -> None:
        """Marks as unlisted those parts of these items for which no desired state is staged."""
        if ids_by_index:
            self._session.execute(_UNLIST, {"indexes": list(ids_by_index), "items": list(ids_by_index.values())})

    def unlisted(self, items: Collection[int]) -> Iterator[dict[Did, dict[int, bool]]]:
        """Yields the DIDs that `items` list no more, some at a time. Each has the ids of these
        items, and whether they have attached it."""
        if not items:
            return
        groups = groupby(streamed(self._session, _UNLISTED, {"items": list(items)}), key=attrgetter("scope", "name"))
        dids = (
            (Did(external(scope), name), {item: is_attached for _, _, item, is_attached in rows})
            for (scope, name), rows in groups
        )
        yield from map(dict, chunked(dids, DIDS_MAX))


def streamed(session: Session, query: TextClause, values: Mapping[str, Any]) -> Iterator[Sequence[Any]]:
    """Yields the rows of a query as they were when it began, while others are written."""
    with session.execute(query.execution_options(stream_results=True), values) as result:
        for rows in result.partitions(FETCHED_ROWS):
            yield from rows


def _packed(identity: Optional[Identity], values: Values) -> bytes:
    return codec.pack((identity and tuple(identity), tuple(values.items())))


def _unpacked(row: Sequence[Any]) -> tuple[int, DesiredState]:
    """Returns the index of the item and the desired state in a row of `_SORTED`."""
    *_, index, packed = row
    identity, values = codec.load(packed)
    return index, DesiredState(identity and Identity(*identity), dict(values))


def _staged_bytes(row: Sequence[Any]) -> int:
    *_, packed = row
    return len(packed)


def _desired_bytes(case: ImportCase) -> int:
    return sum(len(value) for _, state in case.desired for value in state.values.values() if type(value) is str)


def _turn(identity: Optional[Identity]) -> int:
    return _CHILDREN_TURN if identity is None or identity.type == fields.FILE else _PARENTS_TURN


_SORTED = text(
    f"""
    SELECT turn, scope, name, item_index, packed FROM {_DESIRED.name}
    WHERE item_index <> ALL(CAST(:without AS integer[]))
    ORDER BY turn, scope COLLATE "C", name COLLATE "C", item_index
    """
)
_SOURCE = "(SELECT source FROM nsync_imported i WHERE i.id = c.item)"
"""With a join, PostgreSQL may begin with the items, and read all their parts for each name."""
_PART = f"c.scope, c.name, c.item, c.since, {_SOURCE}, c.stated, c.is_attached, c.is_listed"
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
    WITH items (item_index, id) AS (SELECT * FROM unnest(CAST(:indexes AS integer[]), CAST(:items AS bigint[]))),
    named AS (
        SELECT p.item, p.scope, p.name, p.ctid AS address
        FROM nsync_imported_part p WHERE p.item = ANY(CAST(:items AS bigint[])) AND p.is_listed
        UNION ALL
        SELECT i.id, w.scope, w.name, NULL FROM {_DESIRED.name} w JOIN items i ON i.item_index = w.item_index
    )
    UPDATE nsync_imported_part SET is_listed = FALSE WHERE ctid = ANY(ARRAY(
        SELECT (array_agg(address))[1] FROM named GROUP BY item, scope, name HAVING count(address) = count(*)
    ))
    """
)
"""Groups instead of joining. With old statistics, a join could compare each part with each staged
row."""
_UNLISTED = text(
    """
    SELECT scope, name, item, is_attached FROM nsync_imported_part
    WHERE item = ANY(CAST(:items AS bigint[])) AND NOT is_listed ORDER BY scope, name
    """
)
