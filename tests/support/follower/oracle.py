"""Holds the follower to what Oracle would demand, as far as that can be done without one."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from rucio.db.sqla import models
from sqlalchemy import Engine, event
from sqlalchemy.dialects import oracle

DEFAULTS = {
    "rses": "availability vo",
    "dids": "monotonic hidden obsolete is_new suppressed purge_replicas",
    "deleted_dids": "monotonic hidden obsolete is_new suppressed",
    "rules": "copies locked locks_ok_cnt locks_replicating_cnt locks_stuck_cnt",
    "requests": "did_type retry_count",
}
"""The columns that have a default in Rucio's etc/sql/oracle/schema.sql, as of release 41."""

_DIALECT = oracle.dialect()
_REFUSED = {
    "FETCH with FOR UPDATE": r"FETCH FIRST.*FOR UPDATE",
    "a condition as a column": r"(SELECT|,) (NOT )?\(?EXISTS",
    "a boolean literal": r"\b(true|false)\b",
    "a comparison of a CLOB": r"WHERE.*\.meta (!?=|IN)",
}
"""What SQLAlchemy compiles, and Oracle 19 refuses."""
_compiled: set[str] = set()


def drop_other_defaults(engine: Engine) -> None:
    """Leaves Rucio's tables with only the defaults that they have on Oracle."""
    with engine.begin() as connection:
        # Rucio's own `add_dids` leaves it out, and Oracle's schema lets it be NULL.
        nullable = "MODIFY transient BOOL NULL" if engine.name == "mysql" else "ALTER COLUMN transient DROP NOT NULL"
        connection.exec_driver_sql(f"ALTER TABLE {models.DataIdentifier.__table__.fullname} {nullable}")
        for table in models.BASE.metadata.sorted_tables:
            for column in table.columns:
                if column.server_default is not None and column.name not in DEFAULTS.get(table.name, "").split():
                    drop = "SET DEFAULT NULL" if column.nullable or str(column) == "dids.transient" else "DROP DEFAULT"
                    connection.exec_driver_sql(f"ALTER TABLE {table.fullname} ALTER COLUMN {column.name} {drop}")


@contextmanager
def compiling(engine: Engine) -> Iterator[None]:
    """Compiles for Oracle each statement that the follower sends, itself or through Rucio."""

    def check(_connection: Any, _cursor: Any, sent: str, _values: Any, context: Any, _many: bool) -> None:
        if sent in _compiled or "pg_catalog" in sent or context.compiled is None or not _is_from_follower():
            return
        statement = context.compiled.statement
        assert not statement._is_text_clause, f"the follower sends SQL text: {sent}"
        sql = " ".join(str(statement.compile(dialect=_DIALECT, column_keys=context.compiled.column_keys)).split())
        for what, pattern in _REFUSED.items():
            assert not re.search(pattern, sql), f"Oracle refuses {what}: {sql}"
        _compiled.add(sent)

    event.listen(engine, "before_cursor_execute", check)
    try:
        yield
    finally:
        event.remove(engine, "before_cursor_execute", check)


def compiled_count() -> int:
    return len(_compiled)


def _is_from_follower() -> bool:
    frame: Any = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__") != "nsync.follower.rounds":
        frame = frame.f_back
    return frame is not None
