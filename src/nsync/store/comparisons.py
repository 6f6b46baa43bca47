"""Keeps for each public collection whether it is complete in this Rucio, and why not (R7.9).

The node compares, and the commands only read the results. So they take as long with a million files
as with none. A result is valid only until something in the collection changes: then it is due.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple, Optional

from sqlalchemy import ColumnElement, Connection, Row, case, func, select, tuple_, update

from nsync.core.namespace.keys import Did
from nsync.store import schema
from nsync.store.sql.bound_rows import BoundQuery, same
from nsync.store.sql.long_keys import name_column
from nsync.store.sql.queries import chunks

COMPLETE, INCOMPLETE, NOT_COMPARED = "complete", "incomplete", "not compared"

CAUSES = (WITHHELD, CONFLICT, LOST, PARKED, REMOVED, EDITED, TAKEN, NO_JSON, DIFFERS, UNREADABLE, HIDDEN) = (
    "withheld",
    "conflict",
    "lost",
    "parked",
    "removed",
    "edited",
    "record-id-taken",
    "no-json",
    "differs",
    "unreadable",
    "hidden",
)
"""Says why a collection can be incomplete. Of several causes, the first one is named."""

DUE, UNSTATED = "due", "unstated"
"""Says why it is not compared: something has changed since, or its home has not stated what it
holds."""

Version = tuple[int, int]
"""Says how often a collection had changed since its last comparison, and when that was."""

_ROW = schema.comparison.c
_ADD = BoundQuery(
    ("scope", "name", "state", "cause", "said", "fix", "files bigint"),
    lambda sql: (
        "INSERT INTO nsync_comparison (scope, name, state, cause, text, fix, files, due, compared_ms)"  # noqa: S608
        f" SELECT s.*, 1, 0 FROM {sql.rows} WHERE TRUE ON CONFLICT DO NOTHING"
    ),
)
_KEY = ("scope", "name")
_MARK = BoundQuery(_KEY, lambda sql: sql.update(schema.comparison.name, "due = due + 1", same("t", *_KEY), _KEY))
_POSTPONE = BoundQuery(
    _KEY, lambda sql: sql.update(schema.comparison.name, "compared_ms = :ms", same("t", *_KEY), _KEY)
)
_AT_VERSION = (*_KEY, "due bigint", "compared_ms bigint")
_IS_UNCHANGED = same("t", *_KEY, "due", "compared_ms")
_RETURNING = " RETURNING nsync_comparison.scope, nsync_comparison.name"
_RESULT = "state = s.state, cause = s.cause, text = s.said, fix = s.fix, files = s.files, due = 0, compared_ms = :ms"
_SAVE = BoundQuery(
    (*_AT_VERSION, "state", "cause", "said", "fix", "files bigint"),
    lambda sql: sql.update(schema.comparison.name, _RESULT, _IS_UNCHANGED, _KEY) + _RETURNING,
)
_REMOVE = BoundQuery(_AT_VERSION, lambda sql: sql.delete(schema.comparison.name, _IS_UNCHANGED, _KEY) + _RETURNING)


class Verdict(NamedTuple):
    """Says how complete a collection is here."""

    state: str
    """COMPLETE, INCOMPLETE or NOT_COMPARED."""
    cause: str = ""
    """Says why it is not complete, for programs."""
    text: str = ""
    fix: str = ""
    files: int = 0
    """Says how many files this Rucio has in it."""


IS_DUE = Verdict(NOT_COMPARED, DUE, "it has changed, and the node has not compared it since")


class Tally(NamedTuple):
    """Counts the public collections by their results."""

    complete: int = 0
    due: int = 0
    unstated: int = 0
    incomplete: tuple[tuple[str, int], ...] = ()
    """Says how many are incomplete, by cause."""

    @property
    def hidden(self) -> int:
        """Says how many are incomplete only because the operator hides something."""
        return dict(self.incomplete).get(HIDDEN, 0)

    @property
    def faulty(self) -> int:
        """Says how many are incomplete for other causes."""
        return sum(count for _, count in self.incomplete) - self.hidden

    @property
    def total(self) -> int:
        """Says how many public collections there are."""
        return self.complete + self.due + self.unstated + sum(count for _, count in self.incomplete)


# ---- reading


def tally(connection: Connection) -> Tally:
    """Counts all results."""
    causes = select(case((_ROW.due > 0, DUE), else_=_ROW.cause).label("cause")).subquery()
    counts = {row[0]: row[1] for row in connection.execute(select(causes.c.cause, func.count()).group_by("cause"))}
    incomplete = tuple((cause, counts[cause]) for cause in CAUSES if cause in counts)
    return Tally(counts.get("", 0), counts.get(DUE, 0), counts.get(UNSTATED, 0), incomplete)


def verdicts(connection: Connection, dids: Collection[Did]) -> dict[Did, Verdict]:
    """Returns the results of those of `dids` that are public collections."""
    rows = (row for named in _among(dids) for row in connection.execute(select(schema.comparison).where(named)))
    return {Did(row.scope, row.name): _verdict(row) for row in rows}


def last_causes(connection: Connection, dids: Collection[Did]) -> dict[Did, str]:
    """Returns the causes that the last comparisons of `dids` found, even if they are due."""
    rows = (row for named in _among(dids) for row in connection.execute(select(schema.comparison).where(named)))
    return {Did(row.scope, row.name): row.cause for row in rows}


def incomplete(connection: Connection, most: int) -> list[tuple[Did, Verdict]]:
    """Returns the first collections that are incomplete, not only because something is hidden."""
    causes = [cause for cause in CAUSES if cause != HIDDEN]
    query = select(schema.comparison).where(_ROW.due == 0, _ROW.cause.in_(causes)).order_by(_ROW.scope, _ROW.name)
    return [(Did(row.scope, row.name), _verdict(row)) for row in connection.execute(query.limit(most))]


def next_due(connection: Connection, most: int) -> dict[Did, Version]:
    """Returns the collections that have waited longest."""
    query = (
        select(_ROW.scope, _ROW.name, _ROW.due, _ROW.compared_ms)
        .where(_ROW.due > 0)
        .order_by(_ROW.compared_ms)
        .limit(most)
    )
    return {Did(scope, name): (due, ms) for scope, name, due, ms in connection.execute(query)}


# ---- writing


def add(connection: Connection, dids: Collection[Did]) -> None:
    """Adds those of these public collections that are new. They are due."""
    rows = [(did.scope, did.name, *IS_DUE) for did in dids if name_column(did.name) is not None]
    _ADD.run(connection, rows)


def mark_due(connection: Connection, dids: Collection[Did]) -> None:
    """Notes that something in these collections has changed."""
    _MARK.run(connection, {did[1:] for did in dids})


def mark_all_due(connection: Connection, complete_too: bool = True) -> None:
    """Notes a change that can concern any collection, or any that is not complete."""
    concerned = [] if complete_too else [(_ROW.state != COMPLETE) | (_ROW.due > 0)]
    connection.execute(update(schema.comparison).where(*concerned).values(due=_ROW.due + 1))


def save(connection: Connection, results: Mapping[Did, tuple[Version, Optional[Verdict]]], now_ms: int) -> set[Did]:
    """Stores the results of comparisons, each with the version at which it began. None stands for a
    collection that is not public any more. Returns those that are stored. The others have changed
    since: they stay due, behind the rest."""
    judged = [(*did[1:], *version, *verdict) for did, (version, verdict) in results.items() if verdict is not None]
    gone = [(*did[1:], *version) for did, (version, verdict) in results.items() if verdict is None]
    saved = {Did(*row) for row in (*_SAVE.rows(connection, judged, ms=now_ms), *_REMOVE.rows(connection, gone))}
    _POSTPONE.run(connection, [did[1:] for did in results.keys() - saved], ms=now_ms)
    return saved


def _among(dids: Collection[Did]) -> Iterator[ColumnElement[bool]]:
    return (tuple_(_ROW.scope, _ROW.name).in_([did[1:] for did in some]) for some in chunks(dids))


def _verdict(row: Row[Any]) -> Verdict:
    return IS_DUE if row.due else Verdict(row.state, row.cause, row.text, row.fix, row.files)
