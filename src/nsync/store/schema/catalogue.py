"""Defines the tables of what the catalogue shows."""

from __future__ import annotations

from sqlalchemy import (
    BigInteger,
    Column,
    Index,
    Integer,
    LargeBinary,
    String,
    Table,
    Text,
)

from nsync.store.schema.columns import SERIAL, by_bytes, metadata, partial_index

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
"""Holds the catalogue: what is shown of each fact, by key (store.sql.long_keys). `scope` is filled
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
    Index("nsync_conflict_key", "key"),
)
"""Holds the statements that a rule of the catalogue has overruled."""
