"""Reads and writes open data: the state, the names that only one DID may have (DOI and record id),
and the document.

All names that change are released before any is written, so two DIDs can exchange theirs within one
transaction.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from functools import cache
from typing import Any, Callable, NamedTuple, Optional

from rucio.db.sqla.constants import OpenDataDIDState
from sqlalchemy import Connection, bindparam, text
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.catalogue.opendata import UniqueName, unique_name
from nsync.core.namespace import fields, keys
from nsync.core.namespace.keys import Did, Fact
from nsync.rucio_access.host import open_states, references
from nsync.rucio_access.host.opendata_tables import DOCUMENTS, DOIS, OPEN, RECORD_TABLE, has_table
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.metadata import differences, supports_json
from nsync.store.sql import lock_waits
from nsync.store.sql.bound_rows import BoundQuery, as_letter, same
from nsync.store.sql.queries import chunks

DOCUMENTS_MAX = 50
"""How many documents one statement writes. Each can have megabytes."""

_EntriesWithRows = Collection[tuple[Did, DidEntry, DidEntry]]
"""DIDs, each with the entry that is to be written and with its present row."""

_PUBLIC = f"""
    SELECT o.scope, o.name,
        (SELECT CAST(d.did_type AS TEXT) FROM dids d WHERE d.scope = o.scope AND d.name = o.name) AS kind
    FROM {OPEN.name} o WHERE o.state = 'P'
    """
"""Looks up the type of each PUBLIC DID. For a join, PostgreSQL may read all private DIDs."""


def public_among(entries: Mapping[Fact, Optional[Entry]]) -> dict[Did, str]:
    """Returns the PUBLIC DIDs among some entries or rows, each with its type."""
    return {
        did: entry.identity.type
        for did, entry in entries.items()
        if isinstance(entry, DidEntry) and entry.opendata == fields.PUBLIC and isinstance(did, Did)
    }


def public_dids(connection: Connection) -> dict[Did, str]:
    """Returns the DIDs that are PUBLIC in this Rucio, each with its type."""
    return {Did(external(scope), name): kind for scope, name, kind in connection.execute(text(_PUBLIC))}


def count_marked_datasets(connection: Connection) -> int:
    """Returns how many datasets have the state PUBLIC themselves in this Rucio."""
    return int(connection.execute(text(f"SELECT count(*) FROM ({_PUBLIC}) p WHERE kind = 'D'")).scalar_one())


def unknown_states(connection: Connection) -> list[str]:
    """Returns the values of the column that nsync does not know. It steps through the index from
    one value to the next, and so reads only one row of each."""
    first = f"SELECT state FROM {OPEN.name} WHERE state {{}} ORDER BY state LIMIT 1"
    letters = [connection.scalar(text(first.format("IS NOT NULL")))]
    while letters[-1] is not None:
        letters.append(connection.scalar(text(first.format("> :last")), {"last": letters[-1]}))
    return list(filter(open_states.is_unknown, letters))


def count_with(connection: Connection, letter: str) -> tuple[int, Optional[str]]:
    """Returns how many DIDs have a value in the column, and one of them."""
    query = text(f"SELECT count(*), min(scope || ':' || name) FROM {OPEN.name} WHERE state = :letter")
    count, example = connection.execute(query, {"letter": letter}).one()
    return count, example


class UniqueColumn(NamedTuple):
    """Names a field whose values only one DID may have, and the column in which Rucio keeps it."""

    field: str
    table: str
    column: str


_UNIQUE = (UniqueColumn(fields.DOI, DOIS.name, "doi"), UniqueColumn(fields.RECORD, RECORD_TABLE, "record_id"))
UNIQUE_COLUMNS = tuple(column for column in _UNIQUE if has_table(column.table))
"""Those that this Rucio has."""


def has_too_large_record_id(entry: Optional[Entry]) -> bool:
    """Tells whether the record id of an entry is beyond Rucio's column."""
    return isinstance(entry, DidEntry) and (entry.record or 0) > fields.INTEGER_MAX


def changed(
    desired: Mapping[Fact, Optional[Entry]], gone: Collection[Fact], actual: Mapping[Fact, Entry]
) -> list[Fact]:
    """Returns the facts whose open data must be written, and those that release a name when they
    go."""
    written = [
        fact
        for fact, entry in desired.items()
        if isinstance(entry, DidEntry)
        and (_open_data_of(entry) != _NOTHING or fact in actual)
        and _differ(entry, _row_of(fact, actual))
    ]
    return written + [
        fact for fact in gone if any(getattr(actual[fact], column.field, None) is not None for column in UNIQUE_COLUMNS)
    ]


