"""Remembers which of this instance's own replicas came back from its peers after a backup was
restored (R4.5).

Rules are local to this Rucio. So the rules that had locked these replicas are lost. Without a
tombstone nothing deletes the replicas, but no rule protects them either. `nsync status` lists them
until the operator adds rules.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sqlalchemy import Connection, func, select
from sqlalchemy.orm import Session

from nsync.rucio_bridge.materialise.staging import same_key
from nsync.rucio_bridge.tables.rows import CONTENTS, REPLICAS, RSES
from nsync.store import schema
from nsync.store.sql.bulk_insert import bulk_insert

_RETURNED = schema.returned


class Returned(NamedTuple):
    """Counts the files of one dataset at one RSE that came back and that no rule locks. A file that
    is in no dataset counts alone."""

    did: str
    rse: str
    files: int

    def __str__(self) -> str:
        files = "1 file" if self.files == 1 else f"{self.files} files"
        return (
            f"{self.did}, {files} at {self.rse}: no rule protects what this restored Rucio got back; 'rucio rule add'"
            " makes one"
        )


def remember(session: Session, rows: Sequence[tuple[str, str, str]]) -> None:
    """Stores the scopes, names and RSE ids of replicas."""
    bulk_insert(session.connection(), _RETURNED.name, ("scope", "name", "rse_id"), rows, skip_known=True)


def listing(connection: Connection) -> list[Returned]:
    """Returns the replicas that came back and that no rule locks, by dataset."""
    if connection.execute(select(_RETURNED.c.name).limit(1)).first() is None:
        return []
    at = select(_RETURNED.c.scope, _RETURNED.c.name, RSES.c.rse).join(
        REPLICAS, same_key(REPLICAS, _RETURNED, "scope", "name", "rse_id")
    )
    free = at.join(RSES, RSES.c.id == REPLICAS.c.rse_id).where(REPLICAS.c.lock_cnt == 0).subquery()
    within = (CONTENTS.c.child_scope == free.c.scope) & (CONTENTS.c.child_name == free.c.name)
    scope, name = func.coalesce(CONTENTS.c.scope, free.c.scope), func.coalesce(CONTENTS.c.name, free.c.name)
    query = select(scope, name, free.c.rse, func.count()).select_from(free).join(CONTENTS, within, isouter=True)
    found = connection.execute(query.group_by(scope, name, free.c.rse).order_by(scope, name, free.c.rse))
    return [Returned(f"{scope}:{name}", rse, files) for scope, name, rse, files in found]
