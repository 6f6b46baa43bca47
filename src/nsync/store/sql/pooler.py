"""Lets nsync work behind a connection pooler, such as PgBouncer in transaction mode.

There each transaction may get another session of PostgreSQL. So nsync keeps no lock and no setting
beyond a transaction, and makes its temporary tables where they are missing. What is left is the
driver: psycopg prepares each statement that it has sent five times, and the next session does not
know it, or has another one by that name.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy import Connection, Engine, event
from sqlalchemy.pool import ConnectionPoolEntry

_IS_POOLED = "nsync is pooled"


def allow_for(engine: Engine) -> None:
    """Lets those connections of a new engine that lead to a pooler prepare no statements."""
    event.listen(engine, "connect", _look)


def is_pooled(connection: Connection | ConnectionPoolEntry) -> bool:
    """Tells whether a pooler is in front of the database. The engine must have passed
    `allow_for`."""
    return bool(connection.info.get(_IS_POOLED))


def _look(driver: Any, entry: ConnectionPoolEntry) -> None:
    """Finds a pooler by the process number that it makes up when a client connects."""
    (session,) = driver.execute("SELECT pg_backend_pid()", prepare=False).fetchone()
    driver.rollback()
    entry.info[_IS_POOLED] = session != driver.info.backend_pid
    if entry.info[_IS_POOLED]:
        driver.prepare_threshold = None
