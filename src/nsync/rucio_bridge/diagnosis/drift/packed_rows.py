"""Compares files that were published in bulk with their rows in Rucio, for `nsync diff` (R7.5). It
works column by column, which is much faster than making an object of each file.

It only finds the files that agree in all that their sheets say. All others are compared fact by
fact (`compare`), which alone decides what a difference is. So a file that is wrongly suspected here
costs time, and changes no finding.

Files come in the order of the logs. In the order of their names, each sheet would be read again and
again if the names of several datasets are mixed.

A *sheet* has the ops about many new files, in columns (`core.namespace.sheets`). Such a file is
*packed* while nothing but the position of its op is stored for it (`store.catalogue.packed_files`).
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain, repeat
from operator import itemgetter
from typing import Any, NamedTuple, Optional

from sqlalchemy import CursorResult, Table, select, text
from sqlalchemy.orm import Session

from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Rse, did_of
from nsync.core.namespace.sheets import Location, Sheet, SheetParent, hashed_paths
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import plain_files
from nsync.rucio_access.tables.archives import ARCHIVES
from nsync.rucio_access.tables.lookup import Names, internal, look_up
from nsync.rucio_access.tables.metadata import COLUMNS, CONTENTS, DIDS
from nsync.rucio_access.tables.rows import REPLICAS, RSE_ID
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_bridge.status import parked
from nsync.store import schema
from nsync.store.sql.bound_rows import FETCHED_ROWS
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import avoiding_plans, plain_rows

PART_FILES = 1 << 13
"""How many files are in memory together, with their rows."""
BY_COLUMNS = True
"""Tells whether sheets are used. Tests switch it off, and expect the same findings."""

LINKS = {fields.ATTACHMENT: CONTENTS, fields.CONSTITUENT: ARCHIVES}
"""The table for each kind of parent."""

_DID = schema.did.c
_COLUMNS = plain_files.selected_columns("c")
_IS_PLAIN = plain_files.is_compared_by_columns("c")

_Replicas = dict[str, tuple[Optional[str], int]]
"""Stands for the stored path and the size of the available replicas at one RSE, by file."""


class ComparedFiles(NamedTuple):
    """Holds what was found out about some packed files."""

    agreeing: list[tuple[Sheet, int]]
    """Their sheets, each with how many of its files agree with their rows."""
    suspect: list[Did]
    """The files that may differ from their rows."""


def compare_packed(tx: RucioTransaction, scope: Optional[str]) -> Iterator[ComparedFiles]:
    """Compares all packed files, or those in one scope, in parts."""
    is_packed = _DID.branch.is_not(None)
    query = select(_DID.name, _DID.branch, _DID.seq).where(is_packed).order_by(_DID.branch, _DID.seq)
    scopes = tx.catalogue.names.scopes(is_packed) if scope is None else [scope]
    for packed_scope in scopes:
        in_scope = query.where(_DID.scope == packed_scope).execution_options(stream_results=True)
        with tx.connection.execute(in_scope) as result:
            for files in result.partitions(PART_FILES):
                yield _compare_part(tx, packed_scope, files)


def sheets_of(tx: RucioTransaction, scope: str, files: Collection[Sequence[Any]]) -> list[Sheet]:
    """Returns what is shown of packed files. Each is given by its name, branch and seq."""
    if not BY_COLUMNS:
        return []
    names, branches, seqs = zip(*files)
    return list(tx.catalogue.packed.sheets(scope, names, list(map(LogPosition, branches, seqs))))


@collector_paused()
def _compare_part(tx: RucioTransaction, scope: str, files: Collection[Sequence[Any]]) -> ComparedFiles:
    """Compares packed files, each given by its name, branch and seq. A file is suspect until its
    sheet is found to agree with its rows."""
    sheets = sheets_of(tx, scope, files)
    rows = _FileRows(tx, scope, sheets)
    agreeing, suspect = [], {name for name, _, _ in files}
    for sheet in sheets:
        names = set(sheet.names).difference(rows.suspect(sheet))
        agreeing.append((sheet, len(names)))
        suspect -= names
    return ComparedFiles(agreeing, [Did(scope, name) for name in sorted(suspect)])


class _FileRows:
    """Holds the rows of which some sheets of one scope speak."""

    def __init__(self, tx: RucioTransaction, scope: str, sheets: Sequence[Sheet]) -> None:
        self._tx, self._scope = tx, scope
        self._private = set(filter(tx.private.has, COLUMNS)) if tx.charter.is_home(tx.me, scope) else set()
        """The columns whose values stay in this Rucio."""
        with avoiding_plans(tx.connection, "seqscan", "bitmapscan"):
            self._ranges = NameRanges(tx.session, internal(scope), [sheet.names for sheet in sheets])
            self._plain, self._columns = self._read_files()
            self._content = self._read_links({parent for sheet in sheets for parent in sheet.parents})
            self._replicas = self._read_replicas({location.key for sheet in sheets for location in sheet.locations})

    # ---- comparing

    def suspect(self, sheet: Sheet) -> Iterator[str]:
        """Yields the files of `sheet` whose rows may differ from it, some of them several times."""
        names = sheet.names
        yield from set(names) - self._plain
        for field in {*sheet.same, *sheet.columns, *self._columns}:
            is_stated = field in sheet.same or field in sheet.columns
            # A row may have a checksum that was never stated, or a private value, and still agree.
            if is_stated or not (field in fields.FILE_IDENTITY or field in self._private):
                row_values = list(map(self._columns.get(field, {}).get, names))
                yield from _unequal(names, _column(sheet, field), row_values)
        for parent in sheet.parents:
            yield from set(names) - self._content[parent]
        for location in sheet.locations:
            yield from self._suspect_at(sheet, location)

    def _suspect_at(self, sheet: Sheet, location: Location) -> list[str]:
        """Returns the files that lack an available replica with their size and path at one RSE."""
        names, rse, rows = sheet.names, location.key, self._tx.rows
        local = rows.rse_of(rse)
        if local is None:
            return list(names)
        stored_paths, sizes = zip(*map(self._replicas[rse].get, names, repeat((None, None))))
        of_other_size = _unequal(names, _column(sheet, "bytes"), sizes)  # also those without a replica

        if rse.instance != rows.instance:  # nsync stores the path of each foreign replica
            row_paths = [(path or "").lstrip("/") for path in stored_paths]
        elif (rule := rows.path_rule(local)).is_hashed and not any(stored_paths):
            if location.paths is None and swapped(self._scope) == self._scope:
                return of_other_size  # both sides would hash the same names
            row_paths = hashed_paths(swapped(self._scope), names)
        else:
            row_paths = list(map(rule.path, repeat(self._scope), names, stored_paths))
        return of_other_size + _unequal(names, location.paths or hashed_paths(self._scope, names), row_paths)

    # ---- reading

    def _read_files(self) -> tuple[set[str], dict[str, Mapping[str, Any]]]:
        """Returns the files whose rows say nothing that a sheet cannot (`plain_files`), and their
        values by field and name. Fields without a value are left out."""
        names, by_field = plain_files.shared_columns(self._ranges.dids(*_COLUMNS, where=_IS_PLAIN))
        columns: dict[str, Mapping[str, Any]] = {field: dict(zip(names, values)) for field, values in by_field.items()}
        plain = set(names)
        for table in plain_files.NOT_COMPARED_BY_COLUMNS:
            plain.difference_update(name for (name,) in self._ranges.rows(table))
        if self._private & columns.keys() and parked.has_any(self._tx.session):
            # A parked DID is counted if its row differs, also in a private value.
            parked_dids = parked.among(self._tx.session, [Did(self._scope, name) for name in plain])
            plain.difference_update(did_of(key).name for key in parked_dids)
        return plain, columns

    def _read_links(self, parents: Collection[SheetParent]) -> dict[SheetParent, set[str]]:
        """Returns the files that Rucio has in each of `parents`."""
        content = {parent: set[str]() for parent in parents}
        for kind, table in LINKS.items():
            # The same sets, by the names that the rows have.
            by_names = {
                (internal(parent.scope), parent.name): files for parent, files in content.items() if parent.kind == kind
            }
            if not by_names:
                continue
            for name, parent_scope, parent_name in self._ranges.rows(table, "c.scope", "c.name", file="c.child_"):
                if (files := by_names.get((parent_scope, parent_name))) is not None:
                    files.add(name)
        return content

    def _read_replicas(self, rses: Collection[Rse]) -> dict[Rse, _Replicas]:
        """Returns the available replicas at each of `rses`. An own RSE has none unless it is
        shared."""
        rows = self._tx.rows
        by_rse = {rse: _Replicas() for rse in rses}
        by_id = {}  # the same dictionaries, by the id that the rows have
        for rse, replicas in by_rse.items():
            local = rows.rse_of(rse)
            if local and (rse.instance != rows.instance or local.id in rows.shared_rse_ids()):
                by_id[local.id] = replicas
        if by_id:
            # The state is compared here, so that PostgreSQL does not choose the index on it.
            for name, rse_id, path, size, state in self._ranges.rows(REPLICAS, RSE_ID, "c.path", "c.bytes", "c.state"):
                if state == "A" and rse_id in by_id:
                    by_id[rse_id][name] = path, size
        return by_rse


def _column(sheet: Sheet, field: str) -> Sequence[Any]:
    return sheet.columns.get(field) or [sheet.same.get(field)] * len(sheet.names)


def _unequal(names: Sequence[str], stated: Sequence[Any], in_rows: Sequence[Any]) -> list[str]:
    """Returns the names at which two columns differ."""
    if tuple(stated) == tuple(in_rows):
        return []
    return [name for name, stated_value, row_value in zip(names, stated, in_rows) if stated_value != row_value]


# ---- Reads the rows of many files in one scope: by ranges of names where the files follow each
# other in Rucio's indexes, and by key elsewhere.
#
# On PostgreSQL a range takes a third of the time. SQLite gains little by it, and reads all by key.


DIDS_PER_FILE_MAX = 3
"""How many DIDs a range may have for each file that is wanted of it. Beyond that, keys cost
less."""

_RANGES = "json_array_elements(CAST(:ranges AS json)) k"
_IN_RANGE = "{table} c WHERE {file}scope = :scope AND {file}name BETWEEN k.value ->> 0 AND k.value ->> 1"
_DENSE = f"""
    SELECT k.value FROM {_RANGES}
    WHERE (
        SELECT 1 FROM {_IN_RANGE.format(table=DIDS.name, file="c.")}
        LIMIT 1 OFFSET {DIDS_PER_FILE_MAX} * CAST(k.value ->> 2 AS integer)
    ) IS NULL
    """


class _NameRange(NamedTuple):
    """Holds the first and the last name of some files, and how many they are."""

    first: str
    last: str
    files: int


class NameRanges:
    """Reads the rows `c` of some files. Rows of other DIDs may be among them, and a row may come
    twice."""

    def __init__(self, session: Session, scope: str, groups: Collection[Sequence[str]]) -> None:
        """`scope` is the text in Rucio's columns. Each of `groups` has sorted names."""
        self._session, self._scope, self._groups = session, scope, groups
        self._keys: list[Names] = []
        """Names the files that are read by key."""
        self._ranges = _joined(groups) if session.connection().dialect.name == "postgresql" else []
        if self._ranges:
            # Only the ranges with few other DIDs stay. `dids` looks up the files of the others.
            self._ranges = [_NameRange(*dense) for (dense,) in self._execute(_DENSE)]

    def dids(self, *columns: str, where: str) -> list[Sequence[Any]]:
        """Returns the name and `columns` of the DIDs for which `where` holds. `rows` then reads at
        least the rows of these.

        A file that no range has brought is looked up. So it does not matter that the database may
        order names otherwise than Python.
        """
        selected = ", ".join(("c.name", *columns))
        in_ranges = list(plain_rows(self._execute(_query(DIDS, selected, "c.", where)))) if self._ranges else []
        missing = set(chain.from_iterable(self._groups)).difference(map(itemgetter(0), in_ranges))  # by name
        self._keys = [(self._scope, name) for name in sorted(missing)]
        source = f"{DIDS.name} c JOIN (SELECT 1 AS one) o ON {where}"
        return in_ranges + list(look_up(self._session, selected, source, ("c.scope", "c.name"), self._keys))

    def rows(self, table: Table, *columns: str, file: str = "c.") -> Iterator[Sequence[Any]]:
        """Yields the name of the file and `columns` for each row in `table`, which may be more than
        fit into memory. `file` is how the columns begin that name the file."""
        selected, on = ", ".join((f"{file}name AS file_name", *columns)), (f"{file}scope", f"{file}name")
        if self._ranges:
            with self._execute(_query(table, selected, file), stream_results=True) as result:
                yield from chain.from_iterable(result.partitions(FETCHED_ROWS))
        yield from look_up(self._session, selected, f"{table.name} c", on, self._keys, many=True)

    def _execute(self, query: str, **options: bool) -> CursorResult[Any]:
        values = {"scope": self._scope, "ranges": json.dumps(self._ranges, ensure_ascii=False)}
        return self._session.connection().execute(text(query).execution_options(**options), values)


def _query(table: Table, selected: str, file: str, where: str = "true") -> str:
    """Returns the SQL that reads each range through an index, as `lookup` does with keys."""
    source = _IN_RANGE.format(table=table.name, file=file)
    return f"SELECT r.* FROM {_RANGES} CROSS JOIN LATERAL (SELECT {selected} FROM {source} AND {where} OFFSET 0) r"


def _joined(groups: Collection[Sequence[str]]) -> list[_NameRange]:
    """Returns the ranges of `groups`. Those that overlap become one."""
    ranges: list[_NameRange] = []
    for name_range in sorted(_NameRange(names[0], names[-1], len(names)) for names in groups):
        if ranges and name_range.first <= ranges[-1].last:
            before = ranges[-1]
            ranges[-1] = _NameRange(before.first, max(before.last, name_range.last), before.files + name_range.files)
        else:
            ranges.append(name_range)
    return ranges
