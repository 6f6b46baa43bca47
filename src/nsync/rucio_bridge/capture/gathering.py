"""Tells whether the outbox holds nothing but replicas, which may wait for more (R7.1)."""

from __future__ import annotations

from sqlalchemy import Connection, case, func, literal_column, select

from nsync.rucio_bridge.capture import shared_rses
from nsync.rucio_bridge.capture.captured_tables import REPLICA
from nsync.store import schema
from nsync.store.sql import direct
from nsync.store.sql.watch import BY_KEY

REPLICAS_MAX = 1000
"""From how many rows on replicas are published like other changes. So many are worth a changeset,
and the question reads no more of a large outbox."""

_OLDEST = select(schema.outbox.c.kind).order_by(schema.outbox.c.id).limit(REPLICAS_MAX).subquery()
_IS_REPLICA = case((_OLDEST.c.kind == REPLICA, literal_column("1")))
_COUNTS = select(func.count(), func.count(_IS_REPLICA)).select_from(_OLDEST).suffix_with(BY_KEY)


def has_only_replicas(connection: Connection) -> bool:
    """Tells whether the outbox has rows, fewer than REPLICAS_MAX, and all name replicas."""
    ((rows, replicas),) = direct.tuples(connection, _COUNTS)
    return bool(0 < rows < REPLICAS_MAX and replicas == rows)


def request_publication(connection: Connection) -> None:
    """Lets the node publish the replicas in the outbox without waiting for more. Any row of another
    kind does that, and this one changes nothing."""
    shared_rses.request_renewal(connection)
