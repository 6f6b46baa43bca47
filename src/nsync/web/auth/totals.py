"""Gives a guest the totals of a collection without its private files (R9.2).

Rucio stores `length`, `bytes` and `events` when a collection is closed, and includes all its files.

    the collection                       a guest gets, and filters by
    is open, and has no stored totals    none, as from Rucio
    has what its inventory states        the stored totals, since its home has published them
    any other                            the totals of the files that she may see
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Optional

from rucio.common.types import InternalScope
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDType
from sqlalchemy import BigInteger, ColumnElement, Text, case, cast, func, literal_column, or_, select, tuple_
from sqlalchemy.orm import Session

from nsync.rucio_access.tables.metadata import DIDS
from nsync.rucio_access.tables.scope_names import stored_swaps
from nsync.rucio_access.tables.visibility import common_scope_of, is_shared
from nsync.store import comparisons, schema
from nsync.store.due import has_changed
from nsync.store.sql import time_budget

KEYS = ("length", "bytes", "events")
COUNTING_S_MAX = 2.0
"""How long the files for one page of an answer are counted. The other collections get no totals."""

_COLLECTIONS = (DIDType.DATASET.name, DIDType.CONTAINER.name)
_AS_PUBLISHED = ("", *comparisons.AS_PUBLISHED)
"""The results of a comparison after which the rows are those of the inventory."""

Sees = Callable[[Any], ColumnElement[bool]]
"""Gets an alias of Rucio's `dids`, and returns the condition that the guest may see its row."""


class Totals:
    """Counts within one transaction. Without `sees`, only shared files count."""

    def __init__(self, session: Session, sees: Optional[Sees] = None) -> None:
        self._session = session
        self._swaps = stored_swaps(session.connection())
        self._sees = sees or (lambda dids: is_shared(session, common_scope_of(dids.c.scope, self._swaps), dids.c.name))

    def column(self, key: str) -> ColumnElement[Any]:
        """Returns a column of `dids` as a guest may filter by it."""
        stored: ColumnElement[Any] = DIDS.c[key]
        if key not in KEYS:
            return stored
        return case((stored.is_(None) | self._is_stored_right(), stored), else_=self._counted(key))

    def correct(self, lines: Sequence[dict[str, Any]]) -> None:
        """Replaces the stored totals in lines about DIDs, which have the scopes of this Rucio."""
        stored = [line for line in lines if _has_totals(line)]
        if not stored:
            return
        named = tuple_(DIDS.c.scope, DIDS.c.name).in_([(InternalScope(line["scope"]), line["name"]) for line in stored])
        rows = self._session.execute(select(DIDS.c.scope, DIDS.c.name).where(named, self._is_stored_right()))
        are_right = {(scope.external, name) for scope, name in rows}
        queries = []
        for line in stored:
            if (line["scope"], line["name"]) not in are_right:
                keys = [key for key in KEYS if line.get(key) is not None]
                line.update(dict.fromkeys(keys))  # so they stay if the time is over
                queries.append((line, keys))
        columns = {key: self._counted(key).label(key) for key in KEYS}
        connection = self._session.connection()
        with suppress(time_budget.OutOfTime), time_budget.limited(connection, COUNTING_S_MAX) as budget:
            for line, keys in queries:
                query = select(*(columns[key] for key in keys)).select_from(DIDS)
                for row in budget.rows(query.filter_by(scope=InternalScope(line["scope"]), name=line["name"])):
                    line.update(row._mapping)

    def _is_stored_right(self) -> ColumnElement[bool]:
        """Returns the condition that a row of `dids` is a file, or has what its home has published.
        It reads no content, so the search of a large portal stays quick."""
        compared = schema.comparison.c
        name = DIDS.c.name.collate("C") if self._session.connection().dialect.name == "postgresql" else DIDS.c.name
        files = select(compared.files).where(
            compared.scope == common_scope_of(DIDS.c.scope, self._swaps),
            compared.name == name,
            ~has_changed(compared.due),
            compared.cause.in_(_AS_PUBLISHED),
        )
        return or_(DIDS.c.did_type == DIDType.FILE, DIDS.c.length == files.correlate(DIDS).scalar_subquery())

    def _counted(self, key: str) -> ColumnElement[Any]:
        """Returns one total of the row of `dids`, from the content that the guest may see."""
        link, child = models.DataIdentifierAssociation.__table__.alias(), DIDS.alias()
        is_child = (child.c.scope == link.c.child_scope) & (child.c.name == link.c.child_name)
        is_seen = select(child.c.name).where(is_child, self._sees(child)).correlate(link).scalar_subquery().is_not(None)

        start = (
            cast(literal_column(f"{DIDS.name}.{name}"), Text).label(name) for name in ("scope", "name", "did_type")
        )
        below = select(*start).cte(recursive=True, nesting=True)
        in_container = (below.c.did_type == DIDType.CONTAINER.value, link.c.scope == below.c.scope)
        inner = select(*(cast(link.c[name], Text) for name in ("child_scope", "child_name", "child_type")))
        below = below.union(inner.where(*in_container, link.c.name == below.c.name, is_seen))

        # A subquery for each dataset, since for a join PostgreSQL may read all attachments.
        total = func.count() if key == "length" else func.sum(link.c[key])
        of_dataset = select(total).where(link.c.scope == below.c.scope, link.c.name == below.c.name, is_seen)
        of_all = func.coalesce(func.sum(of_dataset.correlate(below).scalar_subquery()), 0)
        return select(cast(of_all, BigInteger)).where(below.c.did_type == DIDType.DATASET.value).scalar_subquery()


def _has_totals(line: Mapping[str, Any]) -> bool:
    return line.get("did_type", line.get("type")) in _COLLECTIONS and any(line.get(key) is not None for key in KEYS)
