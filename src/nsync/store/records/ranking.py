"""Ranks the records that have all words of a query, and reads them in pages.

    first   those with all words in the title and the facets
    then    those that need the keywords or the name too
    last    those that need the abstract, the authors, the software or the content too

A record comes after all these if a newer version of it has the words too.

Within each rank a shorter title comes first, since the words make up more of it. A score for each
match would cost more with every record. This order has an index, so the database can stop at the
end of a page. And it is the same at each member, so another one can give the next page.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple, Optional

from sqlalchemy import ColumnElement, Connection, Row, Select, and_, literal, true, tuple_

from nsync.core.namespace.keys import Did
from nsync.records.search_text import SearchText, Spelling
from nsync.store import schema
from nsync.store.records.full_text import facet_word, has
from nsync.store.records.rows import id_of
from nsync.store.schema.records import RANKS

_ROW = schema.record.c
_CURSOR = re.compile(r"([0-2])\.([0-9]{1,12})\.([^:]*):(.*)", re.DOTALL)
_LAST = 10**11
"""Stands in a cursor above each length of a title, and each time."""


class Cursor(NamedTuple):
    """Names the record after which a page begins."""

    rank: int = 0
    title_chars: int = 0
    """In the list of the newest records, the time of its publication instead."""
    scope: str = ""
    name: str = ""

    def __str__(self) -> str:
        return f"{self.rank}.{self.title_chars}.{self.scope}:{self.name}"

    @classmethod
    def read(cls, text: str) -> Optional[Cursor]:
        """Returns the cursor that was written as `text`; None if there is none."""
        match = _CURSOR.fullmatch(text)
        return match and cls(int(match[1]), int(match[2]), match[3], match[4])


def page(
    connection: Connection, query: Select[Any], text: SearchText, after: Cursor, limit: int
) -> tuple[list[Row[Any]], Optional[Cursor]]:
    """Returns the next rows of a query on `nsync_record`, and the cursor of the following page if
    there is one. Without words, they are ordered by scope and name."""
    rows: list[Row[Any]] = []
    ranks: list[int] = []
    rank_count = len(RANKS) if text.choices else 1
    for rank in range(after.rank, rank_count):
        # One row more than the page has tells whether another page follows.
        in_rank = _in_rank(connection, query, text, rank, after).limit(limit + 1 - len(rows))
        for row in connection.execute(in_rank):
            rows.append(row)
            ranks.append(rank)
        if len(rows) > limit:
            last = rows[limit - 1]
            return rows[:limit], Cursor(ranks[limit - 1], last.title_chars, last.scope, last.name)
    return rows, None


def newest(
    connection: Connection, query: Select[Any], after: Cursor, limit: int
) -> tuple[list[Row[Any]], Optional[Cursor]]:
    """Does the same without words, for the newest records first."""
    order = (_ROW.published_s, _ROW.scope, _ROW.name)
    if after.name:
        query = query.where(tuple_(*order) < tuple_(*map(literal, (after.title_chars, after.scope, after.name))))
    query = query.add_columns(_ROW.published_s).order_by(*(column.desc() for column in order))
    rows = list(connection.execute(query.limit(limit + 1)))
    if len(rows) <= limit:
        return rows, None
    last = rows[limit - 1]
    return rows[:limit], Cursor(0, last.published_s, last.scope, last.name)


def with_superseded_last(
    connection: Connection,
    query: Select[Any],
    text: SearchText,
    superseded: Mapping[Did, int],
    after: Cursor,
    limit: int,
) -> tuple[list[Row[Any]], Optional[Cursor]]:
    """Returns what `page` does, or without words what `newest` does. `superseded` has the number of
    newer versions of some records. These come last, and the oldest at the very end."""
    is_superseded = _ROW.id.in_(list(map(id_of, superseded)))
    rows: list[Row[Any]] = []
    if after.title_chars < _LAST:
        current = query.where(~is_superseded) if superseded else query
        rows, following = (
            page(connection, current, text, after, limit) if text.choices else newest(connection, current, after, limit)
        )
        if following is not None or not superseded:
            return rows, following
        after = Cursor(len(RANKS) - 1 if text.choices else 0, _LAST)
    last = {
        Cursor(after.rank, _LAST + superseded[Did(row.scope, row.name)], row.scope, row.name): row
        for row in connection.execute(query.where(is_superseded, has_text(connection, text)))
    }
    for place in sorted(place for place in last if place > after):
        if len(rows) == limit:
            return rows, after
        rows.append(last[place])
        after = place
    return rows, None


def _in_rank(connection: Connection, query: Select[Any], text: SearchText, rank: int, after: Cursor) -> Select[Any]:
    """Returns the query for the hits of one rank that come after the cursor, in their order."""
    order = [_ROW.title_chars, _ROW.scope, _ROW.name] if text.choices else [_ROW.scope, _ROW.name]
    conditions = [has_text(connection, text, RANKS[rank])]
    if rank > 0:  # the column of each rank also has the words of the one before it
        conditions.append(~has(connection, RANKS[rank - 1], text.choices))
    if rank == after.rank and after.name:
        conditions.append(tuple_(*order) > tuple_(*(literal(getattr(after, column.name)) for column in order)))
    query = query.add_columns(_ROW.title_chars).where(*conditions)
    if RANKS[rank] == RANKS[-1] and _is_overestimated(text):
        # This order has no index. So the database finds the hits first, and sorts only them.
        return query.order_by(None).order_by(_ROW.title_chars + 0, _ROW.scope, _ROW.name)
    return query.order_by(*order)


def _is_overestimated(text: SearchText) -> bool:
    """PostgreSQL expects each unknown spelling in up to 0.5 % of the records, and a beginning in
    2 %. It would read them in their order to fill a page, and so read all if there are few hits."""
    return any(len(choice) > 1 or choice[0].is_prefix for choice in text.choices)


def has_text(connection: Connection, text: SearchText, rank: str = RANKS[-1]) -> ColumnElement[bool]:
    """Returns the condition that a record has the wanted words in the column `rank`, and excluded
    ones nowhere."""
    conditions = []
    if text.choices:
        conditions.append(has(connection, rank, text.choices))
    if text.excluded:
        conditions.append(~has(connection, RANKS[-1], [text.excluded]))
    return and_(true(), *conditions)


def has_facet(connection: Connection, facet: str, *values: str) -> ColumnElement[bool]:
    """Returns the condition that a record has one of some values in a facet."""
    return has(connection, RANKS[0], [[Spelling((facet_word(facet, value),)) for value in values]])
