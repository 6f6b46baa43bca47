"""Marks, loads and saves the rows of `nsync_sum`.

A row names only where its range starts, so the rows of a parent cover all names. As in `store.due`,
a change adds 1 to `due`, the node reads without a lock, and what was marked meanwhile stays due.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Optional

from sqlalchemy import Connection, or_, select, text, update

from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, Replica, did_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import Names, external, internal, names_of
from nsync.rucio_bridge.sums import values
from nsync.rucio_bridge.sums.content import FIRST, Span
from nsync.rucio_bridge.sums.values import RangeSums
from nsync.store import schema
from nsync.store.sql import named_values
from nsync.store.sql.bound_rows import KEYS_MAX, BoundQuery, KeyedSql, same
from nsync.store.sql.long_keys import name_column
from nsync.store.sql.queries import chunks

_ROW = schema.sums.c
_PARENT = ("scope", "name")
_KEY = (*_PARENT, "start_scope", "start_name")


class RowVersion(NamedTuple):
    """A row as it was when it was loaded."""

    start: Names
    marks: int
    saved_ms: int
    rse_ids: tuple[str, ...]
    """The RSEs at which the range had a replica."""


class SummedRange(NamedTuple):
    """A range with its sums."""

    span: Span
    sums: Optional[RangeSums] = None
    is_valid: bool = False
    """Whether nothing in it is known to have changed since."""
    versions: frozenset[RowVersion] = frozenset()
    """The rows from which it was loaded, split or joined."""
    is_saved: bool = False
    before_audit: Optional[RangeSums] = None
    """The stored sums, if they were left out since an audit has made them due."""


# ---- marking


class ChangedRanges:
    """Collects ranges within one transaction. It writes nothing before `mark`."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx
        self._keys: set[Names] = set()
        self._children: set[Names] = set()
        self._links: list[Names] = []

    def add(self, facts: Iterable[Fact]) -> None:
        """Adds the ranges in which these facts are summed."""
        for fact in facts:
            if isinstance(fact, (Did, Replica)):
                self._children.add(names_of(did_of(fact)))
            elif isinstance(fact, (Attachment, Constituent)):
                self._children.add(names_of(fact.child))  # its other parents have summed where else it is
                self._links.append((*names_of(did_of(fact)), *names_of(fact.child)))
        self._look_up(unless_below=KEYS_MAX)

    def add_files(self, scope: str, names: Iterable[str]) -> None:
        """Adds the ranges that have these files."""
        local = internal(scope)
        self._children.update((local, name) for name in names)
        self._look_up(unless_below=KEYS_MAX)

    def add_sheet(self, scope: str, parents: Iterable[Did], names: Sequence[str]) -> None:
        """Adds the ranges that have the files `names`. `parents` must be all their shared
        parents."""
        for parent in parents:
            begins = (*names_of(parent), internal(scope))
            self._links += [(*begins, name) for name in names]
        self._look_up(unless_below=KEYS_MAX)

    def add_whole(self, parents: Collection[Did]) -> None:
        """Adds all ranges of these DIDs, since they leave."""
        self._keys.update(map(tuple, _OF_PARENTS.rows(self._tx.connection, [names_of(did) for did in parents])))

    def keys(self) -> set[Names]:
        """Returns the keys of the rows."""
        self._look_up()
        return self._keys

    def mark(self) -> None:
        """Marks the ranges. A parent without a row gets its first one."""
        keys = [(scope, name, *start) for scope, name, *start in self.keys() if name_column(name)]
        _MARK.run(self._tx.connection, sorted(keys))

    def _look_up(self, unless_below: int = 1) -> None:
        """Finds the ranges of the DIDs and links that were added, unless these are still too
        few."""
        if len(self._children) + len(self._links) >= unless_below:
            rows = [*((None, None, *child) for child in self._children), *self._links]
            self._keys.update(map(tuple, _CHANGED.rows(self._tx.session.connection(), rows)))
            self._children, self._links = set(), []


def mark_all(connection: Connection) -> None:
    """Notes a change that can concern any range."""
    connection.execute(update(schema.sums).values(due=_ROW.due + 1, is_changed=True))


def renew_all(connection: Connection, parents: Collection[Did]) -> None:
    """Lets the node read all ranges again, and those of `parents` that have no row. Readers go on
    using the stored sums meanwhile."""
    connection.execute(update(schema.sums).values(due=_ROW.due + 1))
    _ADD.run(connection, [(*names_of(did), *FIRST) for did in parents])


def _ranges_of(sql: KeyedSql, link: str, is_outer: bool = False) -> str:
    """Returns the join that finds the range `t` of a link."""
    collation = ' COLLATE "default"' if sql.is_postgresql else ""
    child = f"{link}.child_scope{collation}, {link}.child_name{collation}"
    starts_before = f"{same('t', *_PARENT, of=link)} AND (t.start_scope, t.start_name) <= ({child})"
    return sql.join_first("nsync_sum", "t", starts_before, "t.start_scope DESC, t.start_name DESC", 1, is_outer)


