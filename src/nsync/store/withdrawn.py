"""Stores the DIDs that the operator of their home has taken out of the shared namespace (R7.10).

The list is local, and no drain or audit changes it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Optional

from sqlalchemy import Connection, delete, func, insert, select, update

from nsync.core.namespace.keys import Did
from nsync.store import schema
from nsync.store.sql.bound_rows import among_dids
from nsync.store.sql.query_cache import has_rows

WITH_COLLECTION_MS = 0
"""Stands for the time of content that was withdrawn with its collection before it had left this
Rucio. Of other content, the logs say that it is not withdrawn for its own sake."""

_ROW = schema.withdrawn.c


def has_any(connection: Connection) -> bool:
    """Tells whether any DID is withdrawn."""
    return has_rows(connection, schema.withdrawn)


def among(connection: Connection, dids: Collection[Did]) -> set[Did]:
    """Returns those of `dids` that are withdrawn."""
    withdrawn: set[Did] = set()
    for named in among_dids(connection, schema.withdrawn, dids) if dids and has_any(connection) else ():
        withdrawn.update(Did(*row) for row in connection.execute(select(_ROW.scope, _ROW.name).where(named)))
    return withdrawn


def listing(connection: Connection) -> Iterator[tuple[Did, int]]:
    """Yields each withdrawn DID with the time (ms) since which it is, but no `unsent_content`."""
    query = select(schema.withdrawn).where(_ROW.since_ms != WITH_COLLECTION_MS).order_by(_ROW.scope, _ROW.name)
    for scope, name, since_ms in connection.execute(query):
        yield Did(scope, name), since_ms


def newest(connection: Connection, most: int) -> list[Did]:
    """Returns the DIDs that were withdrawn last."""
    query = select(_ROW.scope, _ROW.name).order_by(_ROW.since_ms.desc()).limit(most)
    return [Did(*row) for row in connection.execute(query)]


def version(connection: Connection) -> tuple[int, Optional[int]]:
    """Returns a value that changes with each withdrawal and each undo."""
    count, newest_ms = connection.execute(select(func.count(), func.max(_ROW.since_ms))).one()
    return count, newest_ms


def has_unsent_content(connection: Connection) -> bool:
    """Tells whether there is any `unsent_content`."""
    return connection.scalar(select(_ROW.name).where(_ROW.since_ms == WITH_COLLECTION_MS).limit(1)) is not None


def unsent_content(connection: Connection, dids: Collection[Did]) -> set[Did]:
    """Returns those of `dids` that stay in this Rucio only with their collection."""
    query = select(_ROW.scope, _ROW.name).where(_ROW.since_ms == WITH_COLLECTION_MS)
    unsent: set[Did] = set()
    for named in among_dids(connection, schema.withdrawn, dids) if dids else ():
        unsent.update(Did(*row) for row in connection.execute(query.where(named)))
    return unsent


def since_ms(connection: Connection, did: Did) -> int:
    """Returns since when a DID on the list is withdrawn."""
    query = select(_ROW.since_ms).where(_ROW.scope == did.scope, _ROW.name == did.name)
    return int(connection.execute(query).scalar_one())


def add(connection: Connection, did: Did, now_ms: int) -> None:
    """Withdraws a DID that is not withdrawn yet."""
    add_all(connection, [did], now_ms)


def add_all(connection: Connection, dids: Collection[Did], now_ms: int) -> None:
    """Does the same for several."""
    if dids:
        rows = [{"scope": did.scope, "name": did.name, "since_ms": now_ms} for did in sorted(dids)]
        connection.execute(insert(schema.withdrawn), rows)


def date_back(connection: Connection, now_ms: int) -> None:
    """Gives the present time to the entries that a wrong clock has dated later."""
    connection.execute(update(schema.withdrawn).where(_ROW.since_ms > now_ms).values(since_ms=now_ms))


def remove(connection: Connection, *dids: Did) -> None:
    """Ends the withdrawals of DIDs."""
    for named in among_dids(connection, schema.withdrawn, dids) if dids else ():
        connection.execute(delete(schema.withdrawn).where(named))
