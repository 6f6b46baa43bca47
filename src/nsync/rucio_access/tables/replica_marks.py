"""Stores what Rucio's rows cannot say of an own replica: that it must not be counted on (R7.16).

| release | hold state  | the replica                         | until                             |
|---------|-------------|-------------------------------------|-----------------------------------|
| (empty) | UNCONFIRMED | came back from a log or a backup    | its bytes are found, or it goes   |
| an id   | NULL        | has a lock that a command would end | the lock or the release has ended |
| an id   | ENDING      | the same, and peers are told        | the same                          |

The table calls the copy release `run`, and the hold state `word`. A change of a hold state is put
into the outbox, like a change of the replica. So it marks the sums.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, NamedTuple, Optional

from sqlalchemy import Connection, select, text

from nsync.core.namespace.holds import UNCONFIRMED
from nsync.core.namespace.keys import Did, Fact, Replica
from nsync.rucio_access.tables.lookup import Names, external, names_of
from nsync.rucio_access.tables.rows import Rows
from nsync.store import schema
from nsync.store.sql import query_cache
from nsync.store.sql.bound_rows import BoundQuery, has_row, same

_MARK = schema.replica_mark.c
_REPLICA = ("scope", "name", "rse_id")
_CAPTURE = "INSERT INTO nsync_outbox (kind, a, b, c) SELECT 'replica', t.scope, t.name, t.rse_id"


def plain_id(column: str) -> str:
    """Returns the SQL for one of Rucio's ids without dashes."""
    return f"replace(CAST({column} AS VARCHAR(36)), '-', '')"


def is_about(mark: str, row: str) -> str:
    """Returns the SQL condition that a mark is about a replica, or about that of a lock."""
    return f"{same(mark, 'scope', 'name', of=row)} AND {mark}.rse_id = {plain_id(f'{row}.rse_id')}"


def is_protected_sql(row: str) -> str:
    """Returns the SQL condition for a replica that Rucio's reaper cannot take."""
    return f"(coalesce({row}.lock_cnt, 0) > 0 OR {row}.tombstone IS NULL)"


def is_available_sql(mark: str) -> str:
    """Returns the SQL condition that the replica of a mark is in use, or only paused."""
    return has_row("replicas", "r", f"{is_about(mark, 'r')} AND CAST(r.state AS VARCHAR(1)) IN ('A', 'T')")


class MarkedReplica(NamedTuple):
    """A file at an RSE of this Rucio."""

    did: Did
    rse_id: str


def page(
    connection: Connection, release_id: str, after: Optional[MarkedReplica], most: int, where: str = "TRUE"
) -> list[MarkedReplica]:
    """Returns the next replicas of a copy release, among the marks `t` that meet a condition."""
    scope, name, rse_id = ("", "", "") if after is None else (*names_of(after.did), after.rse_id)
    query = f"""
        SELECT t.scope, t.name, t.rse_id FROM nsync_replica_mark t
        WHERE t.run = :run AND (t.scope, t.name, t.rse_id) > (:scope, :name, :rse_id) AND {where}
        ORDER BY t.scope, t.name, t.rse_id LIMIT {most}
        """
    rows = connection.execute(text(query), {"run": release_id, "scope": scope, "name": name, "rse_id": rse_id})
    return list(dict.fromkeys(MarkedReplica(Did(external(row.scope), row.name), row.rse_id) for row in rows))


def set_hold_state(connection: Connection, state: str, where: str, **values: Any) -> None:
    """Gives a hold state to the marks `t` that meet a condition."""
    connection.execute(text(f"UPDATE nsync_replica_mark AS t SET word = '{state}' WHERE {where}"), values)
    _capture(connection, where, values)


def remove(connection: Connection, where: str, **values: Any) -> None:
    """Deletes the marks `t` that meet a condition."""
    _capture(connection, where, values)
    connection.execute(text(f"DELETE FROM nsync_replica_mark AS t WHERE {where}"), values)


def _capture(connection: Connection, where: str, values: dict[str, Any]) -> None:
    connection.execute(text(f"{_CAPTURE} FROM nsync_replica_mark t WHERE t.word IS NOT NULL AND ({where})"), values)


# ---- replicas whose bytes have not been found since their rows came back


def mark_unconfirmed(connection: Connection, replicas: Collection[Names]) -> None:
    """Marks replicas as unconfirmed, by scope, name and the id of their RSE. The caller marks the
    sums."""
    _MARK_UNCONFIRMED.run(connection, replicas)


def confirm(connection: Connection, rse_id: str, files: Collection[Did]) -> None:
    """Notes that the rows of these replicas agree with their storage."""
    if files and has_unconfirmed(connection):
        replicas = [(*names_of(did), rse_id) for did in files]
        _CAPTURE_UNCONFIRMED.run(connection, replicas)
        _CONFIRM.run(connection, replicas)


def has_unconfirmed(connection: Connection) -> bool:
    """Tells whether any replica is marked so."""
    if query_cache.is_known_empty(connection, schema.replica_mark):
        return False
    return connection.execute(select(_MARK.run).where(_MARK.run == "").limit(1)).first() is not None


def unconfirmed_among(rows: Rows, facts: Collection[Fact]) -> set[Fact]:
    """Returns the unconfirmed replicas among `facts`."""
    connection = rows.session.connection()
    own = [fact for fact in facts if isinstance(fact, Replica) and fact.rse.instance == rows.instance]
    if not own or not has_unconfirmed(connection):
        return set()
    replicas = by_row(rows, own)
    return {replicas[tuple(row)] for row in _UNCONFIRMED.rows(connection, replicas)}


def by_row(rows: Rows, replicas: Collection[Replica]) -> dict[Names, Replica]:
    """Returns replicas by their scope, name and the id of their RSE, if that is here."""
    rses = {rse: rows.rse_of(rse) for rse in {replica.rse for replica in replicas}}
    return {(*names_of(replica.did), rse.id): replica for replica in replicas if (rse := rses[replica.rse])}


_IS_UNCONFIRMED = f"t.run = '' AND {same('t', *_REPLICA)}"
_MARK_UNCONFIRMED = BoundQuery(
    _REPLICA,
    lambda sql: (
        f"INSERT INTO nsync_replica_mark SELECT '', s.scope, s.name, s.rse_id, '', '{UNCONFIRMED}' FROM {sql.rows}"
        f" WHERE {is_available_sql('s')} ON CONFLICT DO NOTHING"
    ),
)
_UNCONFIRMED = BoundQuery(
    _REPLICA, lambda sql: sql.select("t.scope, t.name, t.rse_id", "nsync_replica_mark t", _IS_UNCONFIRMED)
)
_CAPTURE_UNCONFIRMED = BoundQuery(
    _REPLICA, lambda sql: f"{_CAPTURE} FROM {sql.rows} {sql.join('nsync_replica_mark', 't', _IS_UNCONFIRMED)}"
)
_CONFIRM = BoundQuery(_REPLICA, lambda sql: sql.delete("nsync_replica_mark", _IS_UNCONFIRMED))
