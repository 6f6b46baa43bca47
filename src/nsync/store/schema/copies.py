"""Defines the tables of the counted copies (store.copies). Scopes have their common names."""

from __future__ import annotations

from sqlalchemy import BigInteger, Column, Index, Integer, String, Table, Text

from nsync.store.schema.columns import by_bytes, metadata, partial_index

dataset = Table(
    "nsync_dataset",
    metadata,
    Column("scope", by_bytes(255), primary_key=True),
    Column("name", by_bytes(1024), primary_key=True),
    Column("type", String(1), nullable=False),
    Column("digest", String(32), nullable=False),
    Column("home", String(255), nullable=False),
    Column("due", BigInteger, nullable=False),
    Column("counted_ms", BigInteger, nullable=False),
    Column("files", BigInteger, nullable=False),
    Column("bytes", BigInteger, nullable=False),
    Column("copies", Integer, nullable=False),
    Column("holdings", Text, nullable=False),
    Column("reports", Text),
    Index("nsync_dataset_digest", "digest"),
    Index("nsync_dataset_due", "counted_ms", **partial_index("due > 0")),
    Index("nsync_dataset_rare", "copies", "scope", "name"),
    Index("nsync_dataset_reported", "scope", "name", **partial_index("reports IS NOT NULL")),
)
"""Holds each public dataset and PUBLIC file with its last count. `due` counts the changes since.

A PUBLIC container has a row of the type C without numbers: when it is due, its datasets are listed
again."""

dataset_in = Table(
    "nsync_dataset_in",
    metadata,
    Column("container", String(32), primary_key=True),
    Column("dataset", String(32), primary_key=True),
    Index("nsync_dataset_in_dataset", "dataset"),
    sqlite_with_rowid=False,
)
"""Says which datasets each PUBLIC container makes public, by the digests of both."""
