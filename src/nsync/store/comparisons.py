"""Stores for each public collection whether it is complete in this Rucio, and why not (R7.9).

The node compares, and the commands only read the results. So they take as long with a million files
as with none. A result is valid only until something in the collection changes: then it is due
(`store.due`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from sqlalchemy import ColumnElement, Connection, Row, case, func, select, text

from nsync.core.namespace.keys import Did
from nsync.store import schema
from nsync.store.due import COMPARISONS, has_changed
from nsync.store.sql.bound_rows import BoundQuery, among_dids
from nsync.store.sql.long_keys import name_column

COMPLETE, INCOMPLETE, NOT_COMPARED = "complete", "incomplete", "not compared"

WITHHELD, CONFLICT, LOST, PARKED, REMOVED, EDITED = "withheld", "conflict", "lost", "parked", "removed", "edited"
TAKEN, TOO_LARGE, NO_JSON = "record-id-taken", "record-id-too-large", "no-json"
DIFFERS, SHORT, UNREADABLE, NOT_PUBLIC, HIDDEN = "differs", "short", "unreadable", "not-public", "hidden"
CAUSES = (
    WITHHELD, CONFLICT, LOST, PARKED, REMOVED, EDITED, TAKEN, TOO_LARGE, NO_JSON, DIFFERS, SHORT, UNREADABLE,
    NOT_PUBLIC, HIDDEN,
)  # fmt: skip
"""Why a collection can be incomplete. Of several causes, the first one is named."""

WITHOUT_BYTES = (LOST, UNREADABLE)
"""The causes that are about the bytes of files. All members usually find them at the same time."""
AS_PUBLISHED = (SHORT, UNREADABLE, NOT_PUBLIC)
"""The causes with which the rows here are still those that the home has published."""

DUE, UNSTATED = "due", "unstated"
"""Why it is not compared: something has changed since, or its home has not stated what it
contains."""

_AFTER_WHO = "\t"
"""The column `example` of an incomplete collection holds two values: `who`, this separator, and the
example. Neither value can contain it. Release 0.8.0 has stored only the example."""

_ROW = schema.comparison.c
_IS_FAULTY = (_ROW.due == 0) & _ROW.cause.in_([cause for cause in CAUSES if cause != HIDDEN])
_ADD = BoundQuery(
    ("scope", "name", "state", "cause", "said", "fix", "files bigint"),
    lambda sql: (
        "INSERT INTO nsync_comparison (scope, name, state, cause, text, fix, files, due, compared_ms)"  # noqa: S608
        f" SELECT s.*, 1, 0 FROM {sql.rows} WHERE TRUE ON CONFLICT DO NOTHING"
    ),
)


class Verdict(NamedTuple):
    """Says how complete a collection is here."""

    state: str
    """COMPLETE, INCOMPLETE or NOT_COMPARED."""
    cause: str = ""
    """Why it is not complete, for programs."""
    text: str = ""
    fix: str = ""
    files: int = 0
    """How many files this Rucio has in it."""
    example: str = ""
    """The first case of `cause`, with which `text` begins."""
    who: str = ""
    """The instance that must do what `fix` says; empty if none can or has to."""

    def as_row(self) -> tuple[Any, ...]:
        """Returns the result of `due.COMPARISONS`."""
        who_and_example = self.who + _AFTER_WHO + self.example if self.state == INCOMPLETE else ""
        return (self.state, self.cause, self.text, self.fix, self.files, who_and_example)

    def as_json(self) -> dict[str, Any]:
        """Returns the result as `--json` prints it."""
        return {"state": self.state, "cause": self.cause, "text": self.text, "fix": self.fix, "files": self.files}


IS_DUE = Verdict(NOT_COMPARED, DUE, "it has changed, and the node has not compared it since")


class Tally(NamedTuple):
    """Counts the public collections by their results."""

    complete: int = 0
    due: int = 0
    unstated: int = 0
    incomplete: tuple[tuple[str, int], ...] = ()
    """How many are incomplete, by cause."""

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
    rows = connection.execute(select(causes.c.cause, func.count()).group_by("cause"))
    counts = {cause: count for cause, count in rows}
    incomplete = tuple((cause, counts[cause]) for cause in CAUSES if cause in counts)
    return Tally(counts.get("", 0), counts.get(DUE, 0), counts.get(UNSTATED, 0), incomplete)


def verdicts(connection: Connection, dids: Collection[Did], for_readers: bool = False) -> dict[Did, Verdict]:
    """Returns the results of those of `dids` that are public collections. Readers also get those
    that only an audit has made due: to count for themselves, they would use the same sums."""
    return {Did(row.scope, row.name): _verdict(row, for_readers) for row in _rows(connection, dids)}


def last_causes(connection: Connection, dids: Collection[Did]) -> dict[Did, str]:
    """Returns the causes that the last comparisons of `dids` found, even if they are due."""
    return {Did(row.scope, row.name): row.cause for row in _rows(connection, dids)}


def examples(connection: Connection, most: int) -> dict[Did, str]:
    """Returns some incomplete collections with their causes, for the peers. Those come last that a
    peer usually finds by itself, since thousands of records may be short for good."""
    is_known = _ROW.cause.in_([WITHHELD, LOST, *AS_PUBLISHED])
    query = select(_ROW.scope, _ROW.name, _ROW.cause).where(_IS_FAULTY).order_by(is_known, _ROW.scope, _ROW.name)
    return {Did(scope, name): cause for scope, name, cause in connection.execute(query.limit(most))}


def is_left_to(instance: str, apart_from: Collection[str]) -> ColumnElement[bool]:
    """Returns the condition that an instance must act, and that the cause is none of
    `apart_from`."""
    return _ROW.example.startswith(instance + _AFTER_WHO, autoescape=True) & _ROW.cause.not_in(apart_from)


class SameFix(NamedTuple):
    """Describes the incomplete collections that have one fix, by the first of them."""

    did: Did
    verdict: Verdict
    collections: int


def by_fix(connection: Connection, where: ColumnElement[bool], most: int) -> tuple[list[SameFix], int]:
    """Groups the incomplete collections by their fix. Returns the largest groups, and how many
    collections the others have."""
    counted = select(
        schema.comparison,
        func.row_number().over(partition_by=_ROW.fix, order_by=(_ROW.scope, _ROW.name)).label("place"),
        func.count().over(partition_by=_ROW.fix).label("alike"),
        func.count().over().label("in_all"),
    ).where(_IS_FAULTY, where)
    row = counted.subquery().c
    firsts = select(*row).where(row.place == 1).order_by(row.alike.desc(), row.scope, row.name)
    rows = connection.execute(firsts.limit(most)).all()
    groups = [SameFix(Did(first.scope, first.name), _verdict(first), first.alike) for first in rows]
    return groups, rows[0].in_all - sum(group.collections for group in groups) if rows else 0


def short_records(connection: Connection) -> dict[Did, str]:
    """Returns the collections that lack what a document states, each with the sentence."""
    rows = connection.execute(select(_ROW.scope, _ROW.name, _ROW.text).where(_ROW.cause == SHORT))
    return {Did(scope, name): sentence for scope, name, sentence in rows}


# ---- writing


def add(connection: Connection, dids: Collection[Did]) -> None:
    """Adds those of these public collections that are new. They are due."""
    rows = [
        (did.scope, did.name, IS_DUE.state, IS_DUE.cause, IS_DUE.text, IS_DUE.fix, IS_DUE.files)
        for did in dids
        if name_column(did.name) is not None
    ]
    _ADD.run(connection, rows)


def mark_all_due(connection: Connection, complete_too: bool = True) -> None:
    """Notes a change that can concern any collection, or any that is not complete."""
    if complete_too:
        COMPARISONS.mark_all(connection)
    else:
        COMPARISONS.mark_all(connection, (_ROW.state != COMPLETE) | (_ROW.due > 0))


def _rows(connection: Connection, dids: Collection[Did]) -> Iterator[Row[Any]]:
    for named in among_dids(connection, schema.comparison, dids):
        yield from connection.execute(select(schema.comparison).where(named))


def _verdict(row: Row[Any], for_readers: bool = False) -> Verdict:
    if has_changed(row.due) if for_readers else row.due:
        return IS_DUE
    who, _, example = row.example.rpartition(_AFTER_WHO)
    return Verdict(row.state, row.cause, row.text, row.fix, row.files, example, who)


def spoilt_datasets(connection: Connection) -> dict[Did, int]:
    """Returns the public datasets with files of which every replica was found bad, and how many."""
    row = schema.dataset.c
    query = select(row.scope, row.name, row.spoilt).where(text("spoilt > 0"))
    return {Did(scope, name): files for scope, name, files in connection.execute(query)}
