"""Makes temporary tables that do not age.

No VACUUM reaches the temporary table of another session. While it exists, PostgreSQL cannot freeze
the database, and in the end it refuses all writes. So a table is dropped with its transaction: a
session may lie in a pool for years, or belong to a pooler.

But each new table leaves dead rows in PostgreSQL's catalogue, and a node may need one for each
changeset. So the connection that a node has reserved reuses its tables for a short time.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from sqlalchemy import Connection, Table
from sqlalchemy.exc import DBAPIError
from sqlalchemy.schema import CreateTable

from nsync.store.sql import engines

AGE_S_MAX = 60.0
"""For how long tables are reused. This is how often autovacuum visits a database by default."""

_REUSES = "nsync reuses temporary tables"
_MADE_S = "nsync has temporary tables since"


def create(connection: Connection, table: Table) -> None:
    """Provides the temporary `table`, without rows, until the end of the transaction."""
    sql = str(CreateTable(table, if_not_exists=True).compile(connection))
    if connection.info.get(_REUSES):
        connection.info.setdefault(_MADE_S, time.monotonic())
        sql += "ON COMMIT DELETE ROWS"
    elif connection.dialect.name == "postgresql":
        sql += "ON COMMIT DROP"
    connection.exec_driver_sql(sql)
    connection.execute(table.delete())


@contextmanager
def reusing(connection: Connection) -> Iterator[None]:
    """Lets the tables of a connection to PostgreSQL stay until the end of the block. The caller
    must call `drop_old` regularly meanwhile."""
    session = connection.info
    session[_REUSES] = not engines.is_pooled(connection)
    try:
        yield
    finally:
        session.pop(_REUSES, None)
        if _MADE_S in session and not connection.invalidated:
            with suppress(DBAPIError):  # then the session has ended, and its tables with it
                _drop(connection)


def drop_old(connection: Connection) -> None:
    """Drops the tables if they have reached their age. Call it between two transactions."""
    made_s = connection.info.get(_MADE_S)
    if made_s is not None and time.monotonic() - made_s > AGE_S_MAX:
        _drop(connection)


def _drop(connection: Connection) -> None:
    """Drops the tables, or else ends their session."""
    del connection.info[_MADE_S]
    try:
        connection.rollback()
        connection.exec_driver_sql("DISCARD TEMP")
        connection.commit()
    except DBAPIError:
        connection.invalidate()
        raise
