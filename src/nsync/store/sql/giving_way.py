"""Ends a transaction that will be rolled back anyway, when it is in somebody's way.

Only PostgreSQL shows who waits. On SQLite the transaction needs a time limit.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Optional

from sqlalchemy import Connection, event

from nsync.store.sql import watch
from nsync.store.sql.transactions import ASKING_KEY, IN_TRANSACTION, begin_keep_alive

LOOK_EVERY_S = 1.0
"""How often the transaction looks for waiting writers. One that is shorter is never interrupted."""
IDLE_S_MAX = 5
"""After how many idle seconds PostgreSQL ends the session. A stopped process cannot look."""

_WAITING = f"""
    SELECT pid FROM pg_locks WHERE CASE WHEN NOT granted THEN pg_backend_pid() = ANY(pg_blocking_pids(pid))
        ELSE locktype = 'advisory' AND classid = {ASKING_KEY} AND objsubid = 2
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    END LIMIT 1"""  # noqa: S608 - a constant


class GaveWay(BaseException):
    """Ends the transaction; its text says why. It is no Exception, since handlers would take that
    for a fault of the rows, and go on."""


@contextmanager
def giving_way(connection: Connection) -> Iterator[None]:
    """Raises GaveWay instead of sending a statement, once a session waits for any lock of this
    transaction."""
    writer = watch.of(connection)
    assert writer is not None, "it holds the write lock"
    if connection.dialect.name != "postgresql":
        yield
        return
    connection.exec_driver_sql(f"SET LOCAL idle_in_transaction_session_timeout = '{IDLE_S_MAX}s'")
    begin_keep_alive(connection, writer, IDLE_S_MAX)
    driver: Any = connection.connection.driver_connection
    next_look_s = time.monotonic() + LOOK_EVERY_S

    def reason_to_end() -> Optional[str]:
        nonlocal next_look_s
        if time.monotonic() < next_look_s or driver.pgconn.transaction_status != IN_TRANSACTION:
            return None
        next_look_s = time.monotonic() + LOOK_EVERY_S
        waiting = driver.execute(_WAITING).fetchone()
        return f"session {waiting[0]} of the database needed one of its locks" if waiting else None

    with _ending(connection, reason_to_end):
        yield


@contextmanager
def time_limit(connection: Connection, seconds: float) -> Iterator[None]:
    """Raises GaveWay instead of sending a statement, once `seconds` are over."""
    end_s = time.monotonic() + seconds
    with _ending(connection, lambda: f"its {seconds:g} s were over" if time.monotonic() >= end_s else None):
        yield


@contextmanager
def _ending(connection: Connection, reason_to_end: Callable[[], Optional[str]]) -> Iterator[None]:
    has_ended = False

    def look(_connection: Connection, cursor: Any, statement: str, *_: object) -> None:
        nonlocal has_ended
        # Neither a rollback nor the clean-up after the end must be interrupted.
        if not has_ended and "SAVEPOINT" not in statement and (reason := reason_to_end()):
            has_ended = True
            cursor.close()
            raise GaveWay(reason)

    event.listen(connection, "before_cursor_execute", look)
    try:
        yield
    finally:
        event.remove(connection, "before_cursor_execute", look)
