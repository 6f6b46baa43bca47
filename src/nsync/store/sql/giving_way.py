"""Lets a transaction that will be rolled back give the write lock up to one that wants to commit.

Only PostgreSQL shows who waits. On SQLite the transaction keeps the lock until it ends.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import Connection, event

from nsync.store import schema
from nsync.store.sql import watch
from nsync.store.sql.transactions import IN_TRANSACTION, begin_keep_alive

LOOK_EVERY_S = 1.0
"""How often the transaction looks for waiting writers. One that is shorter is never interrupted."""
IDLE_S_MAX = 5
"""After how many idle seconds PostgreSQL ends the session. A stopped process cannot look."""

_IS_AWAITED = f"""
    SELECT EXISTS (
        SELECT FROM pg_locks WHERE NOT granted AND relation = '{schema.named_value.name}'::regclass
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    )"""  # noqa: S608 - a constant


@contextmanager
def giving_way(connection: Connection) -> Iterator[None]:
    """Raises InterruptedError instead of sending a statement, once another writer waits. The
    transaction can still be read then, and should end soon."""
    writer = watch.of(connection)
    assert writer is not None, "it holds the write lock"
    if connection.dialect.name != "postgresql":
        yield
        return
    connection.exec_driver_sql(f"SET LOCAL idle_in_transaction_session_timeout = '{IDLE_S_MAX}s'")
    begin_keep_alive(connection, writer, IDLE_S_MAX)
    driver: Any = connection.connection.driver_connection
    next_look_s = time.monotonic() + LOOK_EVERY_S

    def look(_connection: Connection, _cursor: object, statement: str, *_: object) -> None:
        nonlocal next_look_s
        if time.monotonic() < next_look_s or "SAVEPOINT" in statement:  # a rollback must not be interrupted
            return
        next_look_s = time.monotonic() + LOOK_EVERY_S
        if driver.pgconn.transaction_status == IN_TRANSACTION and driver.execute(_IS_AWAITED).fetchone()[0]:
            next_look_s = math.inf
            raise InterruptedError("another transaction waits for the write lock")

    event.listen(connection, "before_cursor_execute", look)
    try:
        yield
    finally:
        event.remove(connection, "before_cursor_execute", look)
