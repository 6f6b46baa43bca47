"""Stores single named values in the table `nsync_kept`, whose name has nothing to do with kept
copies."""

from __future__ import annotations

from typing import Optional

from sqlalchemy import Connection, bindparam, case, delete, func, insert, literal_column, select

from nsync.store import schema
from nsync.store.sql import direct, query_cache
from nsync.store.sql.watch import BY_KEY

SHORT_BYTES_MAX = 1024
"""Up to which size a writing transaction reads all values at once. Longer ones, such as the
documents of the federation, are seldom needed."""

_VALUES = schema.named_value.c
_ONE = select(_VALUES.value).where(_VALUES.name == bindparam("name")).suffix_with(BY_KEY)
_IS_SHORT = func.length(_VALUES.value) <= literal_column(str(SHORT_BYTES_MAX))  # else it is planned each time
_SHORT = select(_VALUES.name, case((_IS_SHORT, _VALUES.value))).suffix_with(BY_KEY)


def read(connection: Connection, name: str) -> Optional[bytes]:
    """Returns the value of `name`; None if there is none."""
    if query_cache.remembers(connection, query_cache.LOCKED):
        short = query_cache.once(
            connection, query_cache.LOCKED, _SHORT, lambda: dict(direct.tuples(connection, _SHORT))
        )
        if name not in short:
            return None
        if short[name] is not None:
            return bytes(short[name])
    row = direct.first(connection, _ONE, {"name": name})
    return None if row is None else bytes(row.value)


def write(connection: Connection, name: str, value: bytes) -> None:
    """Stores `value` under `name`, instead of the old value."""
    connection.execute(delete(schema.named_value).where(_VALUES.name == name))
    connection.execute(insert(schema.named_value).values(name=name, value=value))
