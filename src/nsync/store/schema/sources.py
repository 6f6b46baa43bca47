"""Defines the tables of the other Rucios that this instance imports (admin.importing.remote).
Nothing of them is published, and they hold no credential."""

from __future__ import annotations

from sqlalchemy import BigInteger, Boolean, Column, Integer, String, Table, Text

from nsync.store.schema.columns import by_bytes, metadata

source = Table(
    "nsync_source",
    metadata,
    Column("name", by_bytes(64), primary_key=True),
    Column("url", Text, nullable=False),
    Column("choice", Text, nullable=False),
    Column("every_s", Integer),
    Column("process", Text, nullable=False),
    Column("seen_ms", BigInteger, nullable=False),
    Column("pass_ms", BigInteger),
    Column("as_of_ms", BigInteger),
    Column("problem", Text, nullable=False),
    Column("is_rechosen", Boolean, nullable=False),
    Column("removed_ms", BigInteger, nullable=False),
    *(Column(name, Text, nullable=False) for name in ("holds", "waiting", "approved", "removed")),
)
"""Says how the import of each source goes (`importing.remote.tables.SourceRecord`)."""

source_did = Table(
    "nsync_source_did",
    metadata,
    Column("source", by_bytes(64), primary_key=True),
    Column("scope", by_bytes(255), primary_key=True),
    Column("name", by_bytes(1024), primary_key=True),
    Column("source_scope", String(255), nullable=False),
    Column("did_type", String(1), nullable=False),
    Column("state", String(16)),
    Column("stamp", String(32), nullable=False),
    Column("children", Text, nullable=False),
    Column("files", BigInteger, nullable=False),
    Column("replicas", BigInteger, nullable=False),
    Column("read_ms", BigInteger, nullable=False),
    Column("problem", Text, nullable=False),
)
"""Says when each imported DID was read, and how it was (`importing.remote.tables.SourceDid`)."""
