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

from rucio.db.sqla import models
from sqlalchemy import Connection, select, text

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, did_of
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.tables.lookup import Names, external, look_up, names_of
from nsync.rucio_bridge.tables.rse_names import ORIGIN
from nsync.store import schema
from nsync.store.sql import direct, named_values
from nsync.store.sql.bound_rows import KEYS_MAX, BoundQuery, as_letter, has_row, same
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.queries import chunks
from nsync.store.sql.watch import BY_KEY

FILES_MAX = 1000
"""How many files a dataset may have that is counted with its changeset. So many take about as
long as the rest of a small changeset."""
PAUSE_TIMES = 10
"""How many times as long as it has counted large datasets a node waits before it does so
again."""
BUSY_PAUSE_TIMES = 100
"""Says the same while its users write all the time. Then a count delays their changes and those of
all peers, and is outdated at once."""
COUNT_S_MIN = 0.1
"""How long a count is taken to have lasted at least. So a dataset that grows file by file is
counted once a second at most."""

_LARGE = "large datasets"


def update(tx: RucioTransaction, filled: Collection[Did]) -> None:
    """Follows the changes of the catalogue. `filled`: the datasets whose files came in sheets, or
    got other replicas by runs."""
    if direct.first(tx.connection, _ANY_FOREIGN) is None:
        return
    datasets = set(filled)
    for some in _changed(tx):
        datasets |= some
    for part in chunks(sorted(datasets), KEYS_MAX):
        count(tx, part)


def _changed(tx: RucioTransaction) -> Iterator[set[Did]]:
    changes = tx.catalogue.changes
    for part in changes.parts(fields.DID):
        gone = [names_of(did_of(did)) for did, entry in part.items() if entry is None]
        yield _dids(look_up(tx.session, "c.scope, c.name", "collection_replicas c", ("c.scope", "c.name"), gone))
    for part in changes.parts(fields.ATTACHMENT):
        yield {did_of(link) for link in part}
    for part in changes.parts(fields.REPLICA):
        yield holding(tx, {Did(scope, name) for _, scope, name, instance, _ in part if instance != tx.me.name})


def holding(tx: RucioTransaction, dids: Collection[Did]) -> set[Did]:
    """Returns the collections to which one of `dids` is attached."""
    return _dids(_HOLDING.rows(tx.session.connection(), list(map(names_of, dids))))


def count_all(tx: RucioTransaction) -> None:
    """Writes the dataset replicas of all shared datasets."""
    named = select(schema.did.c.scope, schema.did.c.name).where(schema.did.c.type == fields.DATASET)
    with tx.session.execute(named.execution_options(stream_results=True)) as rows:
        datasets = FactSet(Did(*row) for row in rows)
    for part in datasets.parts():
        count(tx, part)


def count(tx: RucioTransaction, dids: Collection[Did]) -> None:
    """Writes the dataset replicas of `dids`, or notes them for `LargeDatasets`."""
    # Rucio touches these rows when users read, and a snapshot could not write them after that.
    only_adds = tx.has_snapshot and tx.connection.dialect.name == "postgresql"
    large = _write(tx, dids, _shown(tx, dids), FILES_MAX, only_adds)
    if large and not large <= (noted := _noted(tx.connection)):
        _note_large(tx.connection, large | noted)


def remove(tx: RucioTransaction, did: Did) -> None:
    """Deletes the foreign dataset replicas of a DID whose row is about to go."""
    _write(tx, [did], ())


class LargeDatasets:
    """Counts the large datasets that have changed, within a small share of a node's time."""

    def __init__(self) -> None:
        self._counted_ms, self._took_ms = 0, 0.0

    def are_due(self, connection: Connection, now_ms: int, is_busy: bool = False) -> bool:
        """Tells whether `count` has something to do now."""
        pause_ms = self._took_ms * (BUSY_PAUSE_TIMES if is_busy else PAUSE_TIMES)
        return now_ms >= self._counted_ms + pause_ms and bool(_noted(connection))

    def count(self, tx: RucioTransaction, now_ms: int, is_busy: bool) -> None:
        """Writes their dataset replicas, if they are due. `is_busy`: this step has published."""
        if self.are_due(tx.connection, now_ms, is_busy):
            began, noted = time.monotonic(), _noted(tx.connection)
            _write(tx, noted, _shown(tx, noted))
            _note_large(tx.connection, ())
            self._counted_ms, self._took_ms = now_ms, max(time.monotonic() - began, COUNT_S_MIN) * 1000


def _noted(connection: Connection) -> set[Did]:
    return {Did(*names) for names in json.loads(named_values.read(connection, _LARGE) or b"[]")}


def _note_large(connection: Connection, dids: Collection[Did]) -> None:
    named_values.write(connection, _LARGE, json.dumps(sorted(did.names for did in dids)).encode())


def _shown(tx: RucioTransaction, dids: Collection[Did]) -> set[Did]:
    entries = tx.catalogue.entries(dids)
    return {did for did in dids if getattr(entries.get(did), "identity", None) == fields.Identity(fields.DATASET)}