def _changed(sql: KeyedSql) -> str:
    """Spells the query for the ranges with some links. A row without a parent stands for all links
    to its child, and to the files in that if it is an archive: these can be read through it."""
    in_archive = sql.join("archive_contents", "a", "a.scope = n.scope AND a.name = n.name")
    contains = "c.child_scope = n.scope AND c.child_name = n.name"
    ranges = " UNION ".join(
        f"SELECT {_COLUMNS} FROM named n {sql.join(table, 'c', contains)} {_ranges_of(sql, 'c')}"
        for table in ("contents", "archive_contents")
    )
    return f"""
        WITH children (scope, name) AS (SELECT s.child_scope, s.child_name FROM {sql.rows} WHERE s.scope IS NULL),
        named (scope, name) AS (
            SELECT scope, name FROM children UNION ALL SELECT a.child_scope, a.child_name FROM children n {in_archive}
        ) {ranges}
        UNION SELECT s.scope, s.name, coalesce(t.start_scope, ''), coalesce(t.start_name, '')
        FROM {sql.rows} {_ranges_of(sql, "s", is_outer=True)} WHERE s.scope IS NOT NULL
        """


_COLUMNS = ", ".join(f"t.{name}" for name in _KEY)
_INSERT = f"INSERT INTO nsync_sum ({', '.join(_KEY)}, due, is_changed, saved_ms, rse_ids, sums)"
_CHANGED = BoundQuery((*_PARENT, "child_scope", "child_name"), _changed)
_OF_PARENTS = BoundQuery(_PARENT, lambda sql: sql.select(_COLUMNS, "nsync_sum t", same("t", *_PARENT)))
_NEW = f"{_INSERT} SELECT s.*, 1, TRUE, 0, '', NULL FROM {{rows}} WHERE TRUE ON CONFLICT ({', '.join(_KEY)}) DO"
_ADD = BoundQuery(_KEY, lambda sql: f"{_NEW.format(rows=sql.rows)} NOTHING")
_MARK = BoundQuery(
    _KEY, lambda sql: f"{_NEW.format(rows=sql.rows)} UPDATE SET due = nsync_sum.due + 1, is_changed = TRUE"
)


# ---- reading


def load(
    connection: Connection, parents: Collection[Did], changed: Collection[Names], renews: bool
) -> dict[Did, list[SummedRange]]:
    """Returns the ranges of each parent in their order. The rows with the keys `changed` count as
    marked. `renews`: the sums that an audit has made due are left out."""
    # The rows come with the last range first, since a range ends where the next one starts.
    backwards: dict[Did, list[SummedRange]] = {did: [] for did in parents}
    rows = _LOAD.rows(connection, [names_of(did) for did in parents])
    for scope, name, *start, marks, saved_ms, rse_ids, is_changed, encoded in rows:
        parent = Did(external(scope), name)
        later_ranges = backwards[parent]
        end = later_ranges[-1].span.start if later_ranges else None
        span = Span(parent, tuple(start), end)

        stored = None if encoded is None else values.decode(encoded)
        is_due_by_audit = marks and not is_changed
        sums, before_audit = (None, stored) if renews and is_due_by_audit else (stored, None)
        is_valid = not is_changed and (scope, name, *start) not in changed
        versions = frozenset([RowVersion(span.start, marks, saved_ms, tuple(rse_ids.split()))])
        later_ranges.append(SummedRange(span, sums, is_valid, versions, is_saved=True, before_audit=before_audit))
    # A parent without rows has one range of all names, which is still to be read.
    return {did: ranges[::-1] or [SummedRange(Span(did))] for did, ranges in backwards.items()}


def due_parents(connection: Connection, most: int) -> list[Did]:
    """Returns the parents of the marked ranges that have waited longest."""
    rows = connection.execute(select(_ROW.scope, _ROW.name).where(_ROW.due > 0).order_by(_ROW.saved_ms).limit(most))
    return list(dict.fromkeys(Did(external(scope), name) for scope, name in rows))


def parents_at(connection: Connection, rse_ids: Collection[str]) -> set[Did]:
    """Returns the parents that had a replica at one of these RSEs when they were summed."""
    parents = set()
    for some in chunks(rse_ids):
        is_there = or_(*(_ROW.rse_ids.contains(rse_id) for rse_id in some))
        for scope, name in connection.execute(select(_ROW.scope, _ROW.name).where(is_there)):
            parents.add(Did(external(scope), name))
    return parents


def _rows_of(sql: KeyedSql, columns: str) -> str:
    return f"SELECT {_COLUMNS}, {columns} FROM {sql.rows} {sql.join('nsync_sum', 't', same('t', *_PARENT))}"


