"""Defines the tables of `preservation`: verified files, counted copies and mirrors. Ids of RSEs
have no dashes."""

from __future__ import annotations

from sqlalchemy import BigInteger, Boolean, Column, Index, Integer, String, Table, Text, Uuid, false

from nsync.store.schema.columns import EMPTY, by_bytes, metadata, partial_index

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
    Column("by_run", Text),
    Index("nsync_verified_trouble", "rse_id", **partial_index("trouble IS NOT NULL")),
    Index("nsync_verified_changed", "rse_id", **partial_index("is_changed")),
)
"""How far each dataset is checked at each local RSE, by the common name of its scope.

`latest` is the check that was begun last, and `whole` the last one that left out no file. `trouble`
says why files were left out. `signed_as` is the name of the RSE in the signed result, which is to
be made again while `is_changed`. `by_run` has the check that the workers of each verification
share."""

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
    Column("since_ms", BigInteger, nullable=False, server_default="0"),
    Index("nsync_bad_copy_standing", "standing", "rse_id"),
)
"""The local replicas that were found bad, by Rucio's names, until they are
right again."""

verification = Table(
    "nsync_verify_run",
    metadata,
    Column("key", String(32), primary_key=True),
    Column("command", Text, nullable=False),
    Column("began_ms", BigInteger, nullable=False),
    Column("seen_ms", BigInteger, nullable=False),
    Column("by_reading", Boolean, nullable=False, server_default=false()),
)
"""The verifications that have not ended, each by the digest of what it was asked for."""


# ---- Defines the tables of the counted copies. Scopes have their common names.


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
    Column("spoilt", BigInteger, nullable=False, server_default="0"),
    Index("nsync_dataset_spoilt", "spoilt", **partial_index("spoilt > 0")),
    Index("nsync_dataset_digest", "digest"),
    Index("nsync_dataset_due", "counted_ms", **partial_index("due > 0")),
    Index("nsync_dataset_rare", "copies", "scope", "name"),
    Index("nsync_dataset_reported", "scope", "name", **partial_index("reports IS NOT NULL")),
)
"""Each public dataset and PUBLIC file with its last count. `due` counts the changes since, and
`spoilt` the files of which every available replica was found bad.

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
"""Which datasets each PUBLIC container makes public, by the digests of both."""


# ---- Defines the tables of this instance's mirrors (preservation.mirrors). Scopes have their
# common names. Nothing of them is published.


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
"""What the operator has asked for. `revision` counts how often."""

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
    Column("cause", String(16), nullable=False, server_default=EMPTY),
)
"""For each dataset that a mirror has chosen which rule it has made, or why it has none. Shared
files are those that another dataset of the mirror pays for."""
