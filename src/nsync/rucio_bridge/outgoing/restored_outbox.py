"""Keeps the outbox while the database may be restored (R7.30).

A drain then publishes only what takes data back. The names stay in the outbox, so that what is new
is not overwritten, and is published once the node has caught up.
"""

from __future__ import annotations

from sqlalchemy import Connection, text

from nsync.rucio_bridge.capture.captured_tables import ATTACHMENT
from nsync.store.sql import named_values

_NAME = "drained while restored"
_EXTENT = text("SELECT count(*), coalesce(max(id), 0) FROM nsync_outbox")
_DETACHED = text(
    f"""
    DELETE FROM nsync_outbox o WHERE kind = '{ATTACHMENT}' AND id <= :until AND NOT EXISTS (
        SELECT 1 FROM contents c WHERE c.scope = o.a AND c.name = o.b AND c.child_scope = o.c AND c.child_name = o.d
    )
    """
)


def forget_detached(connection: Connection, until: int) -> None:
    """Deletes the names of the attachments that are gone, up to the id `until`. Otherwise each part
    in which much content leaves would request all parts again."""
    connection.execute(_DETACHED, {"until": until})


def has_changed(connection: Connection) -> bool:
    """Tells whether the outbox has changed since `note_drained`."""
    return _extent(connection) != named_values.read(connection, _NAME)


def note_drained(connection: Connection) -> None:
    """Notes that the outbox names nothing more that takes data back."""
    named_values.write(connection, _NAME, _extent(connection))


def _extent(connection: Connection) -> bytes:
    return b"%d %d" % tuple(connection.execute(_EXTENT).one())
