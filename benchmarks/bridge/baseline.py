"""Measures the baseline of the bridge: it writes exactly the rows that the bridge wrote into dids,
contents and replicas, and does nothing else.

The rows go into the same tables with the same indexes and foreign keys, in one transaction. The
database is equal to that of the receiver, but has no triggers of nsync. The rows are prepared
before: in temporary tables for INSERT … SELECT, or as bytes for a binary COPY.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from typing import Any

from benchmarks.instances import DATASET, TABLES, settle_disk, timed
from benchmarks.results import Spent

Rows = Mapping[str, bytes]
"""Holds the rows of each table, as the bytes of COPY."""

WAYS = COPY, INSERT_SELECT = "COPY", "INSERT … SELECT"
_NAMES = {"dids": ["name"], "contents": ["name", "child_name"], "replicas": ["name"]}


def exported(instance: Any, dataset: str = DATASET) -> Rows:
    """Returns the rows that the bridge wrote for a dataset."""
    found: dict[str, bytes] = {}
    with closing(instance.engine.raw_connection()) as connection, closing(connection.cursor()) as cursor:
        for table in TABLES:
            query = f"SELECT * FROM {table} WHERE {_of_dataset(table, dataset)}"
            with cursor.copy(f"COPY ({query}) TO STDOUT (FORMAT BINARY)") as copy:
                found[table] = b"".join(map(bytes, copy))
    return found


def _of_dataset(table: str, dataset: str) -> str:
    of_contents = f"name = '{dataset}'"
    if table == "contents":
        return of_contents
    return f"{of_contents} OR name IN (SELECT child_name FROM contents WHERE {of_contents})"


def remove_triggers(instance: Any) -> None:
    """Removes the triggers of nsync."""
    from nsync.rucio_bridge.capture import triggers
    from nsync.store.sql.transactions import writing

    with writing(instance.engine) as connection:
        triggers.remove(connection)


def write(instance: Any, rows: Rows, way: str, renamed: bool = False) -> Spent:
    """Writes the rows into the tables in the way `way`, and returns the time. With `renamed` and
    INSERT … SELECT they get new names, so they can be there already."""
    with closing(instance.engine.raw_connection()) as connection, closing(connection.cursor()) as cursor:
        for table in TABLES if way == INSERT_SELECT else ():
            cursor.execute(f"DROP TABLE IF EXISTS staged_{table}")
            cursor.execute(f"CREATE TEMPORARY TABLE staged_{table} AS SELECT * FROM {table} LIMIT 0")
            _copy(cursor, f"staged_{table}", rows[table])
            for name in _NAMES[table] if renamed else ():
                cursor.execute(f"UPDATE staged_{table} SET {name} = {name} || '.again'")
            cursor.execute(f"ANALYZE staged_{table}")
        connection.commit()
        settle_disk(instance)

        def work() -> None:
            for table in TABLES:
                if way == INSERT_SELECT:
                    cursor.execute(f"INSERT INTO {table} SELECT * FROM staged_{table}")
                else:
                    _copy(cursor, table, rows[table])
            connection.commit()

        return timed(instance, work)


def _copy(cursor: Any, table: str, rows: bytes) -> None:
    with cursor.copy(f"COPY {table} FROM STDIN (FORMAT BINARY)") as copy:
        copy.write(rows)
