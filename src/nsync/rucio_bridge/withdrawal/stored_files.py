"""Reads the replicas, locks and rules of files from Rucio's tables, and tells whether Rucio's
reaper would delete the replicas. `deletion_plan` and `deleting` use it when an operator deletes the
files of withdrawn data (R7.22)."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from rucio.db.sqla import models
from rucio.db.sqla.constants import OBSOLETE, ReplicaState
from sqlalchemy import exists, select

from nsync.core.namespace.keys import Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.replica_marks import is_protected_sql, plain_id
from nsync.rucio_access.tables.rows import RSE_ID
from nsync.rucio_access.tables.rse_rows import LocalRse

_AT_DID = ("c.scope", "c.name")
_REAPED_STATES = (ReplicaState.AVAILABLE, ReplicaState.UNAVAILABLE, ReplicaState.BAD, ReplicaState.BEING_DELETED)


class StoredReplica(NamedTuple):
    """A row of `replicas`."""

    did: Did
    rse: LocalRse
    is_own: bool
    """Whether it is at this instance's storage."""
    bytes: int
    state: ReplicaState
    lock_count: int
    is_safe: bool
    """Whether it is available, and the reaper may not take it."""
    is_obsolete: bool


class FileLock(NamedTuple):
    """A row of `locks`."""

    did: Did
    rse_id: str
    rule_id: str


class DidRule(NamedTuple):
    """A row of `rules`."""

    id: str
    did: Did
    account: str
    copies: int
    expression: str
    is_locked: bool


def replicas_of(tx: RucioTransaction, dids: Collection[Did]) -> list[StoredReplica]:
    """Returns the replicas at all RSEs, in any state."""
    columns = f"c.scope, c.name, {RSE_ID} AS rse, c.bytes, c.state, c.lock_cnt, c.tombstone"
    columns += f", {is_protected_sql('c')} AS is_protected"
    rows = list(look_up(tx.session, columns, "replicas c", _AT_DID, list(map(names_of, dids))))
    rses = tx.rows.rses({row.rse for row in rows})
    return [
        StoredReplica(
            Did(external(row.scope), row.name),
            rses[row.rse],
            is_own=rses[row.rse].fact.instance == tx.me.name,
            bytes=row.bytes or 0,
            state=ReplicaState(row.state),
            lock_count=row.lock_cnt or 0,
            is_safe=row.state == ReplicaState.AVAILABLE.value and bool(row.is_protected),
            is_obsolete=not row.lock_cnt and str(row.tombstone).startswith(str(OBSOLETE)),  # SQLite gives text
        )
        for row in rows
    ]


def safely_stored(tx: RucioTransaction, dids: Collection[Did]) -> set[Did]:
    """Returns the files that have a replica of their own which the reaper may not take. For an own
    file, another member's replica does not count: that member may delete it at any time."""
    safe = [replica for replica in replicas_of(tx, dids) if replica.is_safe]
    return {replica.did for replica in safe if replica.is_own or tx.inheritance.has_other_home(replica.did.scope)}


def locks_of(tx: RucioTransaction, dids: Collection[Did]) -> list[FileLock]:
    """Returns the locks of all rules on some files."""
    columns = f"c.scope, c.name, {RSE_ID}, {plain_id('c.rule_id')}"
    rows = look_up(tx.session, columns, "locks c", _AT_DID, list(map(names_of, dids)))
    return [FileLock(Did(external(scope), name), rse_id, rule_id) for scope, name, rse_id, rule_id in rows]


def rules_of(tx: RucioTransaction, dids: Collection[Did]) -> list[DidRule]:
    """Returns the rules that name one of `dids`."""
    columns = f"{plain_id('c.id')} AS id, c.scope, c.name, c.account, c.copies, c.rse_expression, c.locked"
    rows = look_up(tx.session, columns, "rules c", _AT_DID, list(map(names_of, dids)))
    return [
        DidRule(
            row.id, Did(external(row.scope), row.name), row.account, row.copies, row.rse_expression, bool(row.locked)
        )
        for row in rows
    ]


def undeletable(tx: RucioTransaction, replicas: Collection[StoredReplica]) -> dict[str, str]:
    """Returns the own RSEs at which the reaper would leave one of `replicas` even after the end of
    its rules, each with the reason. The conditions are those of Rucio's reaper."""
    own = [replica for replica in replicas if replica.is_own]
    locked = {(lock.did, lock.rse_id) for lock in locks_of(tx, {replica.did for replica in own if replica.lock_count})}
    reasons = {}
    for replica in own:
        if (replica.did, replica.rse.id) in locked:
            continue  # the end of its rule may change its state
        if replica.lock_count:
            reasons[replica.rse.name] = f"{replica.did} has a lock without a rule, as imported files have"
        elif replica.state not in _REAPED_STATES:
            reasons[replica.rse.name] = f"the replica of {replica.did} is {replica.state.name}"
    rse, protocol = models.RSE, models.RSEProtocol
    has_protocol = exists().where(protocol.rse_id == rse.id, protocol.delete_wan.is_not(None))
    query = select(rse.rse, rse.availability_delete, rse.deleted, rse.staging_area, has_protocol.label("has_protocol"))
    for row in tx.session.execute(query.where(rse.id.in_({replica.rse.id for replica in own}))):
        if row.deleted or not row.availability_delete:
            reasons[row.rse] = "deleting is switched off there (availability_delete)"
        elif not row.has_protocol:
            reasons[row.rse] = "it has no protocol for deleting"
        elif row.staging_area:
            reasons[row.rse] = "it is a staging area, where the reaper removes only the rows"
    return dict(sorted(reasons.items()))
