"""Puts nsync's triggers, which report changed rows, on the partitions of Rucio's tables in
PostgreSQL (R7.1).

A trigger for statements fires only for the table that the statement names. So each partition gets
the triggers of its table too. A partition that is dropped or detached fires none: the node notices
that it is gone, and requests an audit.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Sequence

from sqlalchemy import Connection, text

from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.capture.captured_tables import CAPTURED
from nsync.rucio_bridge.capture.triggers_postgresql import Trigger
from nsync.store.sql import named_values

_KNOWN = "partitions"
"""The name of the stored value with the partitions that the node has seen last."""

_PARTITIONS = text(
    """
    WITH RECURSIVE part (root, oid) AS (
        SELECT t.relname, i.inhrelid FROM pg_class t
        JOIN pg_namespace n ON n.oid = t.relnamespace JOIN pg_inherits i ON i.inhparent = t.oid
        WHERE n.nspname = current_schema() AND t.relname = ANY(:tables)
        UNION
        SELECT part.root, i.inhrelid FROM part JOIN pg_inherits i ON i.inhparent = part.oid
    )
    SELECT part.root, format('%I.%I', n.nspname, t.relname) AS name,
        ARRAY(SELECT g.tgname::text FROM pg_trigger g WHERE g.tgrelid = t.oid AND g.tgenabled IN ('O', 'A')) AS triggers
    FROM part JOIN pg_class t ON t.oid = part.oid JOIN pg_namespace n ON n.oid = t.relnamespace
    WHERE t.relkind IN ('r', 'p') ORDER BY name
    """
).bindparams(tables=[table.table for table in CAPTURED])


def installation(
    connection: Connection, wanted: Sequence[Trigger], renewed: Collection[str] = ()
) -> Iterator[tuple[str, str]]:
    """Yields each partition with a statement for a trigger that it lacks. Those that are `renewed`
    at their table are gone at its partitions."""
    for table, partition, present in _partitions(connection):
        for trigger in wanted:
            if trigger.table == table and (trigger.name in renewed or trigger.name not in present):
                yield partition, trigger.statement_for(partition)


def audit_lost_partitions(connection: Connection) -> None:
    """Requests a full audit if a partition is gone since the last call."""
    names = [name for _, name, _ in _partitions(connection)]
    seen_last = json.loads(named_values.read(connection, _KNOWN) or b"[]")
    if gone := sorted(set(seen_last) - set(names)):
        audit.request(connection, f"the partition {gone[0]} was dropped or detached")
    if names != seen_last:
        named_values.write(connection, _KNOWN, json.dumps(names).encode())


def _partitions(connection: Connection) -> list[tuple[str, str, list[str]]]:
    """Returns the table, the quoted name and the triggers of each partition, at any depth."""
    if connection.dialect.name != "postgresql":
        return []
    return [(row.root, row.name, row.triggers) for row in connection.execute(_PARTITIONS)]
