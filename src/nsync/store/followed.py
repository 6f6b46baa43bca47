"""Notes that a Rucio without a node follows this database (`[nsync] followed`).

A follower only reads, so the operator must say so. The follower learns from this value which
instance is its own. The node learns that its rows are not all that the site stores, and so it tells
no home that nothing of a withdrawal is left here.
"""

from __future__ import annotations

from typing import Optional

from sqlalchemy import Connection, Engine

from nsync.store.sql import named_values
from nsync.store.sql.transactions import writing

_NAME = "followed instance"


def instance(connection: Connection) -> Optional[str]:
    """Returns the name of this instance if it is followed, and else None."""
    return (named_values.read(connection, _NAME) or b"").decode() or None


def note(engine: Engine, name: Optional[str]) -> None:
    """Stores what `instance` returns."""
    with engine.connect() as connection:
        if instance(connection) == name:
            return
    with writing(engine) as connection:
        named_values.write(connection, _NAME, (name or "").encode())
