"""Finds the scopes of this organisation that hold public data.

A scope does if a DID in it is PUBLIC, or lies in something PUBLIC. The second kind matters because
a replica needs a grant in the scope of its file, which need not be that of its dataset.
"""

from __future__ import annotations

from collections.abc import Collection

from sqlalchemy import bindparam, exists, select, text

from nsync.core.namespace import fields
from nsync.rucio_bridge.database import RucioTransaction
from nsync.store import schema
from nsync.store.sql.bound_rows import KeyedSql, has_row
from nsync.store.sql.queries import using_indexes

_ENTRY, _RECORD = schema.entry.c, schema.record.c

_IS_SUSPENDED = has_row(
    "dids_opendata", "o", "o.scope = c.child_scope AND o.name = c.child_name AND CAST(o.state AS TEXT) = 'S'"
)
_IS_SHOWN = has_row("nsync_did", "e", "e.scope = c.child_scope AND e.name = c.child_name AND e.type IS NOT NULL")


def own(tx: RucioTransaction) -> set[str]:
    """Returns the scopes of this organisation that the catalogue shows."""
    shown = tx.connection.execute(select(_ENTRY.scope).where(_ENTRY.scope.is_not(None))).scalars()
    return {scope for scope in shown if tx.charter.is_home(tx.me, scope)}


def with_records(tx: RucioTransaction, scopes: Collection[str]) -> set[str]:
    """Returns those of `scopes` in which a DID is PUBLIC itself."""
    query = select(exists().where(_RECORD.scope == bindparam("scope"), _RECORD.state == fields.PUBLIC))
    return {scope for scope in scopes if tx.connection.execute(query, {"scope": scope}).scalar()}


def with_content(tx: RucioTransaction, scopes: Collection[str]) -> set[str]:
    """Returns those of `scopes` in which a DID lies in something PUBLIC. It may read the content of
    all public collections."""
    query = text(_with_content(KeyedSql.of(tx.connection))).bindparams(bindparam("scopes", expanding=True))
    with using_indexes(tx.connection):
        return set(tx.connection.execute(query, {"scopes": sorted(scopes)}).scalars())


def _with_content(sql: KeyedSql) -> str:
    # With another collation, PostgreSQL does not use Rucio's index.
    collation = 'COLLATE "default"' if sql.is_postgresql else ""
    did = sql.join("dids", "d", f"d.scope = coalesce(m.local, r.scope {collation}) AND d.name = r.name {collation}")
    content = sql.join("contents", "c", "c.scope = b.scope AND c.name = b.name")
    return f"""
        WITH RECURSIVE below (scope, name, did_type) AS (
            SELECT CAST(d.scope AS TEXT), CAST(d.name AS TEXT), CAST(d.did_type AS TEXT)
            FROM nsync_record r LEFT JOIN nsync_scope_name m ON m.scope = r.scope {collation} {did}
            WHERE r.state = '{fields.PUBLIC}'
            UNION
            SELECT CAST(c.child_scope AS TEXT), CAST(c.child_name AS TEXT), CAST(c.child_type AS TEXT)
            FROM below b {content} WHERE b.did_type = 'C' AND NOT {_IS_SUSPENDED}
        )
        SELECT DISTINCT c.child_scope FROM below b {content}
        WHERE c.child_scope || '' IN :scopes AND NOT {_IS_SUSPENDED} AND {_IS_SHOWN}
        """
