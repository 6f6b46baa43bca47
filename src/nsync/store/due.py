"""Keeps track of which public data the node must compare (R7.9) or count (R7.13) again.

Each table of results is also the queue of its job:

    mark   The transaction that changes something adds 1 to the column `due` of the rows concerned.
    take   The job reads the due rows that have waited longest, and works on them without a lock.
    save   A short transaction stores the results. A row that was marked since it was taken stays
           due, behind the others, so a busy collection blocks no other one.

A full audit lets the node renew all results, though nothing is known to have changed. It adds
AUDIT_MARK instead of 1, so that readers can tell such rows and go on using them.

Taking writes nothing, so nothing is lost when a node is killed. What the results mean is left to
`store.comparisons` and `rucio_bridge.copies.tables`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Optional

from sqlalchemy import ColumnElement, Connection, Table, func, null, select, text, update

from nsync.core.charter.charter import Charter
from nsync.core.namespace import checks, fields, holds
from nsync.core.namespace.keys import Did
from nsync.store import schema
from nsync.store.sql import direct, named_values
from nsync.store.sql.bound_rows import BoundQuery, same
from nsync.store.sql.long_keys import name_column
from nsync.store.sql.queries import chunks

AUDIT_MARK = 1 << 32
"""More than the changes that a row can get between two saves."""

_KEY = ("scope", "name")
_QUEUES = (schema.sums, schema.comparison, schema.dataset)
_LENGTHS = select(
    *(select(func.count()).select_from(table).where(text("due > 0")).scalar_subquery() for table in _QUEUES)
)


class DueRow(NamedTuple):
    """A row as it was when it was taken."""

    did: Did
    did_type: Optional[str]
    """None if the table does not store it."""
    marks: int
    """How often it had been marked."""
    saved_ms: int
    """When its result had been saved last; 0 for a new row. Another node may save it meanwhile,
    and new marks may then reach the same number."""


class DueQueue:
    """Marks, takes and saves the rows of one table."""

    def __init__(self, table: Table, saved_ms: str, result: Sequence[str], stores_outdated: bool) -> None:
        """`saved_ms` is the column with the time of the last save. `result` lists the columns that
        `save` writes, as `BoundQuery` takes them. `stores_outdated` says whether a result is stored
        although its row was marked in the meantime."""
        self._table = table
        self._saved_ms = table.c[saved_ms]

        def is_unchanged(alias: str) -> str:
            return f"{alias}.due = s.marks AND {alias}.{saved_ms} = s.saved_ms"

        by_key = same("t", *_KEY)
        if_unchanged = f"{by_key} AND {is_unchanged('t')}"
        if stores_outdated:
            saved_rows, due = by_key, f"CASE WHEN {is_unchanged(table.name)} THEN 0 ELSE 1 END"
        else:
            saved_rows, due = if_unchanged, "0"
        names = [column.split()[0] for column in result]
        assigned = f"due = {due}, {saved_ms} = :ms, " + ", ".join(f"{name} = s.{name}" for name in names)
        taken = (*_KEY, "marks bigint", "saved_ms bigint")
        returning = f" RETURNING {table.name}.scope, {table.name}.name"

        self._mark = BoundQuery(_KEY, lambda sql: sql.update(table.name, "due = due + 1", by_key, _KEY))
        self._save = BoundQuery(
            (*taken, *result), lambda sql: sql.update(table.name, assigned, saved_rows, _KEY) + returning
        )
        self._remove = BoundQuery(taken, lambda sql: sql.delete(table.name, if_unchanged, _KEY) + returning)
        self._postpone = BoundQuery(_KEY, lambda sql: sql.update(table.name, f"{saved_ms} = :ms", by_key, _KEY))

    def mark(self, connection: Connection, dids: Collection[Did]) -> None:
        """Notes that something in these DIDs has changed. Those without a row are passed over."""
        self._mark.run(connection, _keys(set(dids)))

    def mark_all(self, connection: Connection, *conditions: ColumnElement[bool]) -> None:
        """Marks all rows that meet the conditions."""
        connection.execute(update(self._table).where(*conditions).values(due=self._table.c.due + 1))

    def renew_all(self, connection: Connection) -> None:
        """Makes all rows due, without saying that they have changed."""
        connection.execute(update(self._table).values(due=self._table.c.due + AUDIT_MARK))

    def take(self, connection: Connection, most: int) -> list[DueRow]:
        """Returns the due rows that have waited longest."""
        columns = self._table.c
        query = select(columns.scope, columns.name, columns.get("type", null()), columns.due, self._saved_ms)
        rows = connection.execute(query.where(columns.due > 0).order_by(self._saved_ms).limit(most))
        return [DueRow(Did(scope, name), did_type, marks, saved_ms) for scope, name, did_type, marks, saved_ms in rows]

    def save(self, connection: Connection, results: Mapping[DueRow, Optional[Sequence[Any]]], now_ms: int) -> set[Did]:
        """Stores results. None stands for a DID that is not public any more, and removes its row.
        Returns the DIDs whose result was stored, or whose row was removed."""
        to_save, to_remove = [], []
        for row, result in results.items():
            taken = (row.did.scope, row.did.name, row.marks, row.saved_ms)
            if result is None:
                to_remove.append(taken)
            else:
                to_save.append((*taken, *result))
        saved = self._save.rows(connection, to_save, ms=now_ms)
        removed = self._remove.rows(connection, to_remove)
        done = {Did(scope, name) for scope, name in (*saved, *removed)}
        # These were marked again meanwhile. They stay due, and go to the end of the queue.
        outdated = {row.did for row in results} - done
        self._postpone.run(connection, _keys(outdated), ms=now_ms)
        return done


def has_changed(due: Any) -> Any:
    """Tells whether a change has marked a row. `due` is its value, or the column."""
    return due % AUDIT_MARK != 0


class QueueLengths(NamedTuple):
    """How many rows are due."""

    sums: int
    comparisons: int
    counts: int


def queue_lengths(connection: Connection) -> QueueLengths:
    """Asks the three queues with one statement."""
    return QueueLengths(*direct.tuples(connection, _LENGTHS)[0])


def _keys(dids: Iterable[Did]) -> list[tuple[str, str]]:
    return [did.names for did in dids]


COMPARISONS = DueQueue(
    schema.comparison,
    saved_ms="compared_ms",
    result=("state", "cause", "text", "fix", "files bigint", "example"),
    stores_outdated=False,  # no verdict is shown while a collection is due
)
COUNTS = DueQueue(
    schema.dataset,
    saved_ms="counted_ms",
    result=("type", "home", "files bigint", "bytes bigint", "copies bigint", "holdings", "reports", "spoilt bigint"),
    stores_outdated=True,  # or else a dataset that changes all the time would never have a count
)


# ---- further ways in which a count becomes due

COUNT_BASIS = "basis of the counts"
"""The name of the stored digest of the RSEs, grants and members by which the node counts."""

_ADD_COUNTS = BoundQuery(
    ("scope", "name", "type", "digest", "home"),
    lambda sql: (
        "INSERT INTO nsync_dataset"  # noqa: S608 - constants
        " (scope, name, type, digest, home, due, counted_ms, files, bytes, copies, holdings)"
        f" SELECT s.*, 1, 0, 0, 0, 0, '[]' FROM {sql.rows} WHERE TRUE ON CONFLICT DO NOTHING"
    ),
)


def add_to_counts(connection: Connection, charter: Charter, types: Mapping[Did, str]) -> None:
    """Adds a due row for each of these public DIDs that has none."""
    rows = []
    for did, did_type in types.items():
        home = charter.home(did.scope)
        if home is not None and name_column(did.name) is not None:
            rows.append((did.scope, did.name, did_type, checks.digest_of(did), home.name))
    _ADD_COUNTS.run(connection, rows)


def count_public_datasets(connection: Connection) -> int:
    """Returns how many public datasets the namespace has here: all that `nsync copies` lists."""
    return connection.execute(select(func.count()).where(schema.dataset.c.type != fields.CONTAINER)).scalar_one()


def recount(connection: Connection, digests: Collection[str]) -> None:
    """Marks the datasets whose names have these digests."""
    for chunk in chunks(digests):
        COUNTS.mark_all(connection, schema.dataset.c.digest.in_(chunk))


def recount_checked(connection: Connection, keys: Iterable[Any]) -> None:
    """Marks the datasets whose checks or hold states are among these keys of statements."""
    digests = (checks.digest_in(key) or holds.digest_in(key) for key in keys)
    recount(connection, {digest for digest in digests if digest})


def recount_all(connection: Connection) -> None:
    """Notes a change that can concern any dataset. The node also looks for
    public data that have no row."""
    COUNTS.mark_all(connection)
    named_values.write(connection, COUNT_BASIS, b"")
