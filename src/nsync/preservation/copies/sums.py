"""Sums up the counted copies by home, and finds the datasets whose files are not all known here.

Each query reads at most one row for each dataset, so its time does not grow with the files.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, NamedTuple, Optional

from sqlalchemy import Connection, Select, case, exists, func, null, or_, select

from nsync.core.namespace import checks, fields
from nsync.core.namespace.keys import Did
from nsync.store import comparisons, schema
from nsync.store.sql.queries import is_among

_ROW, _IN, _COMPARED = schema.dataset.c, schema.dataset_in.c, schema.comparison.c
_CAUSES = [cause for cause in comparisons.CAUSES if cause != comparisons.UNREADABLE]
"""Lists the causes with which a count may be wrong. That a file has no replica is a part of it."""
_INCOMPLETE = select(_COMPARED.scope, _COMPARED.name, _COMPARED.cause).where(_COMPARED.cause.in_(_CAUSES))
_IS_SAME = (_ROW.scope == _COMPARED.scope) & (_ROW.name == _COMPARED.name)


class CopySum(NamedTuple):
    """Sums up the datasets of one organisation that have the same number of copies."""

    home: str
    copies: Optional[int]
    """None for those whose count is not settled."""
    datasets: int
    bytes: int


def by_home(connection: Connection, changed: Collection[Did] = ()) -> list[CopySum]:
    """Sums up all public datasets, but not the empty ones. Those that are due, incomplete or among
    `changed` are not settled."""
    faulty = select(_ROW.digest).where(_IS_SAME, _COMPARED.cause.in_(_CAUSES)).correlate(None)
    members = select(_IN.dataset).where(_IN.container.in_(faulty))
    doubts = [_ROW.due > 0, _ROW.digest.in_(faulty), _ROW.digest.in_(members)]
    doubts += [is_among(connection, _ROW.digest, sorted(map(checks.digest_of, changed)))] if changed else []
    copies = case((or_(*doubts), null()), else_=_ROW.copies).label("copies")
    rows = select(_ROW.home, copies, _ROW.files, _ROW.bytes).where(_ROW.type != fields.CONTAINER).subquery().c
    query = select(rows.home, rows.copies, func.count(), func.sum(rows.bytes))
    query = query.where((rows.files > 0) | rows.copies.is_(None)).group_by(rows.home, rows.copies)
    return [
        CopySum(home, number, count, int(size))
        for home, number, count, size in connection.execute(query.order_by(rows.home))
    ]


def has_due_containers(connection: Connection, home: Optional[str]) -> bool:
    """Tells whether the node has yet to list the datasets of a container of `home`, or of any."""
    where = [_ROW.due > 0, _ROW.type == fields.CONTAINER, *([] if home is None else [_ROW.home == home])]
    return connection.execute(select(_ROW.due).where(*where).limit(1)).first() is not None


def incomplete(connection: Connection) -> dict[Did, tuple[Did, str]]:
    """Returns each collection that is incomplete here, and each dataset in a container that is:
    with the incomplete one, and the cause."""
    rows = (row for query in (_in_incomplete(), _INCOMPLETE) for row in connection.execute(query))
    return {Did(*row[:2]): (Did(*row[-3:-1]), row[-1]) for row in rows}


def unlisted(connection: Connection) -> list[Did]:
    """Returns the PUBLIC collections that are not counted, as this Rucio has no row of them."""
    query = _INCOMPLETE.where(~exists().where(_IS_SAME))
    return [Did(*row[:2]) for row in connection.execute(query.order_by(_COMPARED.scope, _COMPARED.name))]


def _in_incomplete() -> Select[Any]:
    member = schema.dataset.alias()
    return (
        select(member.c.scope, member.c.name, _COMPARED.scope, _COMPARED.name, _COMPARED.cause)
        .join_from(schema.comparison, schema.dataset, _IS_SAME)
        .join(schema.dataset_in, _IN.container == _ROW.digest)
        .join(member, member.c.digest == _IN.dataset)
        .where(_COMPARED.cause.in_(_CAUSES))
    )