_VERSION = "t.due, t.saved_ms, t.rse_ids"
_LOAD = BoundQuery(
    _PARENT,
    lambda sql: f"{_rows_of(sql, f'{_VERSION}, t.is_changed, t.sums')} ORDER BY t.start_scope DESC, t.start_name DESC",
)
_VERSIONS = BoundQuery(_PARENT, lambda sql: _rows_of(sql, _VERSION))


# ---- saving


def save(connection: Connection, parents: Mapping[Did, Sequence[SummedRange]], now_ms: int) -> set[Did]:
    """Stores the new ranges among all of these parents. Returns the parents for which it has done
    so: all but those that another node has saved since they were loaded."""
    stored_versions = _stored_versions(connection, parents)
    saved: set[Did] = set()
    old_keys: set[Names] = set()
    new_rows = []
    for did, ranges in parents.items():
        stored = stored_versions[did]
        loaded = (version for summed in ranges for version in summed.versions)
        if _without_marks(loaded) != _without_marks(stored):
            continue
        saved.add(did)
        # It must grow whatever the clock says, since other nodes notice this save by it.
        saved_ms = max([now_ms, *(version.saved_ms + 1 for version in stored)])
        for summed in ranges:
            if not summed.is_saved and summed.sums is not None:
                old_keys.update((*names_of(did), *version.start) for version in summed.versions)
                new_rows.append(_row(summed.span, summed.sums, _is_still_due(summed, stored), saved_ms))
    _DELETE.run(connection, old_keys - {row[: len(_KEY)] for row in new_rows})
    _SAVE.run(connection, new_rows)
    return saved


def _stored_versions(connection: Connection, parents: Collection[Did]) -> dict[Did, set[RowVersion]]:
    versions: dict[Did, set[RowVersion]] = {did: set() for did in parents}
    for scope, name, *start, marks, saved_ms, rse_ids in _VERSIONS.rows(connection, [names_of(did) for did in parents]):
        versions[Did(external(scope), name)].add(RowVersion(tuple(start), marks, saved_ms, tuple(rse_ids.split())))
    return versions


def _is_still_due(summed: SummedRange, stored: set[RowVersion]) -> bool:
    """Tells whether a range may have changed since it was read."""
    if not summed.versions:  # without a row, no change could have left its mark
        return True
    return not summed.versions <= stored


def _row(span: Span, sums: RangeSums, is_due: bool, saved_ms: int) -> tuple[Any, ...]:
    """Returns the bound row for _SAVE."""
    marks = 1 if is_due else 0
    rse_ids = " ".join(sorted(sums.rse_ids))
    return (*names_of(span.parent), *span.start, marks, is_due, saved_ms, rse_ids, values.encode(sums))


def remove(connection: Connection, parents: Collection[Did]) -> None:
    """Deletes all rows of these parents."""
    _REMOVE.run(connection, [names_of(did) for did in parents])


def _without_marks(versions: Iterable[RowVersion]) -> set[tuple[Names, int]]:
    return {(version.start, version.saved_ms) for version in versions}


_DELETE = BoundQuery(_KEY, lambda sql: sql.delete("nsync_sum", same("t", *_KEY)))
_REMOVE = BoundQuery(_PARENT, lambda sql: sql.delete("nsync_sum", same("t", *_PARENT)))
_SAVED = ("due bigint", "is_changed boolean", "saved_ms bigint", "rse_ids", "sums")
_REPLACED = ", ".join(f"{name} = excluded.{name}" for name, *_ in map(str.split, _SAVED))
_SAVE = BoundQuery(
    (*_KEY, *_SAVED),
    lambda sql: (
        f"{_INSERT} SELECT s.* FROM {sql.rows} WHERE TRUE ON CONFLICT ({', '.join(_KEY)}) DO UPDATE SET {_REPLACED}"
    ),
)


# ---- the order of names

_ORDER = "collation of the sums"
_COLLATION = text(
    """
    SELECT concat_ws(' ', j ->> 'datcollate', j ->> 'daticulocale', j ->> 'datlocale', j ->> 'datcollversion')
    FROM pg_database d, to_json(d) j WHERE d.datname = current_database()
    """
)
"""Not every version of PostgreSQL has each of these columns."""


def must_begin_again(connection: Connection) -> bool:
    """Tells whether the table was never filled, or in a database that orders names differently."""
    return named_values.read(connection, _ORDER) != _collation(connection)


def note_begun(connection: Connection) -> None:
    """Records that all parents were marked in this database."""
    named_values.write(connection, _ORDER, _collation(connection))


def _collation(connection: Connection) -> bytes:
    return str(connection.scalar(_COLLATION)).encode() if connection.dialect.name == "postgresql" else b"bytes"
