"""Captures changes where triggers are not allowed: finds changed rows by their `updated_at` (R7.1).

A *sweep* reads the tables in `captured_tables.CAPTURED` and puts the names of newly stamped rows
into the outbox. The drain does the rest, as with triggers. "Newly" means since the last sweep
began, less an *overlap*: Rucio stamps a row at its INSERT or UPDATE, but the row becomes visible at
the commit. So the overlap must be longer than Rucio's longest transaction, and than the clocks of
its servers differ.

Polling promises less than triggers do:

- Nobody notices a deletion, a commit that comes later than the overlap allows, or an update that
  changes no stamp, until the next audit. The operator's `audit_interval` requests audits, which
  find all of them.
- A change between two sweeps counts as made at the second one, so after all changesets that were
  applied in between.

Others' changesets still never overwrite a change that is not noticed yet
(`incoming.local_changes`).

A sweep also finds the rows that the bridge wrote, once for each sweep within the overlap. They
agree with the catalogue, so nothing is published.

A sweep puts at most ROWS_MAX rows into one changeset, and goes on in the next transaction. Its
mark, which says how far it has come, is stored in the transaction that fills the outbox. Rucio has
no index on `updated_at`, except for open data, so a sweep reads all shared rows (`ScopeRows`).
"""

from __future__ import annotations

import heapq
import json
import math
from collections.abc import Sequence
from datetime import datetime, timedelta, timezone
from typing import NamedTuple, Optional

from sqlalchemy import Connection, DateTime, TextClause, bindparam, column, text

from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.scope_rows import ScopeRows, all_scopes
from nsync.rucio_bridge.capture import audit, shared_rses
from nsync.rucio_bridge.capture.captured_tables import CAPTURED, CapturedTable
from nsync.store.sql import named_values
from nsync.store.sql.queries import using_indexes

ROWS_MAX = 20_000
"""How many rows go into the outbox at once. A larger transaction of Rucio is published in
parts."""

_MARK = "polled"
"""The name of the stored value that says how far sweeps have come."""


class _Mark(NamedTuple):
    """Says how far sweeps have come.

    All that was stamped before `since_ms`, less the overlap, has been read. A sweep that has not
    ended goes on in `table`, after the stamp `after`.
    """

    since_ms: int
    began_ms: int = 0
    table: int = 0
    after: Optional[str] = None


class PollingSettings(NamedTuple):
    """Holds what an operator has configured for polling."""

    interval_s: float
    """The time from the beginning of one sweep to the next."""
    overlap_s: float
    """How far before the beginning of the last sweep a sweep starts to read timestamps."""


class Poller:
    """Runs the sweeps of one process, part by part."""

    def __init__(self, polling: PollingSettings) -> None:
        self._interval_ms, self._overlap_ms = int(polling.interval_s * 1000), int(polling.overlap_s * 1000)
        self._due_ms = -math.inf

    def is_due(self, now_ms: int) -> bool:
        """Tells whether a sweep must begin or go on. A new process begins with a sweep."""
        return now_ms >= self._due_ms

    def finish_part(self, now_ms: int, goes_on: bool) -> None:
        """Notes that a part of a sweep is committed."""
        self._due_ms = -math.inf if goes_on else now_ms + self._interval_ms

    def sweep(self, tx: RucioTransaction, now_ms: int) -> bool:
        """Puts the names of a sweep's next part into the outbox. Returns whether the sweep goes on
        after it."""
        connection, scopes = tx.connection, all_scopes(tx.catalogue, tx.me)
        mark = _read_mark(connection)
        if mark is None:  # the first sweep; an audit finds all that changed before it
            audit.request(connection, "polls begin")
            mark = _Mark(now_ms)
        began_ms = mark.began_ms or now_ms
        since = _stamp(min(mark.since_ms, began_ms) - self._overlap_ms)  # the clock may have gone back
        after, room = mark.after, ROWS_MAX
        for table in range(mark.table, len(CAPTURED)):
            with using_indexes(connection):
                row_count, last_stamp = _put_names(connection, CAPTURED[table], scopes, since, after, room)
            if last_stamp is not None:
                _save_mark(connection, _Mark(mark.since_ms, began_ms, table, last_stamp))
                return True
            after, room = None, room - row_count
        # The next sweep reads from when this one began, since rows have changed while it ran.
        _save_mark(connection, _Mark(began_ms))
        shared_rses.request_renewal(connection)  # no stamp shows that an RSE has lost an attribute
        return False


def _put_names(
    connection: Connection,
    captured: CapturedTable,
    scopes: Sequence[ScopeRows],
    since: datetime,
    after: Optional[str],
    room: int,
) -> tuple[int, Optional[str]]:
    """Puts the names of a table's rows into the outbox, the oldest first. Returns how many, and the
    last stamp if there may be more. Rows with the same stamp stay together."""
    is_new = "r.updated_at >= :since"
    if after is not None:
        is_new, since = "r.updated_at > :since", datetime.fromisoformat(after)
    sources: list[tuple[str, dict[str, str]]] = [(f"{captured.table} r WHERE TRUE", {})]
    if captured.has_private_dids:
        sources = [(scope.source(captured.table, "r"), scope.values) for scope in scopes]
    # First the oldest stamps of all scopes together, since the mark has only one stamp for them.
    oldest: list[datetime] = []
    changed = []
    for source, values in sources:
        rows = f"(SELECT r.* FROM {source} AND {is_new} AND {captured.shared.format(row='r', schema='')})"
        query = _dated(f"SELECT r.updated_at FROM {rows} r ORDER BY r.updated_at LIMIT {room}", since=since)
        if stamps := connection.execute(query.columns(column("updated_at", DateTime)), values).scalars().all():
            oldest = heapq.nsmallest(room, [*oldest, *stamps])
            changed.append((rows, values))
    for rows, values in changed:
        statement = captured.insert_names("r.updated_at <= :last", rows)
        connection.execute(_dated(statement, since=since, last=oldest[-1]), values)
    return len(oldest), oldest[-1].isoformat() if len(oldest) == room else None


def _dated(sql: str, **times: datetime) -> TextClause:
    return text(sql).bindparams(*(bindparam(name, time, DateTime) for name, time in times.items()))


def _stamp(at_ms: int) -> datetime:
    """Returns a time as Rucio stamps it: UTC, without a zone."""
    return (datetime.fromtimestamp(0, timezone.utc) + timedelta(milliseconds=at_ms)).replace(tzinfo=None)


def _read_mark(connection: Connection) -> Optional[_Mark]:
    value = named_values.read(connection, _MARK)
    return None if value is None else _Mark(*json.loads(value))


def _save_mark(connection: Connection, mark: _Mark) -> None:
    named_values.write(connection, _MARK, json.dumps(mark).encode())
