"""Tells PostgreSQL that a writer is still at work, while it computes and sends no statement.

PostgreSQL ends a writer that is silent for long, so that a node that hangs frees its locks. A node
with little CPU can be as silent. So a thread sends an empty statement now and then, but only if the
writer's thread has used CPU time since. A process that is stopped, a writer that waits for
something, and a lost network stay silent.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from sqlalchemy import Connection, event

SIGNS_PER_LIMIT = 5
"""Says how often the thread looks within the time for which a writer may be silent. It may be late
itself, on a busy machine."""

CORE_SHARE_MIN = 0.005
"""Says which share of a core a writer must use to count as computing. One that polls for something
takes a tenth of this."""

COMPUTING_S_MAX = 600
"""Says for how many seconds of CPU time one silence is excused. More is taken for an endless
loop."""

_IN_TRANSACTION = 2
"""Holds libpq's status of a session that is idle within a transaction."""


def begin(connection: Connection, silence_s_max: float) -> None:
    """Keeps the present transaction of `connection` alive while the calling thread computes."""
    keeper = _KeepAlive(connection.connection.driver_connection, _clock_of_this_thread(), silence_s_max)
    event.listen(connection, "before_cursor_execute", keeper.note_statement, retval=True)
    event.listen(connection, "commit", keeper.end)
    event.listen(connection, "rollback", keeper.end)
    threading.Thread(target=keeper.run, name="nsync-keep-alive", daemon=True).start()


def _clock_of_this_thread() -> Callable[[], float]:
    if not hasattr(time, "pthread_getcpuclockid"):  # macOS
        return time.process_time
    return partial(time.clock_gettime, time.pthread_getcpuclockid(threading.get_ident()))


class _KeepAlive:
    """Sends the signs of life of one transaction."""

    def __init__(self, driver: Any, cpu_s: Callable[[], float], silence_s_max: float) -> None:
        self._driver, self._cpu_s, self._interval_s = driver, cpu_s, silence_s_max / SIGNS_PER_LIMIT
        self._silent_cpu_s = 0.0
        """Says how much CPU time the writer has used since its last statement."""
        self._ended = threading.Event()

    def note_statement(self, _: object, __: object, statement: str, values: object, *___: object) -> tuple[str, object]:
        """Notes that the writer sends a statement itself."""
        self._silent_cpu_s = 0.0
        return statement, values

    def end(self, _: object) -> None:
        """Sends nothing from now on."""
        self._ended.set()

    def run(self) -> None:
        """Sends signs until the transaction ends."""
        with suppress(OSError, self._driver.Error):  # the writer's thread is gone, or will meet this error itself
            before_s = self._cpu_s()
            while not self._ended.wait(self._interval_s):
                used_s = self._cpu_s() - before_s
                before_s += used_s
                self._silent_cpu_s += used_s
                if used_s >= CORE_SHARE_MIN * self._interval_s and self._silent_cpu_s < COMPUTING_S_MAX:
                    self._send()

    def _send(self) -> None:
        """Sends a comment, below psycopg, which would begin a transaction after this one.
        psycopg holds its lock during a statement, and the status is another during a COPY."""
        with self._driver.lock:
            session = self._driver.pgconn
            if not self._ended.is_set() and session.transaction_status == _IN_TRANSACTION:
                session.exec_(b"-- nsync computes")
