"""Sets a mark that only the processes on the same database can see. No copy of the database has it.

A mark is no row. So it needs no write lock and no right to write, and it ends with its block.

    PostgreSQL    an advisory lock of a transaction, which also works behind a pooler
    SQLite        an empty file beside the database
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Optional

from sqlalchemy import Connection, Engine, text

from nsync.errors import TransportError

# Advisory locks belong to a database, and the table's number tells its schemas apart.
_TRY_LOCK = text(
    "SELECT pg_is_in_recovery(), pg_try_advisory_xact_lock(CAST(:key AS bigint) # 'nsync_kept'::regclass::oid::bigint)"
)
_IN_MEMORY: dict[bytes, Engine] = {}


@contextmanager
def marked(engine: Engine, mark: bytes) -> Iterator[None]:
    """Sets `mark`, 8 or more random bytes, during the block. Raises TransportError, OSError or an
    error of SQLAlchemy unless it was set all the time."""
    if engine.dialect.name == "postgresql":
        with engine.connect() as connection:
            _try_lock(connection, mark)
            yield
            _try_lock(connection, mark)  # it fails if the session has ended, as in a failover
    elif (path := _file(engine, mark)) is None:
        _IN_MEMORY[mark] = engine
        try:
            yield
        finally:
            del _IN_MEMORY[mark]
    else:
        path.touch()
        try:
            yield
        finally:
            path.unlink()


def is_marked(engine: Engine, mark: bytes) -> bool:
    """Tells whether somebody has set `mark` in this database. Raises like `marked`."""
    if engine.dialect.name == "postgresql":
        with engine.connect() as connection:
            return not _try_lock(connection, mark)
    path = _file(engine, mark)
    return _IN_MEMORY.get(mark) is engine if path is None else path.exists()


def _try_lock(connection: Connection, mark: bytes) -> bool:
    key = int.from_bytes(mark[:8], "big", signed=True)
    is_standby, is_taken = connection.execute(_TRY_LOCK, {"key": key}).one()
    if is_standby:
        raise TransportError("a standby does not share the locks of its primary")
    return bool(is_taken)


def _file(engine: Engine, mark: bytes) -> Optional[Path]:
    """Returns None for a database in memory, which no other process can open."""
    name = engine.url.database
    if not name or ":memory:" in name or engine.url.query.get("mode") == "memory":
        return None
    path = Path(name.removeprefix("file:")).resolve()
    return path.with_name(f"{path.name}-nsync-{mark.hex()}")