def _dids(rows: Iterable[Iterable[str]]) -> set[Did]:
    return {Did(external(scope), name) for scope, name in set(map(tuple, rows))}


def _write(
    tx: RucioTransaction, dids: Collection[Did], shown: Collection[Did], most: int = 1 << 62, only_adds: bool = False
) -> set[Did]:
    """Counts those of `dids` that are `shown`. The others have no foreign dataset replicas. Leaves
    out those with more than `most` files, or with `only_adds` those whose rows must change, and
    returns them."""
    connection, large = tx.session.connection(), set[Did]()
    there: dict[Names, tuple[tuple[int, ...], bool]] = {}
    counted: dict[Names, tuple[int, ...]] = {}
    for what, scope, name, rse_id, *rest in _READ.rows(
        connection, [(*names_of(d), d in shown) for d in dids], most=most
    ):
        numbers = tuple(map(int, rest))
        if what == "large":
            large.add(Did(external(scope), name))
        elif what == "counted":
            counted[scope, name, rse_id] = numbers
        else:
            there[scope, name, rse_id] = numbers, what == "locked"
    rows = {at: (*at, *numbers, "A" if numbers[2] >= numbers[0] else "U") for at, numbers in counted.items()}
    _INSERT.run(connection, [row for at, row in rows.items() if at not in there])
    outdated = [at for at, (numbers, _) in there.items() if numbers != counted.get(at)]
    if only_adds:
        return large | {Did(external(scope), name) for scope, name, _ in outdated}
    _UPDATE.run(connection, [rows[at] for at in outdated if at in rows])
    empty = [(at, is_locked) for at, (_, is_locked) in there.items() if at not in counted]
    _DELETE.run(connection, [at for at, is_locked in empty if not is_locked])
    _EMPTY.run(connection, [at for at, is_locked in empty if is_locked])
    return large


def _as_text(column: str) -> str:
    """Returns the id of an RSE as text, so that PostgreSQL does not read all rows of that RSE."""
    return f"replace(CAST({column} AS VARCHAR(36)), '-', '')"


_FOREIGN = f"SELECT {_as_text('a.rse_id')} FROM rse_attr_map a WHERE a.key = '{ORIGIN}'"
_ANY_FOREIGN = text(f"{_FOREIGN} LIMIT 1 {BY_KEY}")
_HOLDS = "c.child_scope = s.scope AND c.child_name = s.name"
_HOLDING = BoundQuery(
    ("scope", "name"),
    lambda sql: f"SELECT DISTINCT c.scope, c.name FROM {sql.rows} {sql.join('contents', 'c', _HOLDS)}",
)
_IN_DATASET = same("c", "scope", "name")
_IS_LOCKED = has_row("dataset_locks", "k", f"{same('k', 'scope', 'name', of='t')} AND k.rse_id = t.rse_id")
_READ = BoundQuery(
    ("scope", "name", "is_shown boolean"),
    lambda sql: (
        f"""
    WITH named AS MATERIALIZED (
        SELECT s.*, s.is_shown
            AND (SELECT 1 FROM contents c WHERE {_IN_DATASET} LIMIT 1 OFFSET :most) IS NOT NULL AS is_large
        FROM {sql.rows}
    ),
    sizes AS MATERIALIZED (
        SELECT s.scope, s.name, (SELECT count(*) FROM contents c WHERE {_IN_DATASET}) AS length,
            (SELECT coalesce(sum(c.bytes), 0) FROM contents c WHERE {_IN_DATASET}) AS bytes
        FROM named s WHERE s.is_shown AND NOT s.is_large
    )
    SELECT 'large', s.scope, s.name, '', 0, 0, 0, 0 FROM named s WHERE s.is_large
    UNION ALL
    SELECT 'counted', s.scope, s.name, {_as_text("r.rse_id")}, s.length, s.bytes, count(*), coalesce(sum(r.bytes), 0)
    FROM sizes s {sql.join("contents", "c", _IN_DATASET)}
    {sql.join("replicas", "r", "r.scope = c.child_scope AND r.name = c.child_name")}
    WHERE CAST(r.state AS VARCHAR(1)) = 'A'
    GROUP BY s.scope, s.name, r.rse_id, s.length, s.bytes
    HAVING {_as_text("r.rse_id")} IN ({_FOREIGN})
    UNION ALL
    SELECT CASE WHEN {_IS_LOCKED} THEN 'locked' ELSE 'there' END, s.scope, s.name, {_as_text("t.rse_id")},
        coalesce(t.length, -1), coalesce(t.bytes, -1),
        coalesce(t.available_replicas_cnt, -1), coalesce(t.available_bytes, -1)
    FROM named s {sql.join("collection_replicas", "t", same("t", "scope", "name"))}
    WHERE NOT s.is_large AND ({_as_text("t.rse_id")} IN ({_FOREIGN})) IS TRUE
    """
    ),
)
"""Yields the datasets that are large. Of the others, it yields what each foreign RSE has, and the
dataset replicas that are there. Those that a local rule needs are "locked"."""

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
    FROM {sql.rows}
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
