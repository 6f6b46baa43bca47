"""Finds the DIDs that Rucio's daemons have taken out of closed collections (R7.9).

For example, the reaper at atlas deletes the last replica of a file in a closed PUBLIC dataset, and
Rucio detaches the file. The dataset must then count as incomplete. If a curator detaches the file,
that is no loss. So this module tells the two apart.

Each daemon leaves a different trace. The reaper leaves the length of the dataset as it was. With a
file it also takes the whole dataset out of its containers, and these out of theirs. In the history
it dates the collection by the link, where a user's detach has the collection's own date. The
necromancer marks the file as lost. The undertaker detaches as a user does, and its next round
removes the lifetime or the row of the DID. So the drain notes these links in `nsync_expired`.

A collection that is erased leaves no row to judge by. So the last public ones are stored by name.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from typing import Optional

from sqlalchemy import Connection, text
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Attachment, Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.store import comparisons
from nsync.store.sql import named_values
from nsync.store.sql.queries import using_indexes

ERASED_MAX = 100
ERASED_MS_MAX = 7 * 86_400_000
"""For how long an erased collection is reported."""

_ERASED = "erased public collections"
_COLUMNS = ("scope", "name", "child_scope", "child_name")
_SINCE_CLOSED = """
    dids d JOIN contents_history c ON c.scope = d.scope AND c.name = d.name AND c.deleted_at >= d.closed_at
    AND NOT d.is_open LEFT JOIN dids f ON f.scope = c.child_scope AND f.name = c.child_name
    """
_HAD_EXPIRED = """
    f.name IS NULL OR f.expired_at <= c.deleted_at OR (
        CAST(f.did_type AS VARCHAR(1)) = 'F' AND f.expired_at IS NULL AND f.updated_at > c.deleted_at
        AND (SELECT 1 FROM contents p WHERE p.child_scope = f.scope AND p.child_name = f.name LIMIT 1) IS NULL
    )
    """
"""After the undertaker's second round, a file is in no dataset, has no lifetime, and has changed
since it was detached. A curator can leave the same trace before a drain. That counts as a loss too,
until the dataset is closed again."""
_IS_LOST = f"""
    f.availability = 'L' OR (c.did_created_at = c.created_at AND c.did_created_at <> d.created_at)
    OR EXISTS (SELECT 1 FROM nsync_expired e WHERE {" AND ".join(f"e.{column} = c.{column}" for column in _COLUMNS)})
    """
_FORGET = text(f"DELETE FROM nsync_expired WHERE {' AND '.join(f'{column} = :{column}' for column in _COLUMNS)}")
_NOTE = text(f"INSERT INTO nsync_expired ({', '.join(_COLUMNS)}) VALUES (:{', :'.join(_COLUMNS)})")


def note_detached(tx: RucioTransaction, links: Collection[Attachment]) -> None:
    """Notes which of these links were taken out of closed collections because their child had
    expired."""
    names = [(*names_of(link.parent), *names_of(link.child)) for link in links]
    key = [f"c.{column}" for column in _COLUMNS]
    detached, expired = set(), set()
    with using_indexes(tx.connection):
        for *ends, had_expired in look_up(tx.session, f"{', '.join(key)}, {_HAD_EXPIRED}", _SINCE_CLOSED, key, names):
            detached.add(tuple(ends))
            if had_expired:
                expired.add(tuple(ends))
    if detached:  # first, since an earlier detach of the same link may have been noted
        tx.session.execute(_FORGET, [dict(zip(_COLUMNS, link)) for link in detached])
    if expired:
        tx.session.execute(_NOTE, [dict(zip(_COLUMNS, link)) for link in expired])


def lost(session: Session, counts: Mapping[Did, int]) -> dict[Did, int]:
    """Returns how many DIDs these collections have lost since they were closed. `counts` has how
    many each contains now. A loss may show in the length and in the history, so the greater of the
    two numbers counts."""
    names, at = list(map(names_of, counts)), ("d.scope", "d.name")
    closed = "(SELECT * FROM dids WHERE did_type = 'D' AND NOT is_open) d"
    by_length: dict[Did, int] = {}
    by_history: dict[Did, int] = {}
    with using_indexes(session.connection()):
        for scope, name, length in look_up(session, "d.scope, d.name, d.length", closed, at, names):
            did = Did(external(scope), name)
            by_length[did] = (length or 0) - counts[did]
        for scope, name, is_lost in look_up(session, f"d.scope, d.name, {_IS_LOST}", _SINCE_CLOSED, at, names):
            did = Did(external(scope), name)
            by_history.setdefault(did, 0)
            if is_lost:
                by_history[did] += 1
    lost_counts = {did: max(by_length.get(did, 0), by_history.get(did, 0)) for did in counts}
    return {did: count for did, count in lost_counts.items() if count > 0}


def first_taken(session: Session, container: Did) -> Optional[tuple[Did, bool]]:
    """Returns a DID that a container has lost since it was closed, and whether it still exists."""
    columns = f"c.child_scope, c.child_name, f.name IS NOT NULL, {_IS_LOST}"
    with using_indexes(session.connection()):
        rows = list(look_up(session, columns, _SINCE_CLOSED, ("d.scope", "d.name"), [names_of(container)]))
    taken = [(Did(external(scope), name), bool(exists)) for scope, name, exists, is_lost in rows if is_lost]
    return min(taken, default=None)


def unavailable_at(session: Session, file: Did) -> Optional[str]:
    """Returns an RSE at which the replica of a file is UNAVAILABLE, and not left to the reaper."""
    # With a join, or without the cast, wrong statistics could lead to the index by RSE or state.
    is_unavailable = "CAST(state AS VARCHAR(1)) = 'U' AND (tombstone IS NULL OR lock_cnt > 0)"
    replicas = f"(SELECT * FROM replicas WHERE {is_unavailable}) r"
    rse_name = "(SELECT rse FROM rses WHERE id = r.rse_id)"
    rows = look_up(session, rse_name, replicas, ("r.scope", "r.name"), [names_of(file)])
    return min((rse for (rse,) in rows), default=None)


def note_erased(connection: Connection, dids: Collection[Did], now_ms: int) -> None:
    """Notes that the rows of these PUBLIC collections are gone."""
    if dids:
        newest = {**_stored(connection), **dict.fromkeys(dids, now_ms)}
        last_ones = sorted((ms, *did.names) for did, ms in newest.items())[-ERASED_MAX:]
        named_values.write(connection, _ERASED, json.dumps(last_ones).encode())


def erased(connection: Connection, now_ms: int) -> dict[Did, int]:
    """Returns when PUBLIC collections were erased lately, the last first, unless they are back."""
    recent = {did: ms for did, ms in reversed(_stored(connection).items()) if now_ms - ms < ERASED_MS_MAX}
    back = comparisons.verdicts(connection, recent)
    return {did: ms for did, ms in recent.items() if did not in back}


def _stored(connection: Connection) -> dict[Did, int]:
    return {Did(*names): ms for ms, *names in json.loads(named_values.read(connection, _ERASED) or b"[]")}
