"""Tells whether this database may have been restored, and so may show what was taken back (R7.30).

A working node stamps the database. The stamp says where and when it was written. A backup brings it
along to another place, which any process can see, also a server that starts before the node:

    the database came back by                    the stamp names
    pg_restore, or logical replication           another table, or another cluster
    a failover, or recovery to a point in time   another timeline
    a copy of the files, or a snapshot           another start of PostgreSQL, and is old

The first two signs are certain, so a peer must answer. A long stop of PostgreSQL shows the third
one too, and costs only the time in which the node asks its peers. No clock can make a stamp of the
running server suspect. SQLite has no such signs, and gets no stamp.
"""

from __future__ import annotations

from typing import NamedTuple, Optional

from sqlalchemy import BigInteger, Connection, Engine, Text, delete, literal_column, select

from nsync.core.charter.charter import Instance
from nsync.store import schema
from nsync.store.sql import named_values, single_statements
from nsync.store.sql.watch import BY_KEY

GAP_S_MAX = 300
"""How far from the start of PostgreSQL the stamp of another start may be. A machine reboots in
less."""
RENEW_S = 60
"""The age from which a stamp is written again."""

WHY_WAIT = (
    "this database may have been restored, so it may lack withdrawals until its node has caught up with a peer that is"
    " not restored too. If no such peer will answer again, its operator runs 'nsync did confirm'"
)

_NAME = "stamp against restores"
"""The name of the stored value with the number of the table, and the time of the stamp."""
_SERVER_NAME = "server against restores"
"""The name of the stored value with the fields of `Server`. Release 0.9.0 has not written it."""

_STANDBY = "standby"
_SERVER = literal_column(
    f"""concat_ws(' ',
        (pg_control_system()).system_identifier,
        CASE WHEN pg_is_in_recovery() THEN '{_STANDBY}' ELSE left(pg_walfile_name(pg_current_wal_lsn()), 8) END,
        CAST(extract(epoch FROM pg_postmaster_start_time()) AS bigint))""",
    Text,
)
_NOW_S = literal_column("CAST(extract(epoch FROM now()) AS bigint)", BigInteger)
_VALUES = schema.named_value.c
_STAMPED_SERVER = select(_VALUES.value).where(_VALUES.name == _SERVER_NAME).correlate(None).scalar_subquery()
_COLUMNS = (_VALUES.value, _STAMPED_SERVER, literal_column("tableoid", BigInteger), _SERVER, _NOW_S)
_SIGNS = select(*_COLUMNS).where(_VALUES.name == _NAME).suffix_with(BY_KEY)
_NEW_STAMP = select(literal_column("CAST(CAST('nsync_kept' AS regclass) AS bigint)", BigInteger), _SERVER, _NOW_S)


class Server(NamedTuple):
    """Identifies one run of PostgreSQL."""

    cluster: str
    """The system identifier, which each `initdb` chooses anew."""
    timeline: str
    """Each promotion begins a new one. A standby writes none, and has _STANDBY here."""
    started_s: str


class Finding(NamedTuple):
    """Holds what the stamp says."""

    is_suspected: bool = False
    is_certain: bool = False
    needs_stamp: bool = False
    server: Optional[Server] = None
    """The server on which the database is suspected."""


def examine(connection: Connection) -> Finding:
    """Compares the stamp with the database. One that no node has stamped is not suspected."""
    if connection.dialect.name != "postgresql":
        return Finding()
    row = connection.execute(_SIGNS).first()
    if row is None:
        return Finding(needs_stamp=True)
    value, server_value, table, server_text, now_s = row
    stamped_table, stamped_s = map(int, bytes(value).split())
    server = Server(*server_text.split())
    if server_value is not None:
        stamped = Server(*bytes(server_value).decode().split())
    else:  # only its time tells whether the running server has written it
        stamped = server if stamped_s >= int(server.started_s) else server._replace(started_s="")

    is_promoted = server.timeline not in (stamped.timeline, _STANDBY)
    is_certain = table != stamped_table or server.cluster != stamped.cluster or is_promoted
    # A standby gets new stamps all the time, unless it is late.
    expected_s = now_s if server.timeline == _STANDBY else int(server.started_s)
    if is_certain or (server != stamped and abs(expected_s - stamped_s) > GAP_S_MAX):
        return Finding(is_suspected=True, is_certain=is_certain, server=server)
    return Finding(needs_stamp=server_value is None or server != stamped or abs(now_s - stamped_s) >= RENEW_S)


def examine_now(engine: Engine) -> Finding:
    """Does the same in a single statement, without a transaction."""
    with single_statements.connect(engine) as connection:
        return examine(connection)


def is_suspected(connection: Connection) -> bool:
    """Tells whether the database may be restored, and no node has caught up since."""
    return examine(connection).is_suspected


def must_wait(connection: Connection, me: Optional[Instance]) -> bool:
    """Tells whether what hands out or publishes data must wait. An instance that has left has no
    peers to wait for."""
    return not (me is not None and me.is_closed) and is_suspected(connection)


def stamp(connection: Connection) -> None:
    """Notes that the database lacks nothing that it once had. Call it under the write lock."""
    table, server, now_s = connection.execute(_NEW_STAMP).one()
    named_values.write(connection, _NAME, b"%d %d" % (table, now_s))
    named_values.write(connection, _SERVER_NAME, server.encode())


def remove_stamp(connection: Connection) -> None:
    """Ends all suspicion, for a database on which no node will run."""
    connection.execute(delete(schema.named_value).where(_VALUES.name.in_([_NAME, _SERVER_NAME])))
