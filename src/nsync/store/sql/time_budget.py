"""Gives several queries one limit of time, after which their transaction can go on."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from sqlalchemy import Connection, Executable, Row
from sqlalchemy.exc import DBAPIError

SQLITE_STEPS = 1000
"""After how many of its instructions SQLite looks at the clock."""

_QUERY_CANCELED = "57014"


class OutOfTime(Exception):
    """Reports that the budget is spent."""


class TimeBudget:
    """Runs queries that only read, within `limited`."""

    def __init__(self, connection: Connection, seconds: float) -> None:
        self.connection, self._end_s = connection, time.monotonic() + seconds

    def is_spent(self) -> bool:
        return time.monotonic() >= self._end_s

    def rows(self, query: Executable) -> Sequence[Row[Any]]:
        """Returns the rows of a query. Raises OutOfTime."""
        left_ms = math.ceil((self._end_s - time.monotonic()) * 1000)
        if left_ms <= 0:
            raise OutOfTime
        try:
            if self.connection.dialect.name == "postgresql":
                self.connection.exec_driver_sql(f"SET LOCAL statement_timeout = {left_ms}")
            return self.connection.execute(query).all()
        except DBAPIError as error:
            if getattr(error.orig, "sqlstate", None) == _QUERY_CANCELED or str(error.orig) == "interrupted":
                raise OutOfTime from error
            raise


@contextmanager
def limited(connection: Connection, seconds: float) -> Iterator[TimeBudget]:
    """Provides a budget. Afterwards the connection has its earlier limit again."""
    budget = TimeBudget(connection, seconds)
    if connection.dialect.name == "postgresql":
        with connection.begin_nested() as savepoint:
            yield budget
            savepoint.rollback()
        return
    driver: Any = connection.connection.driver_connection
    driver.set_progress_handler(budget.is_spent, SQLITE_STEPS)
    try:
        yield budget
    finally:
        driver.set_progress_handler(None, 0)
