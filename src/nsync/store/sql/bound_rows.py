"""Runs one statement for many rows, which are bound to it as values. No temporary table is needed,
so the same statement is cheap for one row and for ten thousand.

The statement names these rows `s`. `KeyedSql` spells the parts that find other rows for them. Each
is found by its key, whatever statistics the database has or lacks:

- PostgreSQL runs a LATERAL subquery for each row; `OFFSET 0` keeps it from being merged with the
  rest. UPDATE and DELETE then go to the address that it has found. In READ COMMITTED they would
  pass over a row that Rucio has just updated, so there a writer locks Rucio's rows first.
- SQLite joins in the written order because of the CROSS JOIN.
"""
# ruff: noqa: S608 - names and conditions are constants of the callers

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Sequence
from datetime import datetime, timezone
from typing import Any, NamedTuple, TypeVar

from sqlalchemy import Column, Connection, DateTime, TextClause, bindparam, text

from nsync.store.sql import direct, watch
from nsync.store.sql.queries import FEW_ROWS, array_sql, using_indexes

T = TypeVar("T")


class KeyedSql(NamedTuple):
    """Spells parts of a statement for one kind of database."""

    is_postgresql: bool
    rows: str
    """Holds the source `s` of the bound rows, for a FROM."""
    locks: list[str]
    """Collects the statements that lock the rows of Rucio which this one changes."""

    @classmethod
    def of(cls, connection: Connection) -> KeyedSql:
        """Returns the spelling for a query without bound rows."""
        return cls(connection.dialect.name == "postgresql", "", [])

    def join(self, table: str, alias: str, on: str, is_outer: bool = False) -> str:
        """Returns a join that looks up the rows of `table` for each row before it."""
        kind = "LEFT" if is_outer else "CROSS"
        if not self.is_postgresql:
            return f"{kind} JOIN {table} {alias} ON {on}"
        found = f"{kind} JOIN LATERAL (SELECT * FROM {table} {alias} WHERE {on} OFFSET 0) {alias}"
        return f"{found} ON TRUE" if is_outer else found

    def update(self, table: str, assigned: str, on: str, key: Sequence[str] = ("rowid",)) -> str:
        """Returns an UPDATE of the rows that `on` finds. It calls them `t`. `assigned` and a
        RETURNING call them by the name of the table. Give its `key` if SQLite has it WITHOUT
        ROWID."""
        if self.is_postgresql:
            return f"UPDATE {table} SET {assigned} FROM {self._at_addresses(table, on, 'NO KEY UPDATE')}"
        address = ", ".join(f"t.{name} AS address_{name}" for name in key)
        found = f"SELECT s.*, {address} FROM {self.rows} {self.join(table, 't', on)}"
        at = " AND ".join(f"{table}.{name} = s.address_{name}" for name in key)
        return f"UPDATE {table} SET {assigned} FROM ({found}) s WHERE {at}"

    def delete(self, table: str, on: str, key: Sequence[str] = ("rowid",)) -> str:
        """Returns a DELETE of the rows `t` that `on` finds. `key` is that of `update`."""
        if self.is_postgresql:
            return f"DELETE FROM {table} USING {self._at_addresses(table, on, 'UPDATE')}"
        found = f"SELECT {', '.join(f't.{name}' for name in key)} FROM {self.rows} {self.join(table, 't', on)}"
        return f"DELETE FROM {table} WHERE ({', '.join(key)}) IN ({found})"

    def lock(self, table: str, on: str, strength: str) -> str:
        """Returns a query for PostgreSQL that locks and counts the rows `t` which `on` finds."""
        return (
            f"SELECT count(*) FROM {self.rows} CROSS JOIN LATERAL (SELECT FROM {table} t WHERE {on} FOR {strength}) f"
        )

    def uuid(self, value: str) -> str:
        """Returns 32 hexadecimal digits as the value of a column for UUIDs."""
        return f"CAST({value} AS uuid)" if self.is_postgresql else value

    def _at_addresses(self, table: str, on: str, strength: str) -> str:
        if not table.startswith("nsync_"):  # the write lock guards those
            self.locks.append(self.lock(table, on, strength))
        return (
            f"{self.rows} CROSS JOIN LATERAL (SELECT t.tableoid AS part, t.ctid AS address FROM {table} t"
            f" WHERE {on} OFFSET 0) f WHERE {table}.ctid = f.address AND {table}.tableoid = f.part"
        )


