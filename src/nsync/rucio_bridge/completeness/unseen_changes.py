"""Handles received changes that matter for replicas, although they change no row in Rucio (R7.17).

The node usually notices a change when it writes the row. In these three cases it writes none:

- A holder's retraction changes no entry until the home has acknowledged it, but it ends the copy.
- Own rows are never deleted. But if this instance's own log comes back from its peers and says
  that a replica has gone or was bad, the row is one from a backup.
- That log may also say what is written into no own row, such as the address of an RSE. An audit
  then states the rows again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Any

from more_itertools import chunked
from sqlalchemy import select, text

from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields, holds
from nsync.core.namespace.keys import Did, Replica, fact_of, typed_key
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import replica_marks
from nsync.rucio_access.tables.lookup import external, internal
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.rucio_bridge.capture import audit, stale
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
    """Marks the counts and replicas that a changeset concerns in one of the module's three cases,
    or requests an audit. Call it after its rows are written."""
    seqs = range(applied.first, applied.last + 1)
    if tx.charter.name_of(applied.author) == tx.me.name:
        _mark_restored_replicas(tx, applied.author, seqs)
        audit.request_for_own_branch(tx.connection)
    elif positions := acknowledgements.ops_since_waiting(tx.catalogue, tx.me, applied.author, seqs):
        for part in _statements(tx, positions):
            stale.mark_facts(tx, _replicas(key for key, _ in part))


def _mark_restored_replicas(tx: RucioTransaction, author: bytes, seqs: range) -> None:
    """Marks own replicas as unconfirmed, if these ops of the own log say that they had gone. Such
    ops were signed after the backup from which the rows come."""
    released_datasets: set[str] = set()
    for part in _statements(tx, _signed_elsewhere(tx, author, seqs)):
        # An attribute of a replica is its state, such as BAD.
        gone = _replicas(key for key, value in part if value is RETRACT or key[0] == fields.ATTRIBUTE)
        own = [replica for replica in gone if replica.rse.instance == tx.me.name]
        replica_marks.mark_unconfirmed(tx.connection, replica_marks.by_row(tx.rows, own))
        stale.mark_facts(tx, own)
        released_datasets |= _no_longer_held(part)
    # No deletion is stated while a file is not shared, or without a grant. But the hold state is.
    if released_datasets:
        _mark_replicas_of(tx, _KEPT)
        _mark_foreign_datasets(tx, released_datasets)


def _signed_elsewhere(tx: RucioTransaction, author: bytes, seqs: range) -> list[LogPosition]:
    """Returns the positions of these applied ops in the branches that this database has not
    signed."""
    signed_here = tx.branches.own_branch(author)
    positions = []
    for branch in tx.branches.of(author):
        if branch.id != signed_here:
            positions += [LogPosition(branch.id, seq) for seq in seqs if branch.first <= seq <= branch.applied]
    return positions


def _no_longer_held(statements: Iterable[tuple[Any, Any]]) -> set[str]:
    """Returns the digests of the datasets for which another hold state than HELD is stated."""
    digests = set()
    for key, value in statements:
        digest = holds.digest_in(key)
        if digest and holds.state_in(value) != holds.HELD:
            digests.add(digest)
    return digests


def _mark_foreign_datasets(tx: RucioTransaction, digests: Collection[str]) -> None:
    """Marks the own replicas in those of these datasets that other organisations own."""
    for some in chunks(digests):
        query = select(schema.dataset.c.scope, schema.dataset.c.name).where(schema.dataset.c.digest.in_(some))
        for scope, name in tx.connection.execute(query).all():
            if not tx.charter.is_home(tx.me, scope):
                _mark_replicas_of(tx, _IN_DATASET, scope=internal(scope), name=name)


def _mark_replicas_of(tx: RucioTransaction, files: str, **values: str) -> None:
    """Marks as unconfirmed the own replicas of the files that the SQL query `files` finds."""
    for rows in tx.connection.execute(text(_OWN_REPLICAS.format(files=files)), values).partitions(KEYS_MAX):
        replica_marks.mark_unconfirmed(tx.connection, [tuple(row) for row in rows])
        stale.mark_facts(tx, [Did(external(scope), name) for scope, name, _ in rows])


def _statements(tx: RucioTransaction, positions: Iterable[LogPosition]) -> Iterator[list[tuple[Any, Any]]]:
    """Yields the keys and values of some ops, in parts."""
    stated = (item for _, op in tx.catalogue.statements.ops(positions) for item in op.values.items())
    return chunked(stated, KEYS_MAX)


def _replicas(keys: Iterable[Any]) -> set[Replica]:
    facts = (fact_of(typed_key(key)) for key in keys)
    return {fact for fact in facts if isinstance(fact, Replica)}
