"""Defines the view `nsync_shared`, which is made and dropped with the tables."""

from __future__ import annotations

from sqlalchemy import (
    DDL,
    column,
    event,
    table,
)

from nsync.store.schema.columns import metadata

_SCOPES = """
FROM nsync_entry e{} WHERE e.scope IS NOT NULL AND NOT EXISTS (SELECT 1 FROM nsync_parked p WHERE p.key = e.key)"""
_DIDS = """
FROM nsync_did e{} WHERE e.type IS NOT NULL
AND NOT EXISTS (SELECT 1 FROM nsync_parked p WHERE p.scope = e.scope AND p.name = e.name)"""
_RENAMED = " JOIN nsync_scope_name n ON n.scope = e.scope"
_NOT_RENAMED = "\nAND NOT EXISTS (SELECT 1 FROM nsync_scope_name n WHERE n.scope = e.scope)"
_SHARED = f"""
{{create}} nsync_shared (kind, scope, name) AS
SELECT 1, e.scope, NULL{_SCOPES.format("")}{_NOT_RENAMED}
UNION ALL
SELECT 1, n.local, NULL{_SCOPES.format(_RENAMED)}
UNION ALL
SELECT 2, e.scope, e.name{_DIDS.format("")}{_NOT_RENAMED}
UNION ALL
SELECT 2, n.local, e.name{_DIDS.format(_RENAMED)}
UNION ALL
SELECT 5, NULL, rse_id FROM nsync_lent
"""  # noqa: S608 - constants
_CREATE = {"sqlite": "CREATE VIEW IF NOT EXISTS", "postgresql": "CREATE OR REPLACE VIEW"}
for _dialect, _create in _CREATE.items():
    _ddl = DDL(_SHARED.format(create=_create)).execute_if(dialect=_dialect)  # type: ignore[no-untyped-call]
    event.listen(metadata, "after_create", _ddl)
event.listen(metadata, "before_drop", DDL("DROP VIEW IF EXISTS nsync_shared"))  # type: ignore[no-untyped-call]

shared = table("nsync_shared", column("kind"), column("scope"), column("name"))
"""The view of what everybody in the federation may see here, by Rucio's own names: scopes, DIDs,
and the ids of shared RSEs. It leaves out what is parked, since a private DID may have the same
name."""
