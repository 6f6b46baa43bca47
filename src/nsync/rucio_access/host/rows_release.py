"""Remembers that the rows of this Rucio were written beside a release without record ids.

The mark stays until a node has adapted the rows to a later release (`operations.release_change`).
So in the time between an upgrade of Rucio and the next start of a node, a row without a record id
still means "cannot tell".
"""

from __future__ import annotations

from sqlalchemy import Connection, delete

from nsync.rucio_access.host import release
from nsync.store import schema
from nsync.store.sql import named_values

_MARK = "rows without record ids"


def is_marked(connection: Connection) -> bool:
    """Tells whether rows were written beside a release without record ids."""
    return named_values.read(connection, _MARK) is not None


def is_another(connection: Connection) -> bool:
    """Tells whether the rows are not adapted to the installed release yet."""
    return is_marked(connection) == release.keeps_record_ids()


def note_writing(connection: Connection) -> None:
    """Sets the mark, if this process writes no record ids."""
    if not release.keeps_record_ids() and not is_marked(connection):
        named_values.write(connection, _MARK, release.installed().encode())


def note_adapted(connection: Connection) -> None:
    """Records that the rows are those of the installed release."""
    connection.execute(delete(schema.named_value).where(schema.named_value.c.name == _MARK))
    note_writing(connection)
