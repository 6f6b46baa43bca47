"""Writes the dataset replicas at foreign RSEs, so that `rucio replica list dataset` shows them.

They follow from the replicas of the files, so nothing travels for them. Each shared dataset has one
at each foreign RSE where one of its files is available. The numbers are those that Rucio's abacus
computes, so it does no harm if that daemon writes them too.

Counting takes as long as the dataset is large, and a large one comes in hundreds of changesets. So
large datasets are only noted, and the bridge counts them between changesets (`LargeDatasets`).
"""

from __future__ import annotations

import json
import time
from collections.abc import Collection, Iterable, Iterator

from sqlalchemy import Connection, DateTime, bindparam, select, text

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.materialise.staging import COUNTED, DATASET_REPLICAS, Stage
from nsync.rucio_bridge.tables.lookup import external, look_up, names_of, utc_now
from nsync.rucio_bridge.tables.rse_names import ORIGIN
from nsync.store import schema
from nsync.store.sql import named_values
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.queries import using_indexes

FILES_MAX = 10_000
"""Says how many files a dataset may have that is counted with its changeset."""
PAUSE_TIMES = 10
"""Says how many times as long as it has counted large datasets a node waits before it does so
again."""

_LARGE = "large datasets"


def update(tx: RucioTransaction, filled: Collection[Did]) -> None:
    """Follows the changes of the catalogue. `filled`: the datasets that got files in sheets."""
    if tx.session.execute(_ANY_FOREIGN).first() is not None:
        datasets = FactSet(filled)
        for some in _changed(tx):
            datasets.update(some)
        for part in datasets.parts(tx.session):
            count(tx, part)


def _changed(tx: RucioTransaction) -> Iterator[set[Did]]:
    changes = tx.catalogue.changes
    for part in changes.parts(fields.DID):
        gone = [names_of(Did(*did[1:])) for did, entry in part.items() if entry is None]
        yield _dids(look_up(tx.session, "c.scope, c.name", "collection_replicas c", ("c.scope", "c.name"), gone))
    for part in changes.parts(fields.ATTACHMENT):
        yield {Did(*link[1:3]) for link in part}
    for part in changes.parts(fields.REPLICA):
        yield holding(tx, {Did(*replica[1:3]) for replica in part if replica[3] != tx.me.name})


def holding(tx: RucioTransaction, dids: Collection[Did]) -> set[Did]:
    """Returns the collections to which one of `dids` is attached."""
    wanted = list(map(names_of, dids))
    return _dids(look_up(tx.session, "c.scope, c.name", "contents c", ("c.child_scope", "c.child_name"), wanted))


def count_all(tx: RucioTransaction) -> None:
    """Writes the dataset replicas of all shared datasets."""
    named = select(schema.did.c.scope, schema.did.c.name).where(schema.did.c.type == fields.DATASET)
    with tx.session.execute(named.execution_options(stream_results=True)) as rows:
        datasets = FactSet(Did(*row) for row in rows)
    for part in datasets.parts(tx.session):
        count(tx, part)


def count(tx: RucioTransaction, dids: Collection[Did]) -> None:
    """Writes the dataset replicas of `dids`, or notes them if they are large."""
    shown = _shown(tx, dids)
    source = f"dids d JOIN (SELECT 1 AS one) o ON {_IS_LARGE.format(FILES_MAX)}"
    with using_indexes(tx.connection):
        large = _dids(look_up(tx.session, "d.scope, d.name", source, ("d.scope", "d.name"), list(map(names_of, shown))))
    if large:
        _note_large(tx.connection, large | _noted(tx.connection))
    _write(tx, set(dids) - large, shown)


def remove(tx: RucioTransaction, did: Did) -> None:
    """Deletes the foreign dataset replicas of a DID whose row is about to go."""
    _write(tx, [did], ())


class LargeDatasets:
    """Counts the large datasets that have changed, within a small share of a node's time."""

    def __init__(self) -> None:
        self._pause_until_ms = 0

    def are_due(self, connection: Connection, now_ms: int) -> bool:
        """Tells whether `count` has something to do now."""
        return now_ms >= self._pause_until_ms and bool(_noted(connection))

    def count(self, tx: RucioTransaction, now_ms: int) -> None:
        """Writes their dataset replicas, if they are due."""
        if self.are_due(tx.connection, now_ms):
            began, noted = time.monotonic(), _noted(tx.connection)
            _write(tx, noted, _shown(tx, noted))
            _note_large(tx.connection, ())
            self._pause_until_ms = now_ms + int((time.monotonic() - began) * 1000 * PAUSE_TIMES)


def _noted(connection: Connection) -> set[Did]:
    return {Did(*names) for names in json.loads(named_values.read(connection, _LARGE) or b"[]")}


def _note_large(connection: Connection, dids: Collection[Did]) -> None:
    named_values.write(connection, _LARGE, json.dumps(sorted(did[1:] for did in dids)).encode())


def _shown(tx: RucioTransaction, dids: Collection[Did]) -> set[Did]:
    entries = tx.catalogue.entries(dids)
    return {did for did in dids if getattr(entries.get(did), "identity", None) == fields.Identity(fields.DATASET)}


