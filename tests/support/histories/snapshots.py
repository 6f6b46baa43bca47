"""Saves and restores all rows of a database. Copying it would be simpler, but each connection
would then read the schema and prepare its statements again."""

from __future__ import annotations

import sqlite3
from pathlib import Path
from typing import Any

from sqlalchemy import Engine

Table = tuple[tuple[Any, ...], ...]
Snapshot = dict[str, Table]
"""The tables that have rows."""


class Snapshots:
    """Holds a connection of its own to one SQLite database."""

    def __init__(self, path: Path) -> None:
        self._connection = sqlite3.connect(path, cached_statements=1000)
        self._connection.execute("PRAGMA synchronous=OFF")
        self._columns: dict[str, str] = {}
        for _, table, kind, *_ in self._connection.execute("PRAGMA main.table_list").fetchall():
            if kind in ("table", "virtual") and table != "sqlite_schema":
                columns = [f'"{name}"' for _, name, *_ in self._connection.execute(f"PRAGMA table_info({table})")]
                hidden_key = ["rowid"] if kind == "virtual" else []
                self._columns[table] = ", ".join(hidden_key + columns)
        self._filled = " UNION ALL ".join(
            f"SELECT '{table}' WHERE EXISTS (SELECT 1 FROM {table})" for table in self._columns
        )
        self._saved: dict[Table, Table] = {}
        """Lets snapshots share the memory of equal tables."""

    def close(self) -> None:
        self._connection.close()

    def save(self) -> Snapshot:
        return {table: self._saved.setdefault(rows, rows) for table, rows in self._read().items()}

    def restore(self, snapshot: Snapshot) -> None:
        with self._connection:
            self._connection.execute("BEGIN")
            while (present := self._read()) != snapshot:  # triggers fill the outbox meanwhile
                for table in self._columns:
                    if present.get(table) != snapshot.get(table):
                        self._write(table, snapshot.get(table, ()))

    def _read(self) -> Snapshot:
        return {
            table: tuple(self._connection.execute(f"SELECT {self._columns[table]} FROM {table}"))
            for (table,) in self._connection.execute(self._filled).fetchall()
        }

    def _write(self, table: str, rows: Table) -> None:
        self._connection.execute(f"DELETE FROM {table}")
        if rows:
            marks = ", ".join("?" for _ in rows[0])
            self._connection.executemany(f"INSERT INTO {table} ({self._columns[table]}) VALUES ({marks})", rows)


class PostgresSnapshots:
    """Does the same for PostgreSQL. Sequences go on counting."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        with engine.connect() as connection:
            self._columns = dict(connection.exec_driver_sql(_POSTGRES_COLUMNS).all())
        self._query = " UNION ALL ".join(
            f"SELECT '{table}', array_agg(r ORDER BY r::text)::text FROM {table} r" for table in self._columns
        )

    def save(self) -> dict[str, Any]:
        with self._engine.connect() as connection:
            return dict(connection.exec_driver_sql(self._query).all())

    def restore(self, snapshot: dict[str, Any]) -> None:
        changed = [table for table, rows in self.save().items() if rows != snapshot[table]]
        with self._engine.begin() as connection:
            connection.exec_driver_sql("SET LOCAL session_replication_role = replica")  # no triggers or keys
            for table in changed:
                columns = self._columns[table]
                connection.exec_driver_sql(f"DELETE FROM {table}")
                connection.exec_driver_sql(
                    f"INSERT INTO {table} ({columns}) SELECT {columns} FROM unnest(%s::text::{table}[])",
                    (snapshot[table],),
                )


_POSTGRES_COLUMNS = """
    SELECT c.oid::regclass::text, string_agg(quote_ident(attname), ', ')
    FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
    WHERE relkind = 'r' AND relnamespace::regnamespace::text !~ '^(pg_|information_schema)' GROUP BY c.oid
"""
