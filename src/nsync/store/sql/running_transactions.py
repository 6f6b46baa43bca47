"""Finds the transactions of PostgreSQL that began before a given one, and have not ended.

Their numbers are those of the whole cluster. A transaction in another database cannot change
these tables, so it does not count.
"""

from __future__ import annotations

from sqlalchemy import Connection, text

_OWN = text("SELECT pg_current_xact_id()::text::bigint")

_ALL = """
    WITH running AS (
        SELECT backend_xid AS xid, datname, concat('session ', pid, ' of role ', usename,
            ' (' || nullif(application_name, '') || ')') AS who
        FROM pg_stat_activity WHERE backend_xid IS NOT NULL
        UNION ALL
        SELECT transaction, database, concat('the prepared transaction ', quote_literal(gid)) FROM pg_prepared_xacts
    ), open AS (
        SELECT xid, who, datname FROM pg_snapshot_xip(pg_current_snapshot()) AS one
        LEFT JOIN running ON running.xid = CAST(one AS xid) WHERE one::text::bigint < :number
    )
    """
"""Names the transactions that this snapshot does not see, with their sessions. Each role may read
these columns of all sessions. One that has ended since the snapshot has no session."""
_WAITS = text(
    f"""{_ALL}
    SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint < :number
        OR EXISTS (SELECT 1 FROM open WHERE datname IS NULL OR datname = current_database())
    """  # noqa: S608 - a constant
)
_WHO = text(f"{_ALL} SELECT who FROM open WHERE datname = current_database() ORDER BY who")  # noqa: S608


def own_number(connection: Connection) -> int:
    """Returns the number of this transaction. All that began to write before have smaller ones."""
    return int(connection.execute(_OWN).scalar_one())


def sees_all_before(connection: Connection, number: int) -> bool:
    """Tells whether all transactions of this database below `number` had ended at this snapshot.

    A snapshot lists no transaction that is newer than the last one that has ended. Those count as
    running.
    """
    return not connection.execute(_WAITS, {"number": number}).scalar_one()


def sessions_before(connection: Connection, number: int) -> list[str]:
    """Describes who has a transaction below `number` open in this database."""
    return list(connection.execute(_WHO, {"number": number}).scalars())
