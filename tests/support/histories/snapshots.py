"""Saves and restores all rows of an SQLite database. Copying the file would be simpler, but SQLite
would then read the schema and prepare each statement again."""

from __future__ import annotations

import sqlite3
from pathlib import Path
from typing import Any

Table = tuple[tuple[Any, ...], ...]
Snapshot = dict[str, Table]
"""The tables that have rows."""


class Snapshots:
    """Holds a connection of its own to one database."""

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
