"""Finds the rows about some facts in a table that lists facts by their keys."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import cache
from typing import Any, TypeVar

from sqlalchemy import Connection, Table

from nsync.core.namespace.keys import Key
from nsync.store.sql.bound_rows import BoundQuery, same
from nsync.store.sql.long_keys import key_column
from nsync.store.sql.query_cache import is_known_empty

K = TypeVar("K", bound=Key)


def rows_about(
    connection: Connection, table: Table, facts: Collection[K], columns: str = "key"
) -> Iterator[tuple[K, Any]]:
    """Yields each row with its fact. `columns` must include the key. The table is one of those
    that are often empty."""
    if not facts or is_known_empty(connection, table):
        return
    by_key = {key_column(fact): fact for fact in facts}
    for row in _query(table.name, columns).named_rows(connection, [(key,) for key in sorted(by_key)]):
        yield by_key[bytes(row.key)], row


@cache
def _query(table: str, columns: str) -> BoundQuery:
    selected = ", ".join(f"t.{column}" for column in columns.split())
    return BoundQuery(
        ("key bytea",), lambda sql: sql.select(selected, f"{table} t", same("t", "key")), sets_planner=False
    )
