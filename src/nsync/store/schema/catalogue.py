"""Defines the tables of what the catalogue shows."""

from __future__ import annotations

from sqlalchemy import (
    DDL,
    BigInteger,
    Column,
    Index,
    Integer,
    LargeBinary,
    String,
    Table,
    Text,
    column,
    event,
    table,
)

from nsync.store.schema.columns import EMPTY, ID, SERIAL, by_bytes, metadata, partial_index

entry = Table(
    "nsync_entry",
    metadata,
    Column("key", LargeBinary, primary_key=True),
    Column("whole", LargeBinary),
    Column("kind", Integer, nullable=False),
    Column("scope", by_bytes(255)),
    Column("entry", LargeBinary, nullable=False),
    Index("nsync_entry_scope", "scope", **partial_index("scope IS NOT NULL")),
    sqlite_with_rowid=False,
)
"""The catalogue: what is shown of each fact, by key (store.sql.long_keys). `scope` is filled
for scopes. What a sheet says about packed files has no entries (`did`)."""

did = Table(
    "nsync_did",
    metadata,
    Column("scope", by_bytes(255), primary_key=True),
    Column("name", by_bytes(1024), primary_key=True),
    Column("type", String(1)),
    Column("branch", Integer),
    Column("seq", BigInteger),
    Index("nsync_did_collection", "scope", "name", **partial_index("type IN ('C', 'D')")),
    sqlite_with_rowid=False,
)
"""Every DID that a statement names, to find DIDs by name and to join Rucio's tables. `type` is
filled for those that the catalogue shows.

`branch` and `seq` are filled for packed files: all that is shown of them is in one op of a
sheet, so they have no entries and no rows in the index (store.catalogue.did_names). A scope with
millions of files may have a few datasets, so these have an index."""

conflict = Table(
    "nsync_conflict",
    metadata,
    Column("id", SERIAL, primary_key=True),
    Column("key", LargeBinary, nullable=False),
    Column("whole", LargeBinary),
    Column("rule", String(255), nullable=False),
    Column("winner", Text, nullable=False),
    Column("loser", Text, nullable=False),
    Column("resolve", Text, nullable=False),
    Column("stamps", Text, nullable=False),
    Column("winner_instance", Text, nullable=False, server_default=EMPTY),
    Column("loser_instance", Text, nullable=False, server_default=EMPTY),
    Column("loser_id", Text, nullable=False, server_default=EMPTY),
    Index("nsync_conflict_key", "key"),
)
"""The statements that a rule of the catalogue has overruled (store.catalogue.conflict_rows)."""

feed = Table(
    "nsync_feed",
    metadata,
    Column("ends_at", BigInteger, primary_key=True, autoincrement=False),
    Column("token", ID, nullable=False),
    Column("body", LargeBinary, nullable=False),
)
"""The latest changes of the catalogue, for programs that follow them (store.feed)."""


# ---- Defines the view `nsync_shared`, which is made and dropped with the tables.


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
