"""Reserves one connection to PostgreSQL for the thread that writes Rucio's rows.

A session prepares a statement after it has run it five times, and loses them all at a ROLLBACK. The
connections of a pool take turns, and the statements of readers displace those of a writer. So there
a writer would have many of its statements parsed and planned anew.

A new session may lead to a new server, whose sequences have restarted. So they are checked before
the first transaction of each session, and after a duplicate key.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple, Optional

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import IntegrityError

from nsync.store.sql import sequences, temporary_tables
from nsync.store.sql.transactions import repeatable_read

PREPARED_MAX = 400
"""How many statements the session keeps prepared. A node that publishes and applies all kinds
of changes sends more than the driver's 100."""
UNUSED_S_MAX = 20.0
"""After how many seconds without use the connection is not used again. The pool knows whether
the database has restarted since, and applies the operator's `pool_recycle`."""

_IS_CHECKED = "nsync has checked the sequences"


class _Unused(NamedTuple):
    """The connection between two transactions."""

    connection: Connection
    closing: ExitStack
    since_s: float


class OwnConnection:
    """Hands out connections whose transactions see one moment (`repeatable_read`). Until a thread
    has called `claim`, each comes from the pool."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._owner: Optional[threading.Thread] = None
        self._unused: Optional[_Unused] = None

    def claim(self) -> None:
        """Reserves a connection for the calling thread from now on. That thread must `connect`
        regularly, as the upkeep of a node does, or its `temporary_tables` age."""
        if self._engine.dialect.name == "postgresql":
            self._owner = threading.current_thread()

    @contextmanager
    def connect(self) -> Iterator[Connection]:
        """Yields a connection without a transaction. After an error it returns to the pool."""
        if threading.current_thread() is not self._owner:
            with self._engine.connect() as connection, repeatable_read(connection), _with_sequences(connection):
                yield connection
            return
        if self._unused is not None and time.monotonic() - self._unused.since_s > UNUSED_S_MAX:
            self.close()
        # It is taken out while it is used, so that a nested call opens another one.
        connection, closing, _ = self._unused or self._open()
        self._unused = None
        with closing:
            temporary_tables.drop_old(connection)
            with _with_sequences(connection):
                yield connection
            # This is reached only without an error. `pop_all` saves the connection from `closing`.
            if self._unused is None and not connection.invalidated:
                self._unused = _Unused(connection, closing.pop_all(), time.monotonic())

    def _open(self) -> _Unused:
        with ExitStack() as closing:
            connection = closing.enter_context(self._engine.connect())
            closing.enter_context(repeatable_read(connection))
            closing.enter_context(temporary_tables.reusing(connection))
            driver: Any = connection.connection.driver_connection
            driver.prepared_max = PREPARED_MAX
            return _Unused(connection, closing.pop_all(), time.monotonic())

    def close(self) -> None:
        """Returns the reserved connection to the pool. Its thread must not be in a transaction."""
        unused, self._unused = self._unused, None
        if unused is not None:
            unused.closing.close()


@contextmanager
def _with_sequences(connection: Connection) -> Iterator[None]:
    """Corrects the sequences before the block, if this session has not checked them."""
    session = connection.info
    if connection.dialect.name == "postgresql" and _IS_CHECKED not in session:
        with connection.begin():
            sequences.catch_up(connection)
        session[_IS_CHECKED] = True
    try:
        yield
    except IntegrityError:
        session.pop(_IS_CHECKED, None)
        raise
