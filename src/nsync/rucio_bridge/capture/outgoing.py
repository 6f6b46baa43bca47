"""Counts what leaves this Rucio because it is public: for people who decide about it, and for
`nsync doctor`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from rucio.db.sqla.constants import DIDType
from sqlalchemy import text
from sqlalchemy.orm import Session

from nsync.rucio_bridge.capture import shared_rses
from nsync.rucio_bridge.capture.captured_tables import rse_ids
from nsync.rucio_bridge.tables.lookup import external
from nsync.rucio_bridge.tables.rows import RSE_ID
from nsync.store.sql.bound_rows import KeyedSql, same
from nsync.store.sql.queries import using_indexes


class NotShared(NamedTuple):
    """Says that public files have no replica that other instances can read."""

    rse: str
    """Says where they have one, and which is not shared."""
    files: int


class Outgoing(NamedTuple):
    """Says what is public in the scopes of one organisation."""

    collections: int
    files: int
    scopes: tuple[str, ...]
    shared_at: tuple[str, ...]
    """Holds the RSEs that are shared."""
    not_shared: tuple[NotShared, ...]

    def __str__(self) -> str:
        if not self.collections and not self.files:
            return "nothing yet, since nothing is public in your scopes"
        what = f"public datasets and containers: {self.collections}, files: {self.files}"
        where = f", in the scopes {', '.join(self.scopes)}" if self.scopes else ""
        return f"{what}{where}; replicas at {', '.join(self.shared_at) or 'no RSE, because none is shared'}"


def outgoing(session: Session, prefixes: Sequence[str], expression: str) -> Outgoing:
    """Returns what is public in the scopes that begin with one of `prefixes`, with everything in
    it. `expression` selects the RSEs that are shared."""
    connection, shared_at = session.connection(), list(shared_rses.selected(session, expression))
    names = {rse_id: name for name, rse_id in rse_ids(connection).items()}
    collections, files, scopes, not_shared = 0, 0, set[str](), Counter[str]()
    with using_indexes(connection):
        counted = connection.execute(text(_public(KeyedSql.of(connection)))).all()
    for local, kind, stored_at, count in counted:
        if not (scope := external(local)).startswith(tuple(prefixes)):
            continue
        scopes.add(scope)
        if kind != DIDType.FILE.value:
            collections += count
            continue
        files += count
        rses = set(stored_at.split() if stored_at else ())
        if rses.isdisjoint(shared_at):
            not_shared.update({names[rse_id]: count for rse_id in rses})
    return Outgoing(
        collections,
        files,
        scopes=tuple(sorted(scopes)),
        shared_at=tuple(sorted(names[rse_id] for rse_id in shared_at)),
        not_shared=tuple(NotShared(rse, count) for rse, count in sorted(not_shared.items())),
    )


def _public(sql: KeyedSql) -> str:
    """Spells the query that counts what is PUBLIC, with all that is in it: by scope, by
    type, and by the RSEs at which they are available. Names are cast, since sites widen columns."""
    at_did = same("c", "scope", "name", of="p")
    return f"""
        WITH RECURSIVE p (scope, name, kind) AS (
            SELECT CAST(d.scope AS text), CAST(d.name AS text), CAST(d.did_type AS text)
            FROM dids_opendata o {sql.join("dids", "d", same("d", "scope", "name", of="o"))}
            WHERE o.state = 'P'
            UNION
            SELECT CAST(c.child_scope AS text), CAST(c.child_name AS text), CAST(c.child_type AS text)
            FROM p {sql.join("contents", "c", at_did)} WHERE p.kind <> 'F'
        )
        SELECT p.scope, p.kind, (
            SELECT {"string_agg" if sql.is_postgresql else "group_concat"}({RSE_ID}, ' ')
            FROM replicas c WHERE {at_did} AND CAST(c.state AS text) = 'A'
        ), count(*)
        FROM p GROUP BY 1, 2, 3
        """
