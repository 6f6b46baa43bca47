"""Keeps the log short while the database does not answer, or takes no writes.

Each part of a node notices an outage by itself, every few seconds. The log gets one line for all of
them, a reminder now and then, and one line at the end.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple, Optional

from sqlalchemy.exc import DBAPIError, OperationalError

from nsync.rucio_access.host import process
from nsync.store.sql.engines import POOL_NAME

LOG = logging.getLogger(__name__)

REMIND_S = 300.0

_NO_CONNECTION = ("08", "57P")
"""The SQLSTATE prefixes of a connection that has failed, and of a server that stops or starts."""
_NO_WRITES = ("25006", "53100")
"""The SQLSTATEs read_only_sql_transaction and disk_full."""
_NO_WRITES_IN_SQLITE = ("attempt to write a readonly database", "database or disk is full", "disk I/O error")

DOES_NOT_ANSWER, TAKES_NO_WRITES = "the database does not answer", "the database takes no writes"


class Outage(NamedTuple):
    """Says how the database fails."""

    kind: str
    reason: str
    """The driver's message."""


class OutageLog(logging.Filter):
    """Replaces all warnings and errors whose cause is an outage of the database."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._now_s, self._lock = now_s, threading.Lock()
        self._began_s: Optional[float] = None
        self._told_s = 0.0
        self._told_kinds: set[str] = set()

    @property
    def is_on(self) -> bool:
        """Tells whether an outage has begun, and not ended."""
        return self._began_s is not None

    @contextmanager
    def in_force(self) -> Iterator[None]:
        """Filters what nsync and its pool of connections log."""
        names = [name for name in logging.root.manager.loggerDict if _is_of_node(name) and name != LOG.name]
        for name in names:
            logging.getLogger(name).addFilter(self)
        try:
            yield
        finally:
            for name in names:
                logging.getLogger(name).removeFilter(self)

    def filter(self, record: logging.LogRecord) -> bool:
        """Tells whether the record is logged. Its cause is the error that is being handled."""
        outage = outage_of(sys.exc_info()[1]) if record.levelno >= logging.WARNING else None
        if outage is not None:
            self.note(outage)
        return outage is None

    def note(self, outage: Outage) -> None:
        """Logs an outage, unless the log has just told of one of its kind."""
        with self._lock:
            now_s = self._now_s()
            if self._began_s is None:
                self._began_s = now_s
            if outage.kind not in self._told_kinds:
                self._told_kinds.add(outage.kind)
                self._told_s = now_s
                LOG.error("%s: %s; the node waits, and then resumes automatically", *outage)
            elif now_s - self._told_s >= REMIND_S:
                self._told_s = now_s
                LOG.error("%s: %s; the node has waited for %.0f s", *outage, now_s - self._began_s)

    def end(self) -> None:
        """Notes that the node writes again."""
        with self._lock:
            if self._began_s is not None:
                again = "takes writes" if TAKES_NO_WRITES in self._told_kinds else "answers"
                LOG.warning("the database %s again, after %.0f s", again, self._now_s() - self._began_s)
            self._began_s = None
            self._told_kinds.clear()


def outage_of(error: Optional[BaseException]) -> Optional[Outage]:
    """Returns the outage of the database that has caused `error`; None if it has another cause."""
    while error is not None and not isinstance(error, DBAPIError):
        error = error.__cause__ or error.__context__  # Rucio wraps the errors of its database
    if error is None:
        return None
    reason = str(error.orig).partition("\n")[0]
    if not hasattr(error.orig, "sqlstate"):  # SQLite
        return Outage(TAKES_NO_WRITES, reason) if reason in _NO_WRITES_IN_SQLITE else None
    state = getattr(error.orig, "sqlstate", None) or _NO_CONNECTION[0]  # a failed attempt to connect has none
    if state in _NO_WRITES:
        return Outage(TAKES_NO_WRITES, reason)
    is_away = isinstance(error, OperationalError) and state.startswith(_NO_CONNECTION)
    return Outage(DOES_NOT_ANSWER, reason) if is_away else None


def _is_of_node(logger: str) -> bool:
    """Tells whether a logger is the node's to filter. In a daemon of Rucio, its pool's is not."""
    if logger.startswith("sqlalchemy.pool."):
        return process.is_own() or logger.endswith(f".{POOL_NAME}")
    return logger.startswith("nsync.")
