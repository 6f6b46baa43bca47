"""Tells which retired instances of this organisation have left their statements to this one (R7.2).

Nobody else can take back what they have stated, so `private_metadata` treats their values as own.
An instance counts only once its whole log is applied and no other log lags. Before that, a document
without its private fields could replace a newer one that has yet to arrive.
"""

from __future__ import annotations

from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.capture import audit
from nsync.store.sql import named_values

_STORED = "predecessors"


def names(tx: RucioTransaction) -> set[str]:
    """Returns the names of the instances whose statements count as those of this one."""
    retired = _retired(tx)
    stored = named_values.read(tx.connection, _STORED) if retired else None
    return retired.intersection((stored or b"").decode().split())


def follow(tx: RucioTransaction) -> None:
    """Adds the instances that count from now on, and lets an audit take back their private
    values."""
    known = names(tx)
    new = {
        instance.name
        for instance in map(tx.charter.by_name, _retired(tx) - known)
        if instance is not None and all(tx.branches.is_finished(key.author) for key in instance.keys)
    }
    if not new or tx.backlog.lagging(tx.branches):
        return
    named_values.write(tx.connection, _STORED, " ".join(sorted(known | new)).encode())
    if tx.private.patterns:
        audit.request(tx.connection, "[nsync] private_metadata now applies to a retired instance")


def _retired(tx: RucioTransaction) -> set[str]:
    own = (instance for instance in tx.charter.instances if instance.organisation == tx.me.organisation)
    return {instance.name for instance in own if instance.is_closed} - {tx.me.name}
