"""Reads the keys that a table of the store holds."""

from __future__ import annotations

from sqlalchemy import Connection, Table, select

from nsync.core.namespace.keys import Key
from nsync.store.sql.long_keys import key_in


def keys_in(connection: Connection, table: Table) -> set[Key]:
    """Returns every key of a table."""
    return set(map(key_in, connection.execute(select(table.c.key, table.c.whole))))
