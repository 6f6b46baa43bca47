"""Lists what is outdated by the batches that a release without that list has parked (R9.4)."""

from __future__ import annotations

from sqlalchemy import select

from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.status import outdated
from nsync.store import schema
from nsync.store.parked_codes import BatchKind


def mark_outdated(tx: RucioTransaction) -> None:
    """Lists these DIDs, so that readers do not get their old values."""
    is_unwritten = schema.parked.c.kind.in_([BatchKind.WHOLE.value, BatchKind.PARTIAL.value])
    changesets = tx.connection.scalars(select(schema.parked.c.changeset).where(is_unwritten).distinct()).all()
    outdated.follow_parked(tx, [name for name in changesets if not outdated.is_listed(tx.connection, name)])
