"""Defines the tables of `nsync verify` (preservation.verify). Ids of RSEs have no dashes."""

from __future__ import annotations

from sqlalchemy import BigInteger, Boolean, Column, Index, String, Table, Text

from nsync.store.schema.columns import by_bytes, metadata, partial_index

verified = Table(
    "nsync_verified",
    metadata,
    Column("scope", by_bytes(255), primary_key=True),
    Column("name", by_bytes(1024), primary_key=True),
    Column("rse_id", String(32), primary_key=True),
    Column("tried_ms", BigInteger, nullable=False),
    Column("latest", Text),
    Column("whole", Text),
    Column("trouble", Text),
    Column("signed_as", String(255)),
    Column("is_changed", Boolean, nullable=False),
    Index("nsync_verified_trouble", "rse_id", **partial_index("trouble IS NOT NULL")),
    Index("nsync_verified_changed", "rse_id", **partial_index("is_changed")),
)
"""Holds how far each public dataset is checked at each local RSE, by the common name of its scope.

`latest` is the check that was begun last, and `whole` the last one that left out no file. `trouble`
says why files were left out. `signed_as` is the name of the RSE in the signed result, which is to
be made again while `is_changed`."""

bad_copy = Table(
    "nsync_bad_copy",
    metadata,
    Column("rse_id", String(32), primary_key=True),
    Column("scope", by_bytes(255), primary_key=True),
    Column("name", by_bytes(1024), primary_key=True),
    Column("finding", String(16), nullable=False),
    Column("standing", String(16), nullable=False),
    Column("text", Text, nullable=False),
    Column("why", Text, nullable=False),
    Column("also_bad", Text, nullable=False),
    Column("checked_ms", BigInteger, nullable=False),
    Index("nsync_bad_copy_standing", "standing", "rse_id"),
)
"""Holds the local replicas that were found missing or damaged, by Rucio's names, until they are
right again."""

verify_run = Table(
    "nsync_verify_run",
    metadata,
    Column("key", String(32), primary_key=True),
    Column("command", Text, nullable=False),
    Column("began_ms", BigInteger, nullable=False),
    Column("seen_ms", BigInteger, nullable=False),
)
"""Holds the runs that have not ended, each by the digest of what it was asked for."""
