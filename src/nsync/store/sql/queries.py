"""Helps to ask for many keys at once, and keeps PostgreSQL from bad plans for such queries."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import chain
from typing import Any, TypeVar

from sqlalchemy import (
    ColumnElement,
    Connection,
    CursorResult,
    LargeBinary,
    Row,
    String,
    any_,
    bindparam,
    text,
)

from nsync.store.sql import direct, watch
from nsync.store.sql.watch import BY_KEY, NOT_BY_INDEX, USUAL, PlannerSettings

CHUNK = 400
"""Says how many keys one statement may ask for. This is below the limit of bound parameters of
every database."""

FEW_ROWS = 100
"""Says up to how many rows a result is small: to read them twice costs less than a cursor."""

T = TypeVar("T")


def chunks(items: Collection[T], size: int = CHUNK) -> Iterator[Sequence[T]]:
    """Splits `items` into lists of at most `size`."""
    ordered = list(items)
    for start in range(0, len(ordered), size):
        yield ordered[start : start + size]


def is_among(connection: Connection, column: ColumnElement[Any], values: Sequence[Any]) -> ColumnElement[bool]:
    """Returns the condition that `column`, of bytes, integers or names, has one of `values`.

    On PostgreSQL the values are passed as one text. Its driver would parse a statement with 400
    parameters again each time, and write an array element by element. Both take longer than to read
    the rows.
    """
    if connection.dialect.name != "postgresql":
        return column.in_(values)
    if isinstance(column.type, LargeBinary):
        return column == any_(_BYTES.bindparams(bindparam("values", ",".join(map(bytes.hex, values)), unique=True)))
    if isinstance(column.type, String):
        return column == any_(_TEXTS.bindparams(bindparam("values", "\n".join(values), unique=True)))
    return column == any_(_NUMBERS.bindparams(bindparam("values", ",".join(map(str, values)), unique=True)))


_BYTES = text(f"({BY_KEY} ARRAY(SELECT decode(x, 'hex') FROM unnest(string_to_array(:values, ',')) x))")  # noqa: S608
_TEXTS = text("(string_to_array(:values, chr(10)))")
_NUMBERS = text("(CAST(string_to_array(:values, ',') AS bigint[]))")


def array_sql(value: str, is_few: bool) -> str:
    """Returns the SQL `value`, from which PostgreSQL makes an array of keys. `is_few`: they are at
    most FEW_ROWS.

    If the planner sees that there are few keys, it plans each call anew, which takes five times as
    long as to run it. In a subquery it cannot count them, and so keeps the plan. Many keys stay in
    sight, and in another statement: a kept plan may be from a time when the tables were small.
    """
    return f"(SELECT {value})" if is_few else value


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
    with connection.execute(direct.prepared(query), values, execution_options={"stream_results": True}) as found:
        yield from found.partitions(rows)


def rows_of_pairs(
    connection: Connection, columns: str, found: str, pairs: Iterable[tuple[int, int]], end: str = ""
) -> Iterator[Any]:
    """Reads the rows `found` for each of `pairs`, which is joined as a table t(x, y). The
    pairs are bound, since to parse them takes longer than to find them.

    PostgreSQL has no statistics for a table that was just filled, and would read all of it for
    the join: with 10⁶ rows, 400 pairs took 1 s instead of 6 ms. A LATERAL subquery that it
    cannot flatten makes it look up each pair.
    """
    is_postgresql = connection.dialect.name == "postgresql"
    if is_postgresql:
        found = f"LATERAL (SELECT a.* FROM {found} OFFSET 0) a"  # noqa: S608 - constants
    query = f"SELECT {columns} FROM t CROSS JOIN {found} {end} {BY_KEY}"  # noqa: S608
    for chunk in chunks(sorted(set(pairs))):
        if is_postgresql:
            x, y = (array_sql(f"CAST(:{name} AS bigint[])", len(chunk) <= FEW_ROWS) for name in "xy")
            values = dict(zip("xy", ("{" + ",".join(map(str, column)) + "}" for column in zip(*chunk))))
            yield from direct.tuples(connection, f"WITH t(x, y) AS (SELECT * FROM unnest({x}, {y})) {query}", values)  # noqa: S608
        else:
            named = f"WITH t(x, y) AS (VALUES {', '.join(['(?, ?)'] * len(chunk))}) {query}"
            yield from plain_rows(connection.exec_driver_sql(named, tuple(chain.from_iterable(chunk))))


def using_indexes(connection: Connection) -> AbstractContextManager[None]:
    """Lets PostgreSQL find the rows for staged ones one by one, by their keys, although it has no
    statistics about the stage. Otherwise it may read a large table of Rucio from end to end, which
    can take an hour.

    Foreign keys are checked with plans that PostgreSQL keeps. Writing transactions usually make a
    new plan for each row, which takes four times as long here.
    """
    return avoiding_plans(connection, *NOT_BY_INDEX, plans="auto")


@contextmanager
def avoiding_plans(connection: Connection, *methods: str, plans: str = USUAL.plans) -> Iterator[None]:
    """Lets PostgreSQL use these planner methods only where no other is possible. `plans` is the
    `plan_cache_mode` meanwhile.

    In a transaction with the write lock this sends nothing itself. The settings change before the
    first statement that needs others (`writers.watch`).
    """
    wish = PlannerSettings(frozenset(methods), plans)
    if connection.dialect.name != "postgresql":
        yield
    elif (found := watch.of(connection)) is not None:
        found.wishes.append(wish)
        try:
            yield
        finally:
            found.wishes.remove(wish)
    else:
        # An avoided method that is needed counts as so dear that the query would be compiled.
        connection.exec_driver_sql(f"SET LOCAL jit = off; {wish.sql(USUAL.avoided)}")
        yield
        connection.exec_driver_sql(USUAL.sql(wish.avoided))
