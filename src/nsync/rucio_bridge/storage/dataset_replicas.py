"""Writes the dataset replicas at foreign RSEs, so that `rucio replica list dataset` shows them.

They follow from the replicas of the files, so nothing travels for them. Each shared dataset has one
at each foreign RSE where one of its files is available. The node writes them whenever it has summed
the dataset up. The numbers are those that Rucio's abacus computes, so it does no harm if that
daemon writes them too.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from rucio.db.sqla import models
from sqlalchemy import text

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import Names, names_of
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.rucio_bridge.sums.values import RangeSums, files_in
from nsync.store.sql import direct
from nsync.store.sql.bound_rows import BoundQuery, as_letter, has_row, same
from nsync.store.sql.watch import BY_KEY

LOG = logging.getLogger(__name__)


class _Counts(NamedTuple):
    """The values of a dataset replica."""

    length: int
    bytes: int
    available_length: int
    available_bytes: int
    state: str


def remove(tx: RucioTransaction, dids: Collection[Did]) -> None:
    """Deletes the foreign dataset replicas of DIDs whose rows may be about to go."""
    write(tx, dict.fromkeys(dids, ()))


def write(tx: RucioTransaction, datasets: Mapping[Did, Sequence[RangeSums]]) -> None:
    """Writes the dataset replicas by these sums. Rucio touches such rows when users read, so a
    transaction with a snapshot may fail to write them."""
    connection = tx.session.connection()
    if not datasets:
        return
    foreign_rse_ids = set(direct.scalars(connection, _FOREIGN))
    if not foreign_rse_ids:
        return
    missing: dict[Names, _Counts] = {}  # all desired rows, until they are found to exist
    for did, ranges in datasets.items():
        for rse_id, counts in _counted(did, ranges, foreign_rse_ids).items():
            missing[(*names_of(did), rse_id)] = counts

    outdated, emptied, deleted = [], [], []
    for scope, name, rse_id, is_locked, *stored in _STORED.rows(connection, [names_of(did) for did in datasets]):
        key = (scope, name, rse_id)
        if rse_id not in foreign_rse_ids:
            continue
        if key in missing:
            counts = missing.pop(key)
            if counts != tuple(stored):
                outdated.append((*key, *counts))
        elif is_locked:  # a local rule needs the row
            emptied.append(key)
        else:
            deleted.append(key)
    _INSERT.run(connection, [(*key, *counts) for key, counts in missing.items()])
    _UPDATE.run(connection, outdated)
    _DELETE.run(connection, deleted)
    _EMPTY.run(connection, emptied)


def _counted(did: Did, ranges: Sequence[RangeSums], rse_ids: set[str]) -> dict[str, _Counts]:
    """Returns the values of a row for each of these RSEs that has a file of the dataset."""
    length = size = 0
    files_at, bytes_at = Counter[str](), Counter[str]()
    for placement, amount in files_in(ranges):
        length += amount.files
        size += amount.bytes
        for rse_id in placement.available_at() & rse_ids:
            files_at[rse_id] += amount.files
            bytes_at[rse_id] += amount.bytes
    # A sum that Rucio's column cannot hold must not stop the sums of all other datasets.
    most = fields.NUMBER_MAX
    if size > most and files_at:
        LOG.warning("%s has %d bytes; its dataset replicas show %d, the most that Rucio can store", did, size, most)
    return {
        rse_id: _Counts(length, min(size, most), files, min(bytes_at[rse_id], most), "A" if files == length else "U")
        for rse_id, files in files_at.items()
    }


def _as_text(column: str) -> str:
    """Returns the id of an RSE as text, so that PostgreSQL does not read all rows of that RSE."""
    return f"replace(CAST({column} AS VARCHAR(36)), '-', '')"


_FOREIGN = text(f"SELECT {_as_text('a.rse_id')} FROM rse_attr_map a WHERE a.key = '{ORIGIN}' {BY_KEY}")
_IS_LOCKED = has_row("dataset_locks", "k", f"{same('k', 'scope', 'name', of='t')} AND k.rse_id = t.rse_id")
_STORED = BoundQuery(
    ("scope", "name"),
    lambda sql: (
        f"""
    SELECT s.scope, s.name, {_as_text("t.rse_id")}, {_IS_LOCKED},
        t.length, t.bytes, t.available_replicas_cnt, t.available_bytes, CAST(t.state AS text)
    FROM {sql.rows} {sql.join("collection_replicas", "t", same("t", "scope", "name"))}
    """
    ),
)

_AT = ("scope", "name", "rse_id")
_ROW = (*_AT, "length bigint", "bytes bigint", "available_length bigint", "available_bytes bigint", "state")
_SAME = f"{same('t', 'scope', 'name')} AND {_as_text('t.rse_id')} = s.rse_id"
_STATE = as_letter(models.CollectionReplica.__table__.c.state, "s.state")
_INSERT = BoundQuery(
    _ROW,
    lambda sql: (
        f"""
    INSERT INTO collection_replicas (
        scope, name, rse_id, did_type, length, bytes, available_replicas_cnt, available_bytes, state,
        created_at, updated_at
    )
    SELECT s.scope, s.name, {sql.uuid("s.rse_id")}, 'D', s.length, s.bytes, s.available_length, s.available_bytes,
        {_STATE}, :now, :now
    FROM {sql.rows} WHERE {has_row("dids", "d", same("d", "scope", "name"))}
    """
    ),
)
_UPDATE = BoundQuery(
    _ROW,
    lambda sql: sql.update(
        "collection_replicas",
        "length = s.length, bytes = s.bytes, available_replicas_cnt = s.available_length,"
        f" available_bytes = s.available_bytes, state = {_STATE}, updated_at = :now",
        _SAME,
    ),
)
_DELETE = BoundQuery(_AT, lambda sql: sql.delete("collection_replicas", _SAME))
_EMPTY = BoundQuery(
    _AT,
    lambda sql: sql.update(
        "collection_replicas", "available_replicas_cnt = 0, available_bytes = 0, state = 'U', updated_at = :now", _SAME
    ),
)
