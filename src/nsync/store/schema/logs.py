"""Defines the tables of the logs: segments, ops, their index, and what each author had seen."""

from __future__ import annotations

from sqlalchemy import (
    BigInteger,
    Boolean,
    Column,
    Index,
    Integer,
    LargeBinary,
    String,
    Table,
    Text,
)

from nsync.store.schema.columns import ID, SERIAL, by_bytes, metadata, position_columns

branch = Table(
    "nsync_branch",
    metadata,
    Column("id", Integer, primary_key=True, autoincrement=False),
    Column("author", ID, nullable=False),
    Column("parent", Integer),
    Column("first", BigInteger, nullable=False),
    Column("last", BigInteger, nullable=False),
    Column("hash", ID, nullable=False),
    Column("stamp_ms", BigInteger, nullable=False),
    Column("stamp_logical", BigInteger, nullable=False),
    Column("open_segments", Integer, nullable=False),
    Column("applied", BigInteger, nullable=False),
    Column("applied_hash", ID),
    Column("applied_stamp_ms", BigInteger),
    Column("applied_stamp_logical", BigInteger),
    Column("refused", Text),
)
"""The branches of all logs: where each one leaves its parent (after `first` - 1), where it
ends, and how far it is applied (R4.4)."""

segment = Table(
    "nsync_segment",
    metadata,
    Column("arrival", SERIAL, primary_key=True),
    Column("branch", Integer, nullable=False),
    Column("first", BigInteger, nullable=False),
    Column("last", BigInteger, nullable=False),
    Column("hash", ID, nullable=False),
    Column("commits", Boolean, nullable=False),
    Column("size", Integer, nullable=False),
    Column("header", LargeBinary, nullable=False),
    Column("signature", LargeBinary, nullable=False),
    Index("nsync_segment_log", "branch", "first", unique=True),
)
"""Every segment, as it was signed. `arrival` is the order in which the segments came; all except
waiting ones come after their deps. `size` is the size of the segment in bytes."""

op = Table(
    "nsync_op",
    metadata,
    *position_columns(),
    Column("stamp_ms", BigInteger, nullable=False),
    Column("stamp_logical", BigInteger, nullable=False),
    Column("raw", LargeBinary, nullable=False),
    sqlite_with_rowid=False,
)
"""The ops, each as its author encoded it."""

damaged = Table(
    "nsync_damaged",
    metadata,
    Column("branch", Integer, primary_key=True, autoincrement=False),
    Column("first", BigInteger, primary_key=True, autoincrement=False),
    Column("last", BigInteger, nullable=False),
    Column("reason", Text, nullable=False),
    sqlite_with_rowid=False,
)
"""The parts of logs that are not what their author signed, until a peer has sent them again
(store.logs.damage)."""

about = Table(
    "nsync_about",
    metadata,
    Column("node", BigInteger, primary_key=True, autoincrement=False),
    Column("key", BigInteger, primary_key=True, autoincrement=False),
    *position_columns(),
    sqlite_with_rowid=False,
)
"""The index from a key to the applied ops with statements about it
(store.catalogue.index)."""

decider = Table(
    "nsync_decider",
    metadata,
    *position_columns(),
    Column("home", String(32), primary_key=True),
    sqlite_with_rowid=False,
)
"""The applied ops with a statement that another organisation, `home`, decides about. Only
these can change by acknowledgements and revocations. A `*` after its name marks those that need no
acknowledgement."""

step = Table(
    "nsync_step",
    metadata,
    Column("branch", Integer, primary_key=True, autoincrement=False),
    Column("other", Integer, primary_key=True, autoincrement=False),
    Column("position", BigInteger, primary_key=True, autoincrement=False),
    Column("seq", BigInteger, nullable=False),
    Index("nsync_step_seen", "branch", "other", "seq"),
    sqlite_with_rowid=False,
)
"""The pasts of all branches, as the steps by which they grow (crdt.Past): from seq `position`
of `branch` on, `other` is seen up to `seq`."""

grant = Table("nsync_grant", metadata, *position_columns(), sqlite_with_rowid=False)
"""The applied ops that are grants."""

revocation = Table(
    "nsync_revocation",
    metadata,
    *position_columns(),
    Column("grant_segment", ID, nullable=False),
    Column("grant_seq", BigInteger, nullable=False),
    sqlite_with_rowid=False,
)
"""The applied ops that are revocations, each with the segment and the number of its grant."""

redacted = Table(
    "nsync_redacted",
    metadata,
    Column("scope", by_bytes(255), primary_key=True),
    Column("name", by_bytes(1024), primary_key=True),
    Column("statement", LargeBinary, primary_key=True),
    Column("fingerprint", LargeBinary, nullable=False),
    Column("of_keys", LargeBinary),
)
"""The hashes of the values that redactions have removed from the logs here, by the DID and the
statement (store.redaction.fingerprints). They are never sent."""