def free_names(
    session: Session,
    desired: Mapping[Fact, Optional[Entry]],
    actual: Mapping[Fact, Entry],
    is_home: Callable[[Did], bool],
) -> None:
    """Deletes the names of foreign DIDs that have them no more, so that others can take them. A
    local DID keeps the name that local users gave it."""
    for column in UNIQUE_COLUMNS:
        gone = [
            names_of(did)
            for did, entry, row in _dids(desired, actual)
            if getattr(row, column.field, None) not in (None, getattr(entry, column.field, None)) and not is_home(did)
        ]
        _deleting(column.table).run(session.connection(), gone)


def end_records(session: Session, desired: Mapping[Fact, DidEntry], actual: Mapping[Fact, Entry]) -> None:
    """Deletes the open-data rows of DIDs that have lost their state, and have no name or document:
    they were erased and made again. Call it after `write`."""
    ended = [
        did
        for did, entry, row in _dids(desired, actual)
        if entry is not None and row is not None and row.opendata is not None and _open_data_of(entry) == _NOTHING
    ]
    delete(session, ended)


def among(session: Session, dids: Collection[Did]) -> set[Did]:
    """Returns those of `dids` that are open data in this Rucio, in any state."""
    rows = look_up(session, "o.scope, o.name", f"{OPEN.name} o", ("o.scope", "o.name"), list(map(names_of, dids)))
    return {Did(external(scope), name) for scope, name in rows}


def delete(session: Session, dids: Collection[Did]) -> None:
    """Deletes the state, names and document of those `dids` that are open data."""
    names = list(map(names_of, among(session, dids)))
    for table in references.OPEN_DATA:
        _deleting(table).run(session.connection(), names)


def write(session: Session, desired: Mapping[Fact, Optional[Entry]], actual: Mapping[Fact, Entry]) -> None:
    """Writes the state, names and document of DIDs whose rows exist."""
    shown = [(did, entry, row or _EMPTY) for did, entry, row in _dids(desired, actual) if entry is not None]
    _put_states(session, shown)  # first, since the rows of names and documents refer to these
    for column in UNIQUE_COLUMNS:
        _put_names(session, column, shown)
    if supports_json(session):
        _put_documents(session, shown)


def _put_states(session: Session, shown: _EntriesWithRows) -> None:
    """Writes the states that differ, and makes drafts of DIDs that have only a name or a
    document."""
    letters = {}
    drafts = []
    for did, entry, row in shown:
        if entry.opendata is not None:
            if entry.opendata != row.opendata:
                letters[did] = open_states.LETTERS[entry.opendata]
            continue
        # A DID that was removed and made again is no longer PUBLIC, though its row has stayed.
        if row.opendata == fields.PUBLIC:
            letters[did] = OpenDataDIDState.DRAFT.value
        if _open_data_of(entry) != _NOTHING:
            drafts.append(did)
    _put(session, OPEN.name, "state", letters)
    add_drafts(session, drafts)


def _put_names(session: Session, column: UniqueColumn, shown: _EntriesWithRows) -> None:
    """Writes the DOIs or record ids that are new. `free_names` deletes those that have gone."""
    new_names = {}
    for did, entry, row in shown:
        name = getattr(entry, column.field)
        if name is not None and name != getattr(row, column.field):
            new_names[did] = name
    _put(session, column.table, column.column, new_names)


def add_drafts(session: Session, dids: Collection[Did]) -> None:
    """Makes drafts of those DIDs that are no open data yet. Rucio cannot turn open data into a
    draft again."""
    _put(session, OPEN.name, "state", dict.fromkeys(dids, OpenDataDIDState.DRAFT.value), replaces=False)


def suspend(session: Session, dids: Collection[Did]) -> None:
    """Suspends open data, and changes nothing else of them."""
    _put(session, OPEN.name, "state", dict.fromkeys(dids, OpenDataDIDState.SUSPENDED.value))


def suspend_unlocked(session: Session, dids: list[Did]) -> list[Did]:
    """Suspends those of some open data whose states nobody has locked, and returns them."""
    if dids and (connection := session.connection()).dialect.name == "postgresql":
        names = [] if OPEN.name in lock_waits.locked_tables(connection) else list(map(names_of, dids))
        dids = [Did(external(scope), name) for scope, name in _LOCK_FREE_STATES.rows(connection, names)]
    suspend(session, dids)
    return dids


def make_public(session: Session, dids: Collection[Did]) -> None:
    """Makes open data PUBLIC, and changes nothing else of them."""
    _put(session, OPEN.name, "state", dict.fromkeys(dids, OpenDataDIDState.PUBLIC.value))


