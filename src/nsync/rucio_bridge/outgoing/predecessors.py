"""Tells which retired instances of this organisation have left their statements to this one (R7.2).

When an operator makes a field private (`[nsync] private_metadata`), the instance takes back the
values that it has published for that field. It leaves those that other instances have published,
since each of these takes back its own.

A retired instance cannot do that any more. atlas has moved from the instance atlas-old, which has
published the field "contact", to atlas-new. Now "contact" becomes private. atlas-new counts
atlas-old as its *predecessor*, and takes that value back as if it were its own. In a document, it
does so by publishing the document again without the field.

An instance counts only once its whole log is applied and no other log lags. Before that, such a
document could replace a newer one that has yet to arrive. The names of the predecessors are stored,
so that they still count when a log lags later.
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
    known, new = names(tx), set()
    for name in _retired(tx) - known:
        instance = tx.charter.by_name(name)
        if instance is not None and all(tx.branches.is_finished(key.author) for key in instance.keys):
            new.add(instance.name)
    if not new or tx.backlog.lagging(tx.branches):
        return
    named_values.write(tx.connection, _STORED, " ".join(sorted(known | new)).encode())
    if tx.private.patterns:  # no row has changed, so only an audit finds these values
        audit.request(tx.connection, "[nsync] private_metadata now applies to a retired instance")


def _retired(tx: RucioTransaction) -> set[str]:
    own = (instance for instance in tx.charter.instances if instance.organisation == tx.me.organisation)
    return {instance.name for instance in own if instance.is_closed} - {tx.me.name}
