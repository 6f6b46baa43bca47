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

_ENTRY, _RECORD = schema.entry.c, schema.record.c

_NOT_SUSPENDED = (
    "NOT EXISTS (SELECT 1 FROM dids_opendata o WHERE o.scope = c.child_scope AND o.name = c.child_name"
    " AND CAST(o.state AS TEXT) = 'S')"
)
_WITH_CONTENT = f"""
    WITH RECURSIVE below (scope, name, did_type) AS (
        SELECT d.scope, d.name, CAST(d.did_type AS TEXT)
        FROM nsync_record r LEFT JOIN nsync_scope_name m ON m.scope = r.scope {{collation}}
        JOIN dids d ON d.scope = coalesce(m.local, r.scope {{collation}}) AND d.name = r.name {{collation}}
        WHERE r.state = '{fields.PUBLIC}'
        UNION
        SELECT c.child_scope, c.child_name, CAST(c.child_type AS TEXT)
        FROM below b JOIN contents c ON c.scope = b.scope AND c.name = b.name
        WHERE b.did_type = 'C' AND {_NOT_SUSPENDED}
    )
    SELECT DISTINCT c.child_scope FROM below b JOIN contents c ON c.scope = b.scope AND c.name = b.name
    WHERE c.child_scope IN :scopes AND {_NOT_SUSPENDED} AND EXISTS (
        SELECT 1 FROM nsync_did e WHERE e.scope = c.child_scope AND e.name = c.child_name AND e.type IS NOT NULL
    )
    """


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
    # With another collation, PostgreSQL does not use Rucio's index.
    collation = 'COLLATE "default"' if tx.connection.dialect.name == "postgresql" else ""
    query = text(_WITH_CONTENT.format(collation=collation)).bindparams(bindparam("scopes", expanding=True))
    return set(tx.connection.execute(query, {"scopes": sorted(scopes)}).scalars())
