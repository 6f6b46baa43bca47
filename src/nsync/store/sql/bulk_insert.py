"""Inserts many rows at once, by the fastest way of each database.

Table and column names become SQL text. So pass only constants, never what a peer or user wrote.
Values are bound. Everything happens in the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Any

from more_itertools import sliced
from sqlalchemy import Connection

from nsync.store.sql import engines, watch

RowValues = tuple[Any, ...]
"""Stands for the values of one row, in the order of its columns."""

PARAMETERS_MAX = 900
"""How many parameters one statement binds on SQLite. Every build of SQLite accepts 999. More
of them make nothing faster."""

UNSTAGED_ROWS_MAX = 300
"""Up to this number of rows, PostgreSQL is faster with one statement for each row than with a
temporary table, which takes 4 ms to create."""

UNCOPIED_ROWS_MAX = 8
"""Each number of rows is another prepared statement."""

_UUID = 2950
"""The number of PostgreSQL's type uuid."""


def bulk_insert(
    connection: Connection,
    table: str,
    columns: Sequence[str],
    rows: Sequence[RowValues],
    *,
    skip_known: bool = False,
    is_plain: bool = False,
) -> int:
    """Inserts `rows` and returns how many were inserted.

    With `skip_known`, rows that would break a unique key are left out. Otherwise they raise
    IntegrityError. `is_plain` says that all values are bytes, text or integers, in columns of these
    types. A few such rows need no COPY, which takes two round trips.

    SQLite inserts several rows with one statement. This is 1.3 to 2 times as fast as one statement
    for each row: 750 000 rows/s instead of 360 000, measured with 32 768 rows of two integers and
    80 bytes. PostgreSQL uses COPY in binary form: 545 000 rows/s, or 310 000 through a temporary
    table if known rows are skipped, instead of 80 000 with executemany.
    """
    if not rows:
        return 0
    if connection.dialect.name == "sqlite":
        return _insert_many(connection, table, columns, rows, skip_known)
    if is_plain and len(rows) <= UNCOPIED_ROWS_MAX:
        values = ", ".join([f"({_placeholders('%s', columns)})"] * len(rows))
        return connection.exec_driver_sql(_insert(table, columns, values, skip_known), tuple(chain(*rows))).rowcount
    if not skip_known:
        return _copy(connection, table, columns, rows)
    if len(rows) <= UNSTAGED_ROWS_MAX:
        return _executemany(connection, _insert(table, columns, f"({_placeholders('%s', columns)})", skip_known), rows)
    # COPY cannot skip rows, so they pass through a temporary table.
    names = ", ".join(columns)
    connection.exec_driver_sql("DROP TABLE IF EXISTS pg_temp.nsync_new")
    connection.exec_driver_sql(
        f"CREATE TEMPORARY TABLE nsync_new ON COMMIT DROP AS SELECT {names} FROM {table} LIMIT 0"
    )
    _copy(connection, "pg_temp.nsync_new", columns, rows, types_of=table)
    result = connection.exec_driver_sql(
        f"INSERT INTO {table} ({names}) SELECT {names} FROM pg_temp.nsync_new ON CONFLICT DO NOTHING"
    )
    return result.rowcount


def _insert_many(
    connection: Connection, table: str, columns: Sequence[str], rows: Sequence[RowValues], skip_known: bool
) -> int:
    """Inserts as many rows with one statement as its parameters allow, and the remaining rows one
    by one."""
    at_once = max(1, PARAMETERS_MAX // len(columns))
    whole = len(rows) - len(rows) % at_once
    one = f"({_placeholders('?', columns)})"
    several = [tuple(chain.from_iterable(part)) for part in sliced(rows[:whole], at_once)]
    inserted = _executemany(connection, _insert(table, columns, ", ".join([one] * at_once), skip_known), several)
    return inserted + _executemany(connection, _insert(table, columns, one, skip_known), rows[whole:])


def _executemany(connection: Connection, statement: str, rows: Sequence[RowValues]) -> int:
    return connection.exec_driver_sql(statement, list(rows)).rowcount if rows else 0


def _insert(table: str, columns: Sequence[str], values: str, skip_known: bool) -> str:
    return (
        f"INSERT INTO {table} ({', '.join(columns)}) VALUES {values}{' ON CONFLICT DO NOTHING' if skip_known else ''}"
    )


def _placeholders(mark: str, columns: Sequence[str]) -> str:
    return ", ".join([mark] * len(columns))


def _copy(
    connection: Connection, table: str, columns: Sequence[str], rows: Sequence[RowValues], types_of: str = ""
) -> int:
    """Inserts rows by COPY in binary form, with the column types of the table. Without them psycopg
    would choose the smallest integer type that holds a value. A UUID is given as its 16 bytes.

    They are read once for each connection, from the table `types_of` if `table` is its copy.
    """
    names = ", ".join(columns)
    query = f"SELECT {names} FROM {types_of or table} LIMIT 0"
    types = connection.info.get(query)
    if types is None:
        description = connection.exec_driver_sql(query).cursor.description
        types = connection.info[query] = ["bytea" if oid == _UUID else oid for _, oid, *_ in description]
    statement = f"COPY {table} ({names}) FROM STDIN (FORMAT BINARY)"
    if (writer := watch.of(connection)) is not None:
        writer.before(connection, statement)  # SQLAlchemy does not see it
    driver: Any = connection.dialect.dbapi
    cursor: Any = connection.connection.cursor()
    try:
        with cursor.copy(statement) as copy:
            copy.set_types(types)
            for row in rows:
                copy.write_row(row)
        return int(cursor.rowcount)
    except driver.Error as error:
        raise engines.wrapped_error(connection, statement, error) from error
    finally:
        cursor.close()
