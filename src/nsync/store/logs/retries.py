"""Stores why the next changeset of an author fails again and again, for `nsync status`."""

from __future__ import annotations

from typing import Optional

from sqlalchemy import Connection, delete

from nsync.store import schema
from nsync.store.sql import named_values


def note(connection: Connection, author: bytes, reason: str) -> None:
    """Stores the reason. It stays over a restart, until the changeset is applied."""
    named_values.write(connection, _name(author), reason.encode())


def reason(connection: Connection, author: bytes) -> Optional[str]:
    """Returns the stored reason; None if there is none."""
    stored = named_values.read(connection, _name(author))
    return None if stored is None else stored.decode()


def forget(connection: Connection, author: bytes) -> None:
    """Deletes the reason, in the transaction that applies the changeset."""
    if reason(connection, author) is not None:
        connection.execute(delete(schema.named_value).where(schema.named_value.c.name == _name(author)))


def _name(author: bytes) -> str:
    return f"retried {author.hex()[:24]}"  # a name has at most 32 characters
