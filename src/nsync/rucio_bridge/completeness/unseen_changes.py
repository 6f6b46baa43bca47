"""Follows up what an applied changeset says about replicas without changing their rows (R7.17).

- A holder's retraction changes no entry until the home has acknowledged it, but it ends the copy.
- Own rows are never deleted. But if this instance's own log comes back from its peers and says
  that a replica has gone or was bad, the row is one from a backup.
- That log may also say what is written into no own row, such as the address of an RSE. An audit
  then states the rows again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from sqlalchemy import select, text

from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields, holds
from nsync.core.namespace.keys import Did, Replica, fact_of, key_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import replica_marks
from nsync.rucio_access.tables.lookup import external, internal
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.rucio_bridge import stale
from nsync.rucio_bridge.capture import audit
from nsync.store import schema
from nsync.store.catalogue import acknowledgements
from nsync.store.logs.op_reader import RETRACT
from nsync.store.sql.bound_rows import KEYS_MAX
from nsync.store.sql.queries import chunks
from nsync.store.transaction import Applied

_OWN_REPLICAS = f"""
    SELECT r.scope, r.name, {replica_marks.plain_id("r.rse_id")}
    FROM ({{files}}) f JOIN replicas r ON r.scope = f.scope AND r.name = f.name
    WHERE NOT EXISTS (SELECT 1 FROM rse_attr_map a WHERE a.rse_id = r.rse_id AND a.key = '{ORIGIN}')
    """
_KEPT = "SELECT scope, name FROM nsync_kept_file"
_IN_DATASET = "SELECT child_scope AS scope, child_name AS name FROM contents WHERE scope = :scope AND name = :name"


def follow_up(tx: RucioTransaction, applied: Applied) -> None:
    """Marks what a changeset concerns in these ways. Call it after its rows are written."""
    seqs = range(applied.first, applied.last + 1)
    if tx.charter.name_of(applied.author) == tx.me.name:
        _doubt_own_rows(tx, applied.author, seqs)
        audit.request_for_own_branch(tx.connection)
    elif positions := acknowledgements.ops_since_waiting(tx.catalogue, tx.me, applied.author, seqs):
        for part in _statements(tx, positions):
            stale.mark_facts(tx, _replicas(key for key, _ in part))


def _doubt_own_rows(tx: RucioTransaction, author: bytes, seqs: range) -> None:
    signed_here = tx.branches.own_branch(author)
    branches = [branch for branch in tx.branches.of(author) if branch.id != signed_here]
    positions = [LogPosition(it.id, seq) for it in branches for seq in seqs if it.first <= seq <= it.applied]
    let_go = set[str]()
    for part in _statements(tx, positions):
        gone = _replicas(key for key, value in part if value is RETRACT or key[0] == fields.ATTRIBUTE)
        own = [replica for replica in gone if replica.rse.instance == tx.me.name]
        replica_marks.mark_unconfirmed(tx.connection, replica_marks.by_row(tx.rows, own))
        stale.mark_facts(tx, own)
        let_go.update(
            digest for key, value in part if (digest := holds.digest_in(key)) and holds.state_in(value) != holds.HELD
        )
    # No deletion is stated while a file is not shared, or without a grant. But the word is.
    if let_go:
        _doubt_files(tx, _KEPT)
    for some in chunks(let_go):
        named = select(schema.dataset.c.scope, schema.dataset.c.name).where(schema.dataset.c.digest.in_(some))
        for scope, name in tx.connection.execute(named).all():
            if not tx.charter.is_home(tx.me, scope):
                _doubt_files(tx, _IN_DATASET, scope=internal(scope), name=name)


def _doubt_files(tx: RucioTransaction, files: str, **values: str) -> None:
    for rows in tx.connection.execute(text(_OWN_REPLICAS.format(files=files)), values).partitions(KEYS_MAX):
        replica_marks.mark_unconfirmed(tx.connection, [tuple(row) for row in rows])
        stale.mark_facts(tx, [Did(external(scope), name) for scope, name, _ in rows])


def _statements(tx: RucioTransaction, positions: Iterable[LogPosition]) -> Iterator[list[tuple[Any, Any]]]:
    """Yields the keys and values of some ops, in parts."""
    stated = (item for _, op in tx.catalogue.statements.ops(positions) for item in op.values.items())
    while part := list(islice(stated, KEYS_MAX)):
        yield part


def _replicas(keys: Iterable[Any]) -> set[Replica]:
    facts = (fact_of(key_of(key)) for key in keys)
    return {fact for fact in facts if isinstance(fact, Replica)}
