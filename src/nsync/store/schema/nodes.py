"""Defines the tables in which a node keeps its own values, and its records of peers."""

from __future__ import annotations

from sqlalchemy import (
    BigInteger,
    Boolean,
    Column,
    Integer,
    LargeBinary,
    String,
    Table,
    Text,
)

from nsync.store.schema.columns import EMPTY, metadata

named_value = Table(
    "nsync_kept", metadata, Column("name", String(32), primary_key=True), Column("value", LargeBinary, nullable=False)
)
"""Single named values, such as the secret of the index, the charter in effect, and the branch on
which this database signs. The name of the table has nothing to do with kept copies."""

peer = Table(
    "nsync_peer",
    metadata,
    Column("name", String(32), primary_key=True),
    Column("written_ms", BigInteger, nullable=False),
    Column("contact_ms", BigInteger),
    Column("round_trip_ms", BigInteger),
    Column("offset_ms", BigInteger),
    Column("heads", LargeBinary),
    Column("heads_ms", BigInteger),
    Column("bytes_in", BigInteger, nullable=False),
    Column("bytes_out", BigInteger, nullable=False),
    Column("failures", Integer, nullable=False),
    Column("since_ms", BigInteger),
    Column("next_try_ms", BigInteger),
    Column("reason", Text, nullable=False),
    Column("unreached", Text, nullable=False),
    Column("reset_ms", BigInteger),
    Column("version", String(64)),
    Column("compared", LargeBinary),
    sqlite_with_rowid=False,
)
"""What the node last recorded about each peer (nsync.store.peers.peer_record). `reset_ms` is set if
an operator wants the peer to be tried now."""

node = Table(
    "nsync_node",
    metadata,
    Column("process", String(128), primary_key=True),
    Column("seen_ms", BigInteger, nullable=False),
    Column("ended", Boolean, nullable=False),
    Column("problem", Text, nullable=False),
    Column("key", String(16), nullable=False, server_default=EMPTY),
    Column("key_file", String(16), nullable=False, server_default=EMPTY),
    sqlite_with_rowid=False,
)
"""The nodes that run on this database, or ran last (store.peers.running_nodes)."""
