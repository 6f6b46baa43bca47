"""Completes the rows that a node of 0.4.0 has written after its tables were upgraded to 0014.

A node reads the revision only when it starts, and the first upgrade of the Helm chart does not wait
for the old pod. Such a node leaves the new columns empty. Its parked batches would then never be
tried again, and the parts of its withdrawals would be taken for audits.
"""

from __future__ import annotations

from sqlalchemy import select, update

from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.status.parked import Batch
from nsync.rucio_bridge.status.withdrawal_parts import PartKind
from nsync.store import schema
from nsync.store.parked_codes import BatchKind

_PARKED, _MARK = schema.parked.c, schema.audit.c
_PART_KINDS = {
    "withdrawn content leaves": PartKind.LEAVES,
    "a collection leaves after its content": PartKind.EMPTIED,
    "withdrawn content returns": PartKind.RETURNS,
    "a collection becomes public again after its content": PartKind.PUBLIC_AGAIN,
}
"""By the reasons that 0.4.0 stores."""
_LACKS_CHANGESET = _PARKED.changeset == ""
_LACKS_KIND = (_MARK.kind == audit.AuditKind.MISSED.value) & _MARK.reason.in_(list(_PART_KINDS))


def complete(tx: RucioTransaction) -> None:
    """Fills the columns."""
    connection = tx.connection
    batches = connection.execute(select(_PARKED.batch, _PARKED.kind).where(_LACKS_CHANGESET).distinct()).all()
    for name, kind in batches:
        changeset = Batch.named(name, BatchKind(kind)).changeset
        first_word, _, _ = changeset.partition(" ")
        author = first_word if tx.charter.by_name(first_word) is not None else ""
        rows = update(schema.parked).where(_LACKS_CHANGESET, _PARKED.batch == name)
        connection.execute(rows.values(changeset=changeset, author=author))

    for reason, kind in _PART_KINDS.items():
        connection.execute(update(schema.audit).where(_LACKS_KIND, _MARK.reason == reason).values(kind=kind.value))