def _put_documents(session: Session, shown: _EntriesWithRows) -> None:
    """Writes or deletes the documents that differ."""
    different = [(did, entry) for did, entry, row in shown if fields.OPENDATA_META in differences(entry, row)]
    for some in chunks(different, DOCUMENTS_MAX):
        documents = {did: entry.opendata_meta for did, entry in some if entry.opendata_meta is not None}
        _put(session, DOCUMENTS.name, "meta", documents)
    delete_documents(session, [did for did, entry in different if entry.opendata_meta is None])


def delete_documents(session: Session, dids: Collection[Did]) -> None:
    """Deletes the open-data documents of some DIDs."""
    _deleting(DOCUMENTS.name).run(session.connection(), list(map(names_of, dids)))


def _put(session: Session, table: str, column: str, values: Mapping[Did, Any], replaces: bool = True) -> None:
    rows = [(*names_of(did), value) for did, value in values.items()]
    _putting(table, column, replaces).run(session.connection(), rows)


@cache
def _putting(table: str, column: str, replaces: bool) -> BoundQuery:
    value = {"state": as_letter(OPEN.c.state, "s.given"), "meta": "CAST(s.given AS jsonb)"}.get(column, "s.given")
    otherwise = f"UPDATE SET {column} = excluded.{column}, updated_at = :now" if replaces else "NOTHING"
    return BoundQuery(
        ("scope", "name", "given bigint" if column == "record_id" else "given"),
        lambda sql: (
            f"INSERT INTO {table} (scope, name, {column}, created_at, updated_at)"
            f" SELECT s.scope, s.name, {value}, :now, :now FROM {sql.rows}"
            f" WHERE TRUE ON CONFLICT (scope, name) DO {otherwise}"  # SQLite needs a WHERE before it
        ),
    )


@cache
def _deleting(table: str) -> BoundQuery:
    return BoundQuery(("scope", "name"), lambda sql: sql.delete(table, same("t", "scope", "name")))


def dids_with(session: Session, column: UniqueColumn, values: Collection[Any]) -> dict[Any, Did]:
    """Returns the DIDs that have the `values` in this Rucio, by value."""
    by_value = {}
    for chunk in chunks(sorted(values)):
        query = text(f"SELECT {column.column}, scope, name FROM {column.table} WHERE {column.column} IN :chunk")
        for value, scope, name in session.execute(
            query.bindparams(bindparam("chunk", expanding=True)), {"chunk": chunk}
        ):
            by_value[value] = Did(external(scope), name)
    return by_value


def dids_with_any_case(session: Session, column: UniqueColumn, values: Collection[Any]) -> dict[UniqueName, Did]:
    """Returns the DIDs that have the `values` in this Rucio, compared as the merge compares them:
    the letter case of a DOI does not count (R6.6)."""
    compared = column._replace(column=f"upper({column.column})") if column.field == fields.DOI else column
    by_value = dids_with(session, compared, {unique_name(column.field, value)[1] for value in values})
    return {(column.field, value): did for value, did in by_value.items()}


def _dids(
    desired: Mapping[Fact, Optional[Entry]], actual: Mapping[Fact, Entry]
) -> Iterator[tuple[Did, Optional[DidEntry], Optional[DidEntry]]]:
    for fact, entry in desired.items():
        if isinstance(fact, Did) and (entry is None or isinstance(entry, DidEntry)):
            yield fact, entry, _row_of(fact, actual)


def _row_of(fact: Fact, actual: Mapping[Fact, Entry]) -> Optional[DidEntry]:
    row = actual.get(fact)
    return row if isinstance(row, DidEntry) else None


def _open_data_of(entry: DidEntry) -> tuple[Any, ...]:
    return entry.opendata, entry.doi, entry.record, entry.opendata_meta


_NOTHING = (None, None, None, None)
_EMPTY = DidEntry(keys.Identity(keys.FILE), origin="", closed=None, opendata=None, doi=None)


def _differ(entry: DidEntry, row: Optional[DidEntry]) -> bool:
    """Tells whether a row lacks the open data of its entry. Documents are compared as JSON."""
    if row is None or (entry.opendata, entry.doi, entry.record) != (row.opendata, row.doi, row.record):
        return True
    return fields.OPENDATA_META in differences(entry, row)


_LOCK_FREE_STATES = BoundQuery(
    ("scope", "name"),
    lambda sql: (
        f"SELECT s.scope, s.name FROM {sql.rows}"
        f" WHERE EXISTS (SELECT FROM {OPEN.name} t WHERE {same('t', 'scope', 'name')} FOR NO KEY UPDATE SKIP LOCKED)"
    ),
)
