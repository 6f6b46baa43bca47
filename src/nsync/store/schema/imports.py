"""Defines the tables that say what was imported into this Rucio (importing.writer). Nothing
of them is published."""

from __future__ import annotations

from sqlalchemy import BigInteger, Boolean, Column, DateTime, Index, LargeBinary, String, Table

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
"""Holds the items that each source has given. One without a type was removed, and some of its files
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
"""Says what an item has written of itself, and of each DID in it (importing.parts)."""
