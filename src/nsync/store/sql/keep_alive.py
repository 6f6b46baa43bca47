"""Tells PostgreSQL that a writer is still at work, while it computes and sends no statement.

PostgreSQL ends a writer that is silent for long, so that a node that hangs frees its locks. A node
with little CPU can be as silent. So a thread sends an empty statement now and then, but only if the
writer's thread has used CPU time since. A process that is stopped, a writer that waits for
something, and a lost network stay silent.
"""

from __future__ import annotations

import select
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from sqlalchemy import Connection

from nsync.store.sql.watch import WriterWatch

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


def begin(connection: Connection, writer: WriterWatch, silence_s_max: float) -> None:
    """Keeps the present transaction of `connection` alive while the calling thread computes."""
    given = (connection.connection.driver_connection, writer, _clock_of_this_thread(), silence_s_max / SIGNS_PER_LIMIT)
    threading.Thread(target=_keep_alive, args=given, name="nsync-keep-alive", daemon=True).start()


def _clock_of_this_thread() -> Callable[[], float]:
    if not hasattr(time, "pthread_getcpuclockid"):  # macOS
        return time.process_time
    return partial(time.clock_gettime, time.pthread_getcpuclockid(threading.get_ident()))


def _keep_alive(driver: Any, writer: WriterWatch, cpu_s: Callable[[], float], interval_s: float) -> None:
    """Sends signs of life until the transaction ends."""
    with suppress(OSError, driver.Error):  # the writer's thread is gone, or will meet this error itself
        statements = writer.statements
        silent_since_s = now_s = cpu_s()
        while not writer.ended.wait(interval_s):
            before_s, now_s = now_s, cpu_s()
            if writer.statements != statements:
                statements, silent_since_s = writer.statements, now_s
            if now_s - before_s >= CORE_SHARE_MIN * interval_s and now_s - silent_since_s < COMPUTING_S_MAX:
                _send(driver, writer)


def _send(driver: Any, writer: WriterWatch) -> None:
    """Sends a comment, below psycopg, which would begin a transaction after this one. psycopg holds
    its lock during a statement, and the status is another during a COPY."""
    with driver.lock:
        if writer.ended.is_set() or driver.pgconn.transaction_status != _IN_TRANSACTION:
            return
        unread = select.poll()
        unread.register(driver.pgconn.socket, select.POLLIN)
        if not unread.poll(0):  # else PostgreSQL has ended the session, and the writer shall read why
            driver.pgconn.exec_(b"-- nsync computes")
