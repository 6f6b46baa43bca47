"""Sends the statements that a node repeats all the time straight to PostgreSQL's driver.

SQLAlchemy's context and result for a statement take longer than the driver and the server together
need to find a row by its key. Here SQLAlchemy only compiles the statement, once. So it must be a
constant without an expanding IN, and its values must be of types that need no conversion.

Transactions and errors are those of SQLAlchemy. It also runs the statement itself on SQLite, and
when somebody listens to its statements, such as `[database] echo` or a tracer.
"""

from __future__ import annotations

from collections import namedtuple
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from types import MappingProxyType
from typing import Any, NamedTuple, Optional, TypeVar, Union

from sqlalchemy import Connection, Dialect, Executable, TextClause, text

from nsync.store.sql import engines, watch

SqlStatement = Union[str, Executable]
"""Stands for a statement of SQLAlchemy, or for a text with `:name` for each value."""
SqlValues = Mapping[str, Any]

_NONE: SqlValues = MappingProxyType({})

T = TypeVar("T")


def rows(connection: Connection, statement: SqlStatement, values: SqlValues = _NONE) -> Sequence[Any]:
    """Returns all rows of a query. They have an attribute for each column."""
    if _is_direct(connection):
        return _send(connection, statement, values, _named_rows)
    return connection.execute(_clause(statement), values).all()


def first(connection: Connection, statement: SqlStatement, values: SqlValues = _NONE) -> Optional[Any]:
    """Returns the only row of a query; None if it has none."""
    return next(iter(rows(connection, statement, values)), None)


def scalars(connection: Connection, statement: SqlStatement, values: SqlValues = _NONE) -> list[Any]:
    """Returns the values of a query with one column."""
    return [value for (value,) in tuples(connection, statement, values)]


def tuples(connection: Connection, statement: SqlStatement, values: SqlValues = _NONE) -> Sequence[Any]:
    """Returns all rows as the driver makes them, which is faster for many."""
    if _is_direct(connection):
        return _send(connection, statement, values, _plain_rows)
    with connection.execute(_clause(statement), values) as result:
        return result.cursor.fetchall()


def run(connection: Connection, statement: SqlStatement, values: SqlValues = _NONE) -> int:
    """Runs a statement whose rows nobody needs. Returns how many it has written."""
    if _is_direct(connection):
        return _send(connection, statement, values, lambda cursor: int(cursor.rowcount))
    with connection.execute(_clause(statement), values) as result:
        return result.rowcount


@lru_cache(maxsize=512)
def prepared(query: str) -> TextClause:
    """Returns the statement with this text. To build it anew takes as long as to run it."""
    return text(query)


def _clause(statement: SqlStatement) -> Any:
    return prepared(statement) if isinstance(statement, str) else statement


def _is_direct(connection: Connection) -> bool:
    """Tells whether a statement may bypass SQLAlchemy: the driver is psycopg, and nobody but
    nsync's own watch listens to the statements."""
    dialect = connection.dialect
    if dialect.driver != "psycopg" or connection.engine.echo or dialect.dispatch.do_execute:
        return False
    return all(listener is watch.before_statement for listener in connection.dispatch.before_cursor_execute)


class _Compiled(NamedTuple):
    """A statement in the form of the driver."""

    sql: str
    constants: SqlValues


@lru_cache(maxsize=1024)
def _compile(statement: SqlStatement, dialect: Dialect, names: tuple[str, ...], schemas: tuple[Any, ...]) -> _Compiled:
    clause = _clause(statement)
    options = {"schema_translate_map": dict(schemas), "render_schema_translate": True} if schemas else {}
    compiled = clause.compile(dialect=dialect, column_keys=list(names), **options)
    for column in getattr(clause, "selected_columns", ()):
        assert column.type.dialect_impl(dialect).result_processor(dialect, None) is None, f"{column} is converted"
    constants = {name: parameter.value for parameter, name in compiled.bind_names.items() if not parameter.required}
    return _Compiled(compiled.string, constants)


def _send(connection: Connection, statement: SqlStatement, values: SqlValues, read: Callable[[Any], T]) -> T:
    """Runs a statement on a cursor of psycopg, and returns what `read` makes of that. It does what
    SQLAlchemy would: it begins the transaction, tells the watch, and wraps errors."""
    schemas = connection.get_execution_options().get("schema_translate_map") or {}
    sql, constants = _compile(statement, connection.dialect, tuple(values), tuple(schemas.items()))
    if not connection.in_transaction():
        connection.begin()
    if (writer := watch.of(connection)) is not None:
        writer.before(connection, sql)
    driver: Any = connection.connection.dbapi_connection
    try:
        with driver.cursor() as cursor:
            return read(cursor.execute(sql, {**constants, **values}))
    except driver.Error as error:
        raise engines.wrapped_error(connection, sql, error) from error


def _plain_rows(cursor: Any) -> Sequence[Any]:
    rows: Sequence[Any] = cursor.fetchall()
    return rows


def _named_rows(cursor: Any) -> Sequence[Any]:
    rows, result = cursor.fetchall(), cursor.pgresult
    return list(map(_row_maker(*map(result.fname, range(result.nfields))), rows)) if rows else []


@lru_cache(maxsize=512)
def _row_maker(*names: bytes) -> Callable[[Any], Any]:
    return partial(tuple.__new__, namedtuple("Row", [name.decode() for name in names], rename=True))
