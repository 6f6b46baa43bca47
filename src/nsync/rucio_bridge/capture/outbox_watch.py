"""Wakes the node when Rucio has put something into the outbox, so that a change does not wait for
the next poll.

Every LOOK_S, a connection that stays open polls the outbox. On PostgreSQL this
reads the first entry of an index. On SQLite, `PRAGMA data_version` first tells whether another
connection has committed. That takes microseconds, since it only reads some bytes of shared memory.

The node does not depend on the watch. If the watch fails, the log says so once, the watch starts
again, and meanwhile the node finds changes by its own poll. After a restart it finds what was
committed in between. ADR 15 says why it polls and is not notified.
"""

from __future__ import annotations

import asyncio
import logging
from concurrent.futures import Executor
from contextlib import suppress
from typing import Callable, Optional, TypeVar

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError

LOG = logging.getLogger(__name__)

LOOK_S = 0.2
"""Holds the time between two checks, and the shortest time between two wake-ups. All that is
committed within it goes into one changeset, so a busy Rucio makes at most five a second."""

RETRY_S = 5.0
"""Says how long to wait after the watch has failed."""

Wake = Callable[[], None]
T = TypeVar("T")


class Watch:
    """Watches the outbox of one database. `executor` has one thread, which nobody else uses."""

    def __init__(self, engine: Engine, executor: Executor, retry_s: float = RETRY_S) -> None:
        self._engine = engine
        self._executor = executor
        self._retry_s = retry_s
        self._failing = False

    async def run(self, wake: Wake) -> None:
        """Calls `wake` whenever something was captured, until it is cancelled."""
        while True:
            try:
                await self._watch(wake)
            except Exception as error:  # the node's poll goes on and finds the changes
                if not self._failing:
                    LOG.warning(
                        "changes of Rucio wake nobody, and are found by the poll, until this is over: %s", error
                    )
                self._failing = True
            await asyncio.sleep(self._retry_s)

    async def _watch(self, wake: Wake) -> None:
        reader = OutboxReader(self._engine)
        try:
            while True:
                if await self._in_thread(reader.has_changes):
                    wake()
                self._works()
                await asyncio.sleep(LOOK_S)
        finally:
            await self._in_thread(reader.close)

    def _works(self) -> None:
        if self._failing:
            LOG.info("changes of Rucio wake the node again")
        self._failing = False

    async def _in_thread(self, job: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._executor, job)


class OutboxReader:
    """Polls the outbox of one database, on a connection outside the pool. All calls must come
    from the same thread."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._connection: Optional[Connection] = None
        self._version = -1

    def has_changes(self) -> bool:
        """Tells whether something is in the outbox. On SQLite it returns False if nobody else has
        committed since the last call."""
        connection = self._connection = self._connection or self._connected()
        version = None
        if connection.dialect.name == "sqlite":
            version = _number(connection, "PRAGMA data_version")
            if version == self._version:
                return False
        is_full = _number(connection, "SELECT CASE WHEN EXISTS (SELECT 1 FROM nsync_outbox) THEN 1 ELSE 0 END")
        self._version = -1 if version is None else version  # only now: a failed check is repeated
        return bool(is_full)

    def close(self) -> None:
        with suppress(DBAPIError):
            if self._connection is not None:
                self._connection.close()

    def _connected(self) -> Connection:
        connection = self._engine.connect()
        connection.detach()
        return connection


def _number(connection: Connection, sql: str) -> int:
    with connection.begin():
        return int(connection.exec_driver_sql(sql).scalar_one())