class BoundQuery:
    """Holds one statement about bound rows. Make it once."""

    def __init__(self, columns: Sequence[str], spell: Callable[[KeyedSql], str]) -> None:
        """`columns` has the name of each column of the rows, with " bigint" or " boolean" behind it
        unless it is text. `spell` returns the statement. There, `:now` is the time in UTC."""
        self._columns = [(name, kind or "text") for name, _, kind in (one.partition(" ") for one in columns)]
        self._spell = spell
        self._statements: dict[tuple[bool, bool], list[TextClause]] = {}

    def rows(self, connection: Connection, rows: Collection[Sequence[Any]], **values: Any) -> Sequence[Any]:
        """Runs the statement, unless `rows` is empty. Returns its rows as the driver makes them."""
        return self._execute(direct.tuples, connection, rows, values) if rows else ()

    def run(self, connection: Connection, rows: Collection[Sequence[Any]], **values: Any) -> int:
        """Runs a statement that returns nothing. Returns how many rows it has written."""
        return self._execute(direct.run, connection, rows, values) if rows else 0

    def _execute(
        self, send: Callable[..., T], connection: Connection, rows: Collection[Sequence[Any]], values: dict[str, Any]
    ) -> T:
        is_postgresql = connection.dialect.name == "postgresql"
        form = (is_postgresql, len(rows) <= FEW_ROWS)
        if form not in self._statements:
            self._statements[form] = self._with_locks(*form)
        if is_postgresql:
            values.update((f"s{index}", _array(column)) for index, column in enumerate(zip(*rows)))
        else:
            values["s"] = json.dumps(list(rows), ensure_ascii=False)
        values["now"] = datetime.now(timezone.utc).replace(tzinfo=None)
        *locks, statement = self._statements[form]
        writer = watch.of(connection)
        with using_indexes(connection):
            if writer is not None and writer.is_read_committed:
                for lock in locks:
                    direct.tuples(connection, lock, values)
            return send(connection, statement, values)

    def _with_locks(self, is_postgresql: bool, is_few: bool) -> list[TextClause]:
        if is_postgresql:
            cast = (f"CAST(:s{index} AS {kind}[])" for index, (_, kind) in enumerate(self._columns))
            arrays = ", ".join(array_sql(one, is_few) for one in cast)
            names = ", ".join(name for name, _ in self._columns)
            rows = f"unnest({arrays}) s ({names})"
        else:
            found = (f"json_extract(value, '$[{index}]') AS {name}" for index, (name, _) in enumerate(self._columns))
            rows = f"(SELECT {', '.join(found)} FROM json_each(:s)) s"
        locks: list[str] = []
        sql = self._spell(KeyedSql(is_postgresql, rows, locks))
        statement = text(sql).bindparams(bindparam("now", type_=DateTime)) if ":now" in sql else text(sql)
        return [*map(text, locks), statement]


def same(alias: str, *columns: str, of: str = "s") -> str:
    """Returns the condition that the rows `alias` and `of` agree in `columns`."""
    return " AND ".join(f"{alias}.{name} = {of}.{name}" for name in columns)


def has_row(table: str, alias: str, on: str) -> str:
    """Returns the condition that `on` finds a row. For an EXISTS, PostgreSQL may begin with
    `table`."""
    return f"((SELECT 1 FROM {table} {alias} WHERE {on} LIMIT 1) IS NOT NULL)"


def as_letter(column: Column[Any], value: str) -> str:
    """Returns `value` with the type of `column`, which is an enumeration. The last branch gives the
    letters that type, whatever its name and schema are."""
    letters = " ".join(f"WHEN '{one}' THEN '{one}'" for one in column.type.enums)  # type: ignore[attr-defined]
    return f"CASE CAST({value} AS text) {letters} ELSE (SELECT {column.name} FROM {column.table.name} WHERE FALSE) END"


def _array(values: Sequence[Any]) -> str:
    """Returns the text of an array for PostgreSQL. Its driver would write it element by element,
    which takes longer than the statement. Without a backslash, JSON has the same text."""
    inner = json.dumps(values, ensure_ascii=False)[1:-1]
    if "\\" in inner:
        escaped = (None if one is None else str(one).replace("\\", "\\\\").replace('"', '\\"') for one in values)
        inner = ",".join("NULL" if one is None else f'"{one}"' for one in escaped)
    return f"{{{inner}}}"
