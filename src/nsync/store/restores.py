"""Tells whether this database may have been restored, and so may show what was taken back (R7.30).

A working node stamps the database. A backup brings an old stamp along, which any process can see,
also a server that starts before the node:

    the database came back by                  the stamp
    pg_restore, or logical replication         names another table
    a base backup, a snapshot, a late standby  is much older than the start of PostgreSQL

A short restart of PostgreSQL shows neither sign. A long one costs the time in which the node asks
its peers. Only the first sign is certain, so only then must a peer answer. SQLite has no such
signs, and gets no stamp.
"""

from __future__ import annotations

from typing import NamedTuple, Optional

from sqlalchemy import Connection, delete, text

from nsync.core.charter.charter import Instance
from nsync.store import schema
from nsync.store.sql import named_values
from nsync.store.sql.watch import BY_KEY

GAP_S_MAX = 300
"""How much older than the start of PostgreSQL a stamp may be. A machine reboots in less."""
RENEW_S = 60
"""The age from which a stamp is written again."""

WHY_WAIT = (
    "this database may have been restored, so it may lack withdrawals until its node has caught up with a peer. If no"
    " peer will answer again, its operator runs 'nsync did confirm'"
)

_NAME = "stamp against restores"
_SIGNS = text(
    f"""
    SELECT CAST(tableoid AS bigint), value,
        CAST(extract(epoch FROM pg_postmaster_start_time()) AS bigint), CAST(extract(epoch FROM now()) AS bigint)
    FROM nsync_kept WHERE name = :name {BY_KEY}
    """  # noqa: S608 - a constant
)
_NEW_STAMP = text("SELECT CAST(CAST('nsync_kept' AS regclass) AS bigint), CAST(extract(epoch FROM now()) AS bigint)")


class Finding(NamedTuple):
    """Holds what the stamp says."""

    is_suspected: bool = False
    is_certain: bool = False
    needs_stamp: bool = False


def examine(connection: Connection) -> Finding:
    """Compares the stamp with the database. One that no node has stamped is not suspected."""
    if connection.dialect.name != "postgresql":
        return Finding()
    row = connection.execute(_SIGNS, {"name": _NAME}).first()
    if row is None:
        return Finding(needs_stamp=True)
    table, value, started_s, now_s = row
    stamped_table, stamped_s = map(int, bytes(value).split())
    if table != stamped_table or started_s - stamped_s > GAP_S_MAX:
        return Finding(is_suspected=True, is_certain=table != stamped_table)
    return Finding(needs_stamp=abs(now_s - stamped_s) >= RENEW_S)


def is_suspected(connection: Connection) -> bool:
    """Tells whether the database may be restored, and no node has caught up since."""
    return examine(connection).is_suspected


def must_wait(connection: Connection, me: Optional[Instance]) -> bool:
    """Tells whether what hands out or publishes data must wait. An instance that has left has no
    peers to wait for."""
    return not (me is not None and me.is_closed) and is_suspected(connection)


def stamp(connection: Connection) -> None:
    """Notes that the database lacks nothing that it once had. Call it under the write lock."""
    named_values.write(connection, _NAME, b"%d %d" % tuple(connection.execute(_NEW_STAMP).one()))


def remove_stamp(connection: Connection) -> None:
    """Ends all suspicion, for a database on which no node will run."""
    connection.execute(delete(schema.named_value).where(schema.named_value.c.name == _NAME))