def _dids(rows: Iterable[Iterable[str]]) -> set[Did]:
    return {Did(external(scope), name) for scope, name in set(map(tuple, rows))}


def _write(tx: RucioTransaction, dids: Collection[Did], shown: Collection[Did]) -> None:
    """Counts those of `dids` that are `shown`. The others have no foreign dataset replicas."""
    if not dids:
        return
    stage = Stage(tx.session)
    stage.put(COUNTED, [(*names_of(did), int(did in shown)) for did in dids])
    stage.gathered(DATASET_REPLICAS)
    with using_indexes(tx.connection):
        tx.session.execute(_COUNT)
        stage.count(DATASET_REPLICAS)
        tx.session.execute(_DELETE)
        for statement in (_EMPTY, _INSERT, _UPDATE):
            tx.session.execute(statement, {"now": utc_now()})


def _as_text(column: str) -> str:
    """Returns the id of an RSE as text, so that PostgreSQL does not read all rows of that RSE."""
    return f"replace(CAST({column} AS VARCHAR(36)), '-', '')"


_NOW = bindparam("now", type_=DateTime)
_FOREIGN = f"SELECT {_as_text('a.rse_id')} FROM rse_attr_map a WHERE a.key = '{ORIGIN}'"
_ANY_FOREIGN = text(f"{_FOREIGN} LIMIT 1")
_IS_LARGE = "(SELECT 1 FROM contents c WHERE c.scope = d.scope AND c.name = d.name LIMIT 1 OFFSET {}) = 1"
_OF_DATASET = "FROM contents c WHERE c.scope = n.scope AND c.name = n.name"
_COUNT = text(
    f"""
    WITH sizes AS MATERIALIZED (
        SELECT n.scope, n.name,
            (SELECT count(*) {_OF_DATASET}) AS length, (SELECT coalesce(sum(c.bytes), 0) {_OF_DATASET}) AS bytes
        FROM {COUNTED.name} n WHERE n.is_shown = 1
    )
    INSERT INTO {DATASET_REPLICAS.name} (scope, name, rse_id, length, bytes, available_length, available_bytes)
    SELECT z.scope, z.name, {_as_text("r.rse_id")}, z.length, z.bytes, count(*), coalesce(sum(r.bytes), 0)
    FROM sizes z
    CROSS JOIN contents c
    CROSS JOIN replicas r
    WHERE c.scope = z.scope AND c.name = z.name AND r.scope = c.child_scope AND r.name = c.child_name
        AND CAST(r.state AS VARCHAR(1)) = 'A' AND {_as_text("r.rse_id")} IN ({_FOREIGN})
    GROUP BY z.scope, z.name, r.rse_id, z.length, z.bytes
    """
)
_SAME = f"t.scope = s.scope AND t.name = s.name AND {_as_text('t.rse_id')} = s.rse_id"
_HAS_NO_FILES = f"""
    (scope, name) IN (SELECT scope, name FROM {COUNTED.name}) AND {_as_text("t.rse_id")} IN ({_FOREIGN})
    AND (t.scope, t.name, {_as_text("t.rse_id")}) NOT IN (SELECT scope, name, rse_id FROM {DATASET_REPLICAS.name})
    """
_IS_LOCKED = "SELECT 1 FROM dataset_locks k WHERE k.scope = t.scope AND k.name = t.name AND k.rse_id = t.rse_id"
_DELETE = text(f"DELETE FROM collection_replicas AS t WHERE {_HAS_NO_FILES} AND NOT EXISTS ({_IS_LOCKED})")
_EMPTY = text(
    f"""
    UPDATE collection_replicas AS t SET available_replicas_cnt = 0, available_bytes = 0, state = 'U', updated_at = :now
    WHERE {_HAS_NO_FILES}
    """
).bindparams(_NOW)
"""Changes the rows that stay, because a local rule needs them."""
_INSERT = text(
    f"""
    INSERT INTO collection_replicas (scope, name, rse_id, did_type, length, bytes, state, created_at, updated_at)
    SELECT s.scope, s.name, a.rse_id, 'D', 0, 0, 'U', :now, :now
    FROM {DATASET_REPLICAS.name} s
    JOIN rse_attr_map a ON a.key = '{ORIGIN}' AND {_as_text("a.rse_id")} = s.rse_id
    WHERE NOT EXISTS (SELECT 1 FROM collection_replicas t WHERE {_SAME})
    """
).bindparams(_NOW)
_UPDATE = text(
    f"""
    UPDATE collection_replicas AS t
    SET length = s.length, bytes = s.bytes, available_replicas_cnt = s.available_length,
        available_bytes = s.available_bytes, updated_at = :now,
        state = CASE WHEN s.available_length >= s.length THEN 'A' WHEN FALSE THEN t.state ELSE 'U' END
    FROM {DATASET_REPLICAS.name} s
    WHERE {_SAME} AND (t.scope, t.name) IN (SELECT scope, name FROM {COUNTED.name}) AND (
        t.length <> s.length OR t.bytes <> s.bytes OR coalesce(t.available_replicas_cnt, -1) <> s.available_length
        OR coalesce(t.available_bytes, -1) <> s.available_bytes
    )
    """
).bindparams(_NOW)
"""`WHEN FALSE` gives the letters the type of the column, which is an enumeration on PostgreSQL."""
