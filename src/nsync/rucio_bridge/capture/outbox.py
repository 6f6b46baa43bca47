"""Writes and reads the outbox: the table that names the rows which the next drain compares with the
catalogue (R7.1).

For example, a user attaches a file to a shared dataset. In the same transaction a trigger puts the
names of both into the outbox. The node later reads that row of Rucio, and publishes it.

Triggers, polls and audits fill it by their own SQL. `captured_tables` describes its columns.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Optional

from sqlalchemy import Connection, case, func, literal_column, select

from nsync.core.charter.charter import Charter
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, Replica, Rse, Scope
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_bridge.capture import shared_rses
from nsync.rucio_bridge.capture.captured_tables import (
    ATTACHMENT,
    CONSTITUENT,
    DID,
    REPLICA,
    RSE,
    SCOPE,
    OutboxRow,
    outbox_row,
    rse_ids,
)
from nsync.store import schema
from nsync.store.sql import direct
from nsync.store.sql.bound_rows import is_among
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.watch import BY_KEY

REPLICAS_MAX = 1000
"""The number of rows from which replicas are published like other changes. So many are worth a
changeset, and `has_only_replicas` reads no more of a large outbox."""

_OLDEST = select(schema.outbox.c.kind).order_by(schema.outbox.c.id).limit(REPLICAS_MAX).subquery()
_IS_REPLICA = case((_OLDEST.c.kind == REPLICA, literal_column("1")))
_COUNTS = select(func.count(), func.count(_IS_REPLICA)).select_from(_OLDEST).suffix_with(BY_KEY)


# ---- from facts to rows


def capture_again(connection: Connection, facts: Collection[Fact], instance: str) -> None:
    """Names `facts` in the outbox, so that the next drain reads their rows. It leaves out the RSEs
    of other instances than `instance`, and the replicas there."""
    if facts:
        rses = rse_ids(connection)
        rows = (outbox_row(fact, instance, rses) for fact in facts)
        put_in_outbox(connection, [row for row in rows if row is not None])


def put_in_outbox(connection: Connection, rows: Sequence[OutboxRow]) -> None:
    """Inserts `rows` into the outbox."""
    if rows:
        bulk_insert(connection, schema.outbox.name, ("kind", "a", "b", "c", "d"), rows)


# ---- from rows to facts


def facts_in(tx: RucioTransaction, captured: Iterable[Sequence[Optional[str]]]) -> set[Fact]:
    """Returns the facts that rows of the outbox name, as far as they `can_leave`. Rows of other
    kinds, such as ranges, and rows about unknown RSEs name none."""
    rows = list(captured)
    rses = tx.rows.rses(_rse_ids_in(rows))
    facts: set[Fact] = set()
    for kind, a, b, c, d in rows:
        if kind == SCOPE:
            facts.add(Scope(external(str(a))))
        elif kind == DID:
            facts.add(_did(a, b))
        elif kind == ATTACHMENT:
            facts.add(Attachment(_did(a, b), _did(c, d)))
        elif kind == CONSTITUENT:
            facts.add(Constituent(_did(a, b), _did(c, d)))
        elif kind == REPLICA and (rse := rses.get(str(c))) is not None:
            facts.add(Replica(_did(a, b), rse.fact))
        elif kind == RSE and (rse := rses.get(str(a))) is not None:
            facts.add(rse.fact)
    return {fact for fact in facts if can_leave(tx.charter, fact)}


def named_among(tx: RucioTransaction, dids: Collection[Did]) -> set[Did]:
    """Returns the DIDs among `dids` whose rows, content or replicas have changes in the outbox."""
    if not dids:
        return set()
    row = schema.outbox.c
    query = select(row.a, row.b).where(row.kind.in_((DID, ATTACHMENT, CONSTITUENT, REPLICA))).distinct()
    with tx.connection.execute(query.execution_options(stream_results=True)) as rows:
        return {did for names in rows if (did := _did(*names)) in dids}


def changed_twice(connection: Connection, dids: Collection[Did]) -> set[Did]:
    """Returns the DIDs among `dids` that the outbox names more than once, as after an erasure and a
    new DID of that name."""
    if not dids:
        return set()
    row = schema.outbox.c
    named = select(row.a, row.b).where(row.kind == DID, is_among(connection, row.b, sorted(did.name for did in dids)))
    twice = connection.execute(named.group_by(row.a, row.b).having(func.count() > 1))
    return {_did(*names) for names in twice}.intersection(dids)


def _rse_ids_in(rows: Iterable[Sequence[Optional[str]]]) -> set[str]:
    """Returns the ids of the RSEs that rows of the outbox name. A request for a renewal has the
    kind RSE and names none (`shared_rses`)."""
    ids = set()
    for kind, a, _, c, _ in rows:
        if kind == REPLICA and c is not None:
            ids.add(c)
        elif kind == RSE and a is not None:
            ids.add(a)
    return ids


def _did(scope: Optional[str], name: Optional[str]) -> Did:
    return Did(external(str(scope)), str(name))


def can_leave(charter: Charter, fact: Fact) -> bool:
    """Tells whether `[nsync] scope_map` lets a fact be published. If a foreign scope has another
    name here, only its replicas are. Of the private scope that has its name, nothing is."""
    if isinstance(fact, Rse):
        return True
    scope = fact[1]  # all other facts have their tag, and then their scope
    if swapped(scope) == scope:
        return True
    return isinstance(fact, Replica) and charter.home(fact.did.scope) is not None


# ---- in a dry run


def use_copy(connection: Connection) -> None:
    """Lets a transaction that will be rolled back use a temporary copy of the outbox.

    PostgreSQL reads the rows that an open transaction has deleted again and again. An audit would
    so take quadratic time, and only a table that no trigger needs can be truncated.
    """
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql(
            "CREATE TEMPORARY TABLE nsync_outbox_copy (LIKE nsync_outbox INCLUDING ALL) ON COMMIT DROP;"
            " INSERT INTO nsync_outbox_copy SELECT * FROM nsync_outbox;"
            " ALTER TABLE nsync_outbox_copy RENAME TO nsync_outbox; DISCARD PLANS"
        )


def truncate_copy(connection: Connection) -> None:
    """Empties that copy, also of its deleted rows."""
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql("TRUNCATE pg_temp.nsync_outbox")


# ---- replicas, which may wait for more


def has_only_replicas(connection: Connection) -> bool:
    """Tells whether the outbox has rows, fewer than REPLICAS_MAX, and all name replicas."""
    ((rows, replicas),) = direct.tuples(connection, _COUNTS)
    return bool(0 < rows < REPLICAS_MAX and replicas == rows)


def request_publication(connection: Connection) -> None:
    """Lets the node publish the replicas in the outbox without waiting for more. Any row of another
    kind does that, and this one changes nothing."""
    shared_rses.request_renewal(connection)
