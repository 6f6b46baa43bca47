"""Defines the tables of this instance's mirrors (preservation.mirrors). Scopes have their common
names. Nothing of them is published."""

from __future__ import annotations

from sqlalchemy import BigInteger, Boolean, Column, Integer, String, Table, Text, Uuid

from nsync.store.schema.columns import by_bytes, metadata

mirror = Table(
    "nsync_mirror",
    metadata,
    Column("name", by_bytes(64), primary_key=True),
    Column("choice", Text, nullable=False),
    Column("rse_expression", Text, nullable=False),
    Column("account", String(255), nullable=False),
    Column("activity", String(255)),
    Column("budget", BigInteger),
    Column("is_rare_first", Boolean, nullable=False),
    Column("is_ending", Boolean, nullable=False),
    Column("revision", Integer, nullable=False),
)
"""Holds what the operator has asked for. `revision` counts how often."""

mirrored = Table(
    "nsync_mirrored",
    metadata,
    Column("mirror", by_bytes(64), primary_key=True),
    Column("scope", by_bytes(255), primary_key=True),
    Column("name", by_bytes(1024), primary_key=True),
    Column("state", String(16), nullable=False),
    Column("files", BigInteger, nullable=False),
    Column("bytes", BigInteger, nullable=False),
    Column("shared_files", BigInteger, nullable=False),
    Column("shared_bytes", BigInteger, nullable=False),
    Column("rule_id", Uuid(as_uuid=False)),
    Column("is_made_locked", Boolean, nullable=False),
    Column("why", Text, nullable=False),
)
"""Says for each dataset that a mirror has chosen which rule it has made, or why it has none. Shared
files are those that another dataset of the mirror pays for."""
