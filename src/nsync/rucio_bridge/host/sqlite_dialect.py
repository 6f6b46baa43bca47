"""Provides `sqlite+nsync`, the SQLite dialect with which several processes can share one Rucio
database.

With it, a transaction that writes waits for its turn and does not fail, and what was committed
survives a power cut. The dialect knows nothing of Rucio. Rucio uses it through `[database] default
= sqlite+nsync:////path`.

The stock dialect loses calls beside a second writer. `sqlite3` opens a *deferred* transaction at
the first write. Rucio's core fills temporary tables: its transactions begin with `DELETE FROM
<temporary table>`, then read the real tables, and write them last. At that write SQLite must turn a
read lock into a write lock. If another process has written in between, waiting cannot help, so
SQLite fails at once and ignores the busy timeout. Neither a longer timeout nor WAL helps (ADR 3).

It uses four settings:

- `BEGIN IMMEDIATE` takes the write lock when the transaction begins. There the busy timeout does
  apply. SQLAlchemy ignores `isolation_level` in a URL, so this needs a dialect.
- WAL lets readers go on while one process writes.
- `synchronous=FULL` syncs the WAL at every commit. The usual NORMAL may lose the last commits at a
  power cut; then peers would hold segments that their author no longer knows.
- `foreign_keys=ON` is set by Rucio for its own engine only. This sets it for nsync's engines too.
"""

from __future__ import annotations

from typing import Callable

from sqlalchemy.dialects.sqlite.pysqlite import SQLiteDialect_pysqlite
from sqlalchemy.engine.interfaces import ConnectArgsType, DBAPIConnection, IsolationLevel
from sqlalchemy.engine.url import URL

BUSY_TIMEOUT_S = 30.0
"""How long a transaction waits for the write lock. Writes of Rucio and nsync are shorter, HTTP
timeouts are longer."""

BEGIN = "IMMEDIATE"

PRAGMAS = ("journal_mode=WAL", "synchronous=FULL", "foreign_keys=ON")


class NsyncSQLiteDialect(SQLiteDialect_pysqlite):
    """Extends the pysqlite dialect with BEGIN IMMEDIATE, a busy timeout, WAL, full syncs and
    foreign keys."""

    driver = "nsync"
    supports_statement_cache = True

    def create_connect_args(self, url: URL) -> ConnectArgsType:
        """Returns the arguments of `sqlite3.connect` for `url`. `timeout` becomes SQLite's busy
        timeout."""
        arguments, options = super().create_connect_args(url)
        return arguments, {**options, "isolation_level": BEGIN, "timeout": BUSY_TIMEOUT_S}

    def on_connect(self) -> Callable[[DBAPIConnection], None]:
        """Returns a function that prepares each new connection."""
        prepare = super().on_connect()

        def connect(connection: DBAPIConnection) -> None:
            prepare(connection)
            cursor = connection.cursor()
            for pragma in PRAGMAS:
                cursor.execute(f"PRAGMA {pragma}")
            cursor.close()

        return connect

    def set_isolation_level(self, dbapi_connection: DBAPIConnection, level: IsolationLevel) -> None:
        """Sets the isolation level as pysqlite does, which however leaves deferred transactions
        behind when a connection returns from AUTOCOMMIT."""
        super().set_isolation_level(dbapi_connection, level)
        if level != "AUTOCOMMIT":
            dbapi_connection.isolation_level = BEGIN
