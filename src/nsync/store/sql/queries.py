"""Reads large results in parts, and keeps PostgreSQL from bad plans."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, TypeVar

from more_itertools import chunked
from sqlalchemy import (
    Connection,
    CursorResult,
    Row,
)

from nsync.store.sql import direct, watch
from nsync.store.sql.watch import NOT_BY_INDEX, USUAL, PlannerSettings

CHUNK = 400
"""How many keys one statement may ask for. This is below the limit of bound parameters of
every database."""

FEW_ROWS = 100
"""Up to how many rows a result is small: to read them twice costs less than a cursor."""

T = TypeVar("T")


def chunks(items: Collection[T], size: int = CHUNK) -> Iterator[Sequence[T]]:
    """Splits a copy of `items` into lists of at most `size`, so the caller may change them."""
    return chunked(list(items), size)


def plain_rows(result: CursorResult[Any]) -> Sequence[Any]:
    """Returns all rows as the driver makes them. Those of SQLAlchemy are slower to take apart."""
    with result:
        return result.cursor.fetchall()


def streamed(connection: Connection, query: str, values: Mapping[str, Any], rows: int) -> Iterator[Sequence[Row[Any]]]:
    """Yields the rows of `query`, `rows` at once, also if they do not fit into memory together.

    A cursor of PostgreSQL takes five round trips. So the first few rows are asked for without one,
    and the query is repeated if there are more. It must not have a LIMIT.
    """
    if connection.dialect.name == "postgresql":
        first = direct.rows(connection, f"{query} LIMIT {FEW_ROWS + 1}", values)
        if len(first) <= FEW_ROWS:
            yield from chunks(first, rows)
            return
    with connection.execute(direct.prepared(query), values, execution_options={"stream_results": True}) as result:
        yield from result.partitions(rows)


def using_indexes(connection: Connection) -> AbstractContextManager[None]:
    """Lets PostgreSQL find the rows for staged ones one by one, by their keys, although it has no
    statistics about the stage. Otherwise it may read a large table of Rucio from end to end, which
    can take an hour.

    Foreign keys are checked with plans that PostgreSQL caches. Writing transactions usually make a
    new plan for each row, which takes four times as long here.
    """
    return avoiding_plans(connection, *NOT_BY_INDEX, plans="auto")


@contextmanager
def avoiding_plans(connection: Connection, *methods: str, plans: str = USUAL.plans) -> Iterator[None]:
    """Lets PostgreSQL use these planner methods only where no other is possible. `plans` is the
    `plan_cache_mode` meanwhile.

    In a transaction with the write lock this sends nothing itself. The settings change before the
    first statement that needs others (`watch`).
    """
    settings = PlannerSettings(frozenset(methods), plans)
    if connection.dialect.name != "postgresql":
        yield
    elif (writer := watch.of(connection)) is not None:
        writer.requested.append(settings)
        try:
            yield
        finally:
            writer.requested.remove(settings)
    else:
        # An avoided method that is needed counts as so expensive that the query would be compiled.
        connection.exec_driver_sql(f"SET LOCAL jit = off; {settings.sql(USUAL.avoided)}")
        yield
        connection.exec_driver_sql(USUAL.sql(settings.avoided))
