"""Remembers which of this instance's own replicas came back from its peers after a backup was
restored (R4.5).

Rules are local to this Rucio. So the rules that had locked these replicas are lost. Without a
tombstone nothing deletes the replicas, but no rule protects them either. `nsync status` lists them
until the operator adds rules.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sqlalchemy import Connection, select, text
from sqlalchemy.orm import Session

from nsync.rucio_access.tables import replica_marks
from nsync.rucio_access.tables.rows import RSE_ID
from nsync.store import schema
from nsync.store.sql.bound_rows import KeyedSql, same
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
        return f"{self.did}, {files} at {self.rse}: no rule protects what this Rucio got back after its restore"


def remember(session: Session, rows: Sequence[tuple[str, str, str]]) -> None:
    """Stores the scopes, names and RSE ids of replicas."""
    bulk_insert(session.connection(), _RETURNED.name, ("scope", "name", "rse_id"), rows, skip_known=True)
    replica_marks.mark_unconfirmed(session.connection(), rows)


def listing(connection: Connection) -> list[Returned]:
    """Returns the replicas that came back and that no rule locks, by dataset. A read-only RSE, as
    an import makes it, takes no rule and needs none."""
    if connection.execute(select(_RETURNED.c.name).limit(1)).first() is None:
        return []
    sql = KeyedSql.of(connection)
    query = f"""
        SELECT coalesce(p.scope, s.scope), coalesce(p.name, s.name),
            (SELECT rse FROM rses WHERE id = c.rse_id), count(*)
        FROM {_RETURNED.name} s {sql.join("replicas", "c", f"{same('c', 'scope', 'name')} AND {RSE_ID} = s.rse_id")}
        {sql.join("contents", "p", "p.child_scope = s.scope AND p.child_name = s.name", is_outer=True)}
        WHERE c.lock_cnt = 0 AND c.rse_id IN (SELECT id FROM rses WHERE availability_write OR availability_delete)
        GROUP BY 1, 2, c.rse_id ORDER BY 1, 2, 3
        """
    rows = connection.execute(text(query))
    return [Returned(f"{scope}:{name}", rse, files) for scope, name, rse, files in rows]
