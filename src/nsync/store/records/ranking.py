"""Ranks the records that have all words of a query, and reads them in pages.

    first   those with all words in the title
    then    those with all words in the title, the keywords and the name
    last    those that need the abstract too

Within each rank a shorter title comes first, since the words make up more of it. A score for each
match would cost more with every record. This order has an index, so the database can stop at the
end of a page. And it is the same at each member, so another one can give the next page.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, NamedTuple, Optional

from sqlalchemy import (
    ColumnElement,
    Connection,
    Row,
    Select,
    column,
    func,
    literal,
    literal_column,
    select,
    table,
    tuple_,
)

from nsync.records.words import QueryWord
from nsync.store import schema
from nsync.store.schema.records import RANKS, WORDS

_ROW = schema.record.c
_CURSOR = re.compile(r"([0-2])\.([0-9]{1,4})\.([^:]*):(.*)", re.DOTALL)
_STOP_WORDS = frozenset(("a", "an", "and", "at", "by", "for", "from", "in", "of", "on", "or", "the", "to", "with"))
"""The words that SQLite ignores in a query. PostgreSQL has a longer list of its own."""


class Cursor(NamedTuple):
    """Names the record after which a page begins."""

    rank: int = 0
    title_chars: int = 0
    scope: str = ""
    name: str = ""

    def __str__(self) -> str:
        return f"{self.rank}.{self.title_chars}.{self.scope}:{self.name}"

    @classmethod
    def read(cls, text: str) -> Optional[Cursor]:
        """Returns the cursor that was written as `text`; None if there is none."""
        found = _CURSOR.fullmatch(text)
        return found and cls(int(found[1]), int(found[2]), found[3], found[4])


def page(
    connection: Connection, query: Select[Any], words: Sequence[QueryWord], after: Cursor, limit: int
) -> tuple[list[Row[Any]], Optional[Cursor]]:
    """Returns the next rows of a query on `nsync_record`, and the cursor of the following page if
    there is one. Without words, they are ordered by scope and name."""
    found: list[tuple[int, Row[Any]]] = []
    order = [_ROW.title_chars, _ROW.scope, _ROW.name][0 if words else 1 :]
    query = query.add_columns(_ROW.title_chars).order_by(*order)
    for rank in range(after.rank, len(RANKS) if words else 1):
        wanted = [_has(connection, RANKS[rank], words)] if words else []
        wanted += [~_has(connection, RANKS[rank - 1], words)] if rank else []
        if rank == after.rank and after.name:
            wanted.append(tuple_(*order) > tuple_(*map(literal, (getattr(after, column.name) for column in order))))
        found += [(rank, row) for row in connection.execute(query.where(*wanted).limit(limit + 1 - len(found)))]
        if len(found) > limit:
            rank, last = found[limit - 1]
            return [row for _, row in found[:limit]], Cursor(rank, last.title_chars, last.scope, last.name)
    return [row for _, row in found], None


def _has(connection: Connection, place: str, words: Sequence[QueryWord]) -> ColumnElement[bool]:
    """Returns the condition that a record has all words. A word has only letters and digits."""
    if connection.dialect.name == "postgresql":
        asked = " & ".join(f"'{word.text}':*" if word.is_prefix else f"'{word.text}'" for word in words)
        return _ROW[place].bool_op("@@")(func.to_tsquery(literal_column("'english'"), asked))
    meant = [word for word in words if word.text not in _STOP_WORDS] or words
    asked = " ".join(f'"{word.text}"*' if word.is_prefix else f'"{word.text}"' for word in meant)
    return _ROW.id.in_(select(column("rowid")).select_from(table(WORDS)).where(column(place).bool_op("MATCH")(asked)))
