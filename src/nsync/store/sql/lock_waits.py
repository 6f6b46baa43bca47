"""Keeps a transaction of nsync from waiting for a lock while it holds what Rucio may need (ADR 49).

PostgreSQL looks for a deadlock once, when a session has waited for `deadlock_timeout`, and ends the
session that finds one. That may well be a user's. So nsync does not stay in a cycle of waits:

- A transaction that may write Rucio's rows waits WRITER_WAIT_MS for any lock: that of a row, a key
  or a table, in nsync's SQL or in Rucio's functions. Then it is rolled back, which releases all,
  and is repeated after a pause (`Tries`).
- A transaction that only reads holds the tables that it has read, which a migration may need. It
  waits READER_WAIT_MS for another table.

Only who holds no row may wait longer (`rucio_bridge.incoming.row_locks`).
"""

from __future__ import annotations

import random
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Optional

from sqlalchemy import Connection

WRITER_WAIT_MS = 5
"""A user's call is ended only if its one look for a deadlock falls into this time."""
READER_WAIT_MS = 100
"""Longer than a VACUUM usually keeps a table that it shortens. A migration that waits for a short
reader has its table long before it looks for a deadlock."""

PATIENCE_S = 15.0
"""How long the pauses between the tries of a transaction take together, before it fails."""
PAUSE_S_MIN, PAUSE_S_MAX = 0.01, 0.5
"""The pauses double from the one to the other."""
LONG_WAIT_S = 2.0
"""After how many seconds a writer that can leave rows for later does so, and a `hurried` one
fails."""

WAIT_SHARE, WAIT_MS_MAX = 0.01, 200
"""How long a writer waits after it has lost work over locks that were not those of rows, as a share
of that work. PostgreSQL also locks a table for a moment to add a page to it, and a transaction that
adds a million rows beside others would otherwise never end."""

LOCK_NOT_AVAILABLE = "55P03"
LOCKED_TABLES = """
    SELECT c.relname FROM pg_locks l
    JOIN pg_class c ON c.oid = l.relation AND c.relkind IN ('r', 'p') AND NOT starts_with(c.relname, 'nsync_')
    WHERE l.locktype = 'relation' AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND c.relnamespace = quote_ident(current_schema())::regnamespace AND l.pid <> pg_backend_pid()
    AND l.mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock') AND l.granted"""
"""Selects the tables of Rucio that can be read, but not written."""
NO_MIGRATION = f"""
    DO $$ DECLARE held name; BEGIN
        {LOCKED_TABLES} INTO held;
        IF FOUND THEN
            RAISE lock_not_available USING MESSAGE = 'lock timeout: another transaction has locked the table ' || held;
        END IF;
    END $$"""
"""Fails as a time-out does while somebody lets a table be read, but not written, as CREATE INDEX
does. If that transaction asks for the whole table while a writer that has read it waits, PostgreSQL
ends it at once. So a writer that may have met such a lock begins its next tries with this."""
_ROW_ADDRESS = re.compile(r"\(\d+,\d+\)")
"""Finds the row in the context of a time-out, in any language of the server."""


def locked_tables(connection: Connection) -> set[str]:
    """Returns the tables of Rucio that cannot be written now, as during CREATE INDEX."""
    return set(connection.exec_driver_sql(LOCKED_TABLES).scalars())


def is_lock_timeout(error: BaseException) -> bool:
    """Tells whether a statement did not get a lock, also if Rucio has wrapped that error."""
    return _lock_timeout(error) is not None


def _lock_timeout(error: Optional[BaseException]) -> Any:
    """Returns the error of the driver, or None."""
    while error is not None:
        original = getattr(error, "orig", error)
        if getattr(original, "sqlstate", None) == LOCK_NOT_AVAILABLE:
            return original
        error = error.__cause__ or error.__context__
    return None


class Tries:
    """Paces the tries of one transaction that gives way."""

    def __init__(self, patience_s: Optional[float] = None) -> None:
        usual_s = LONG_WAIT_S if _IS_HURRIED.get() else PATIENCE_S
        self._patience_s = usual_s if patience_s is None else patience_s
        self._began_s = time.monotonic()
        self._lost_s = 0.0
        self.paused_s = 0.0

    @property
    def wait_ms(self) -> int:
        """Returns how long the present try waits for a lock."""
        return min(max(WRITER_WAIT_MS, round(self._lost_s * 1000 * WAIT_SHARE)), WAIT_MS_MAX)

    @property
    def looks_for_migrations(self) -> bool:
        """Tells whether a try has ended at a lock that was not that of a row. The last try does not
        look, so that it can park what it cannot write."""
        return self._lost_s > 0 and self.paused_s < self._patience_s

    @property
    def has_waited_long(self) -> bool:
        """Tells whether more than a short transaction of Rucio is in the way."""
        return self.paused_s >= LONG_WAIT_S

    def pause(self, error: BaseException) -> bool:
        """Waits after a try that was rolled back because of a lock time-out. Returns False at once
        if no other try shall follow."""
        if self.paused_s >= self._patience_s:
            return False
        took_s = time.monotonic() - self._began_s
        # A time-out that names no row was at the lock of a table or a page (`WAIT_SHARE`).
        if not _ROW_ADDRESS.search(str(_lock_timeout(error))):
            self._lost_s += took_s
        # By chance, so that two writers do not meet again. And no shorter than the try, so that
        # Rucio has the rows for at least half of the time.
        doubled_s = min(max(PAUSE_S_MIN, self.paused_s), PAUSE_S_MAX) * random.uniform(0.5, 1)  # noqa: S311
        pause_s = min(max(doubled_s, took_s), self._patience_s)
        time.sleep(pause_s)
        self.paused_s += pause_s
        self._began_s = time.monotonic()
        return True


_TRIES: ContextVar[Tries] = ContextVar("nsync tries")
_IS_HURRIED = ContextVar("nsync is hurried", default=False)


@contextmanager
def hurried() -> Iterator[None]:
    """Shortens the patience of this thread's transactions, since changesets wait behind them. It
    can be a decorator."""
    token = _IS_HURRIED.set(True)
    try:
        yield
    finally:
        _IS_HURRIED.reset(token)


@contextmanager
def trying(patience_s: Optional[float] = None) -> Iterator[Tries]:
    """Makes new tries the `present` ones of this thread."""
    tries = Tries(patience_s)
    token = _TRIES.set(tries)
    try:
        yield tries
    finally:
        _TRIES.reset(token)


def present() -> Tries:
    """Returns the tries of the transaction that this thread runs."""
    return _TRIES.get(None) or Tries()


def limit(wait_ms: Optional[int] = None) -> str:
    """Returns the SQL that limits each wait until the transaction ends; by default a writer's."""
    return f"SET LOCAL lock_timeout = {present().wait_ms if wait_ms is None else wait_ms}"
