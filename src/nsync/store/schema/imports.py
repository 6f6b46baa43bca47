"""Defines the tables that say what was imported into this Rucio (importing.writer). Nothing
of them is published."""

from __future__ import annotations

from sqlalchemy import BigInteger, Boolean, Column, DateTime, Index, Integer, LargeBinary, String, Table, Text

from nsync.store.schema.columns import SERIAL, by_bytes, metadata

imported = Table(
    "nsync_imported",
    metadata,
    Column("id", SERIAL, primary_key=True),
    Column("source", String(255), nullable=False),
    Column("scope", by_bytes(255), nullable=False),
    Column("name", by_bytes(1024), nullable=False),
    Column("type", String(1)),
    Index("nsync_imported_did", "scope", "name", unique=True),
)
"""The items that each source has given. One without a type was removed, and some of its files
had to stay."""

imported_part = Table(
    "nsync_imported_part",
    metadata,
    Column("scope", by_bytes(255), primary_key=True),
    Column("name", by_bytes(1024), primary_key=True),
    Column("item", BigInteger, primary_key=True, autoincrement=False),
    Column("is_listed", Boolean, nullable=False),
    Column("is_attached", Boolean, nullable=False),
    Column("since", DateTime, nullable=False),
    Column("stated", LargeBinary, nullable=False),
    Index("nsync_imported_part_item", "item"),
)
"""What an item has written of itself, and of each DID in it (importing.writer.parts). Of
documents and JSON values it has only hashes."""


# ---- Defines the tables of the other Rucios that this instance imports (importing.remote).
# Nothing of them is published, and they hold no credential.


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
"""How the import of each source goes (`importing.remote.tables.SourceRecord`)."""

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
"""When each imported DID was read, and how it was (`importing.remote.tables.SourceDid`)."""
