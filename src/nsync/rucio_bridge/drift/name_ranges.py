"""Reads the rows of many files in one scope: by ranges of names where the files follow each other
in Rucio's indexes, and by key elsewhere.

On PostgreSQL a range takes a third of the time. SQLite gains little by it, and reads all by key.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Sequence
from itertools import chain
from typing import Any, NamedTuple

from sqlalchemy import CursorResult, Table, text
from sqlalchemy.orm import Session

from nsync.rucio_bridge.tables.lookup import ROWS, Names, look_up
from nsync.rucio_bridge.tables.metadata import DIDS
from nsync.store.sql.queries import plain_rows

DIDS_PER_FILE_MAX = 3
"""Says how many DIDs a range may have for each file that is wanted of it. Beyond that, keys cost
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
            self._ranges = [_NameRange(*one) for (one,) in self._execute(_DENSE)]

    def dids(self, *columns: str, where: str) -> list[Sequence[Any]]:
        """Returns the name and `columns` of the DIDs for which `where` holds. `rows` then reads at
        least the rows of these.

        A file that no range has brought is looked up. So it does not matter that the database may
        order names otherwise than Python.
        """
        selected = ", ".join(("c.name", *columns))
        found = list(plain_rows(self._execute(_query(DIDS, selected, "c.", where)))) if self._ranges else []
        missing = set(chain.from_iterable(self._groups)).difference(row[0] for row in found)
        self._keys = [(self._scope, name) for name in sorted(missing)]
        source = f"{DIDS.name} c JOIN (SELECT 1 AS one) o ON {where}"
        return found + list(look_up(self._session, selected, source, ("c.scope", "c.name"), self._keys))

    def rows(self, table: Table, *columns: str, file: str = "c.") -> Iterator[Sequence[Any]]:
        """Yields the name of the file and `columns` for each row in `table`, which may be more than
        fit into memory. `file` is how the columns begin that name the file."""
        selected, on = ", ".join((f"{file}name AS file_name", *columns)), (f"{file}scope", f"{file}name")
        if self._ranges:
            with self._execute(_query(table, selected, file), stream_results=True) as found:
                yield from chain.from_iterable(found.partitions(ROWS))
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
    found: list[_NameRange] = []
    for one in sorted(_NameRange(names[0], names[-1], len(names)) for names in groups):
        if found and one.first <= found[-1].last:
            before = found.pop()
            one = _NameRange(before.first, max(before.last, one.last), before.files + one.files)
        found.append(one)
    return found
