"""Postpones new PUBLIC states while the node has not caught up with the logs of its peers (R7.21).

For example, atlas made a record PUBLIC in March and suspended it in May. A new node at cms reads
that log from its beginning, and must not show the record in between. The *target* of a row is the
content that the row is about to get.

A postponed state is not written into Rucio. It is noted in `nsync_unwritten`, like the fields of a
parked DID. A DID that is no open data here yet also waits with its document, DOI and record id,
unless it comes back in the own log. Then it waits as SUSPENDED, since its rows must be whole if a
withdrawal follows (R4.5).

A state that is *held* for Rucio's public route (`incoming.route_guard`) is noted in the same way,
but without the flag `is_postponed`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from sqlalchemy import Connection, delete, func, select, update

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace import codec, fields
from nsync.core.namespace.keys import Did, Fact
from nsync.rucio_access.database import RucioTransaction
from nsync.store import backlog, schema
from nsync.store.sql import query_cache
from nsync.store.sql.bound_rows import is_among
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.long_keys import key_column, key_columns, key_in
from nsync.store.sql.queries import chunks

REASON = "it becomes PUBLIC when this node has caught up with its peers"

_OF_OPEN_DATA = (fields.OPENDATA, fields.DOI, fields.RECORD, fields.OPENDATA_META)
_ROW = schema.unwritten.c
_IS_HELD = (_ROW.field == fields.OPENDATA) & _ROW.reason.is_not(None) & ~_ROW.is_postponed


def postpone(tx: RucioTransaction, targets: dict[Fact, DidEntry], rows: Mapping[Fact, Entry]) -> None:
    """Changes the `targets` that must not become PUBLIC yet, so that their state stays. Notes their
    fields as unwritten, and their scopes in the backlog."""
    becoming_public = becoming_public_among(targets, rows)
    if not becoming_public:
        return
    lagging_scopes = tx.backlog.blocked_scopes(tx.catalogue, (did.scope for did in becoming_public))
    if not lagging_scopes:
        return

    unwritten = []
    for did, row in becoming_public.items():
        if did.scope not in lagging_scopes:
            continue
        meanwhile = row._replace(opendata=fields.SUSPENDED) if tx.is_applying_own_log else row
        waiting_fields = _OF_OPEN_DATA if meanwhile.opendata is None else (fields.OPENDATA,)
        targets[did] = targets[did].with_values({field: getattr(meanwhile, field) for field in waiting_fields})
        for field in waiting_fields:
            is_state = field == fields.OPENDATA
            unwritten.append((*key_columns(did), field, REASON if is_state else None, is_state))
    bulk_insert(tx.connection, schema.unwritten.name, ("key", "whole", "field", "reason", "is_postponed"), unwritten)
    tx.backlog = tx.backlog._replace(waiting_scopes=tx.backlog.waiting_scopes | lagging_scopes)
    backlog.save(tx.connection, tx.backlog)


def becoming_public_among(targets: Mapping[Fact, DidEntry], rows: Mapping[Fact, Entry]) -> dict[Did, DidEntry]:
    """Returns the rows that are not PUBLIC, and whose targets are."""
    becoming_public = {}
    for did, target in targets.items():
        row = rows.get(did)
        if not isinstance(did, Did) or not isinstance(row, DidEntry):
            continue
        if target.opendata == fields.PUBLIC and row.opendata != fields.PUBLIC:
            becoming_public[did] = row
    return becoming_public


def as_if_written(connection: Connection, rows: Mapping[Fact, Entry], shown: Mapping[Fact, Entry]) -> dict[Fact, Entry]:
    """Returns the rows whose state waits, as they will be. Otherwise a drain would take the missing
    values for changes of local users. A state that these have set in the meantime counts."""
    completed: dict[Fact, Entry] = {}
    for did, waiting in among(connection, rows).items():
        row, entry = rows[did], shown.get(did)
        # The DOI waits only with a row that was no open data yet (`postpone`).
        state_before = None if fields.DOI in waiting else fields.SUSPENDED
        if isinstance(row, DidEntry) and isinstance(entry, DidEntry) and row.opendata == state_before:
            completed[did] = row.with_values({field: getattr(entry, field) for field in waiting})
    return completed


def among(connection: Connection, facts: Collection[Fact]) -> dict[Fact, list[str]]:
    """Returns the DIDs among `facts` whose state waits, each with all fields that wait."""
    if not facts or query_cache.is_known_empty(connection, schema.unwritten):
        return {}
    by_key = {key_column(fact): fact for fact in facts if isinstance(fact, Did)}
    noted: dict[Fact, list[str]] = {}
    waiting = set()
    for some in chunks(sorted(by_key)):
        query = select(_ROW.key, _ROW.field, _ROW.reason).where(is_among(connection, _ROW.key, some))
        for key, field, reason in connection.execute(query):
            noted.setdefault(by_key[key], []).append(field)
            if field == fields.OPENDATA and reason is not None:
                waiting.add(by_key[key])
    return {did: noted[did] for did in waiting}


def end_wait(connection: Connection, scope: str, most: int) -> list[Did]:
    """Ends the wait of some DIDs of a scope, and returns them. Their fields stay noted until the
    caller has written or parked their rows."""
    prefix = bytes([0x93, fields.DID]) + codec.pack(scope)  # a key is msgpack's array (kind, scope, name)
    query = select(_ROW.id, _ROW.key, _ROW.whole).where(_ROW.key > prefix, _ROW.key < prefix + b"\xff")
    rows = connection.execute(query.where(_ROW.is_postponed).limit(most)).all()
    ended = update(schema.unwritten).where(_ROW.id.in_([row.id for row in rows]))
    connection.execute(ended.values(reason=None, is_postponed=False))
    return [Did(*key_in(row)[1:]) for row in rows]


def count(connection: Connection) -> int:
    """Returns how many states wait for logs."""
    return connection.execute(select(func.count()).where(_ROW.is_postponed)).scalar_one()


# ---- states that are held for Rucio's public route


def hold(connection: Connection, reasons: Mapping[Did, str]) -> None:
    """Notes that these rows are SUSPENDED in place of PUBLIC."""
    for some in chunks(sorted(map(key_column, reasons))):
        is_state = is_among(connection, _ROW.key, some) & (_ROW.field == fields.OPENDATA)
        connection.execute(delete(schema.unwritten).where(is_state))
    rows = [(*key_columns(did), fields.OPENDATA, reason) for did, reason in reasons.items()]
    bulk_insert(connection, schema.unwritten.name, ("key", "whole", "field", "reason"), rows)


def held(connection: Connection) -> dict[Did, str]:
    """Returns the DIDs whose state is held, with the reasons."""
    rows = connection.execute(select(_ROW.key, _ROW.whole, _ROW.reason).where(_IS_HELD))
    return {Did(*key_in(row)[1:]): row.reason for row in rows}
