"""Keeps the log short while the database does not answer.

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
from typing import Optional

from sqlalchemy.exc import DBAPIError, OperationalError

LOG = logging.getLogger(__name__)

REMIND_S = 300.0

_LOGGERS = ("nsync.", "sqlalchemy.pool.")
_NO_CONNECTION = ("08", "57P")
"""Begins the SQLSTATEs of a connection that has failed, and of a server that stops or starts."""


class OutageLog(logging.Filter):
    """Takes the place of all warnings and errors whose cause is that the database is away."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._now_s, self._lock = now_s, threading.Lock()
        self._began_s: Optional[float] = None
        self._told_s = 0.0

    @contextmanager
    def in_force(self) -> Iterator[None]:
        """Filters what nsync and its pool of connections log."""
        names = [name for name in logging.root.manager.loggerDict if name.startswith(_LOGGERS) and name != LOG.name]
        for name in names:
            logging.getLogger(name).addFilter(self)
        try:
            yield
        finally:
            for name in names:
                logging.getLogger(name).removeFilter(self)

    def filter(self, record: logging.LogRecord) -> bool:
        """Tells whether the record is logged. Its cause is the error that is being handled."""
        reason = why_away(sys.exc_info()[1]) if record.levelno >= logging.WARNING else None
        if reason is None:
            return True
        with self._lock:
            now_s = self._now_s()
            if self._began_s is None:
                self._began_s = self._told_s = now_s
                LOG.error("the database does not answer: %s; the node waits, and then resumes automatically", reason)
            elif now_s - self._told_s >= REMIND_S:
                self._told_s = now_s
                LOG.error("the database has not answered for %.0f s: %s", now_s - self._began_s, reason)
        return False

    def end(self) -> None:
        """Notes that a transaction has worked."""
        with self._lock:
            if self._began_s is not None:
                LOG.warning("the database answers again, after %.0f s", self._now_s() - self._began_s)
            self._began_s = None


def why_away(error: Optional[BaseException]) -> Optional[str]:
    """Returns the driver's words if `error` comes from a connection to PostgreSQL that has failed;
    None otherwise."""
    while error is not None and not isinstance(error, DBAPIError):
        error = error.__cause__ or error.__context__  # Rucio wraps the errors of its database
    if error is None or not hasattr(error.orig, "sqlstate"):
        return None
    state = getattr(error.orig, "sqlstate", None) or _NO_CONNECTION[0]  # a failed attempt to connect has none
    is_away = isinstance(error, OperationalError) and state.startswith(_NO_CONNECTION)
    return str(error.orig).partition("\n")[0] if is_away else None
