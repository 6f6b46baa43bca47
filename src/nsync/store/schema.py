"""Defines the `nsync_*` tables. They have their own metadata, so Rucio's migrations never see them.

The state is the log with an index (docs/developer/adr/0009). Ops are stored as they came, by branch
and seq. `nsync_about` leads from a key to the ops with statements about it, and slots, claims and
rulings are read through it. So a revocation or a closed key changes no stored statement, only how
some of them are read. What the catalogue shows is stored too, and updated with each change.

A *branch* is one line of a log. A log has one branch, unless a database was restored or cloned
(core.log.branches). Ids and hashes have 16 bytes.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy import (
    DDL,
    BigInteger,
    Boolean,
    Column,
    Index,
    Integer,
    LargeBinary,
    MetaData,
    String,
    Table,
    Text,
    UniqueConstraint,
    column,
    event,
    table,
    text,
)

metadata = MetaData()

ID = LargeBinary(16)
SERIAL = BigInteger().with_variant(Integer, "sqlite")  # SQLite numbers rows only by an INTEGER primary key

WAITING, APPLIED, REFUSED = "W", "A", "R"


def _by_bytes(chars: int) -> String:
    """Returns the type of a text that each database orders in the same way: by the bytes of
    UTF-8."""
    return String(chars).with_variant(String(chars, collation="C"), "postgresql")


def _where(condition: str) -> dict[str, Any]:
    """Returns the options of an index that has only some rows of its table."""
    return {f"{dialect}_where": text(condition) for dialect in ("postgresql", "sqlite")}


def _dot() -> tuple[Column[int], Column[int]]:
    return (
        Column("branch", Integer, primary_key=True, autoincrement=False),
        Column("seq", BigInteger, primary_key=True, autoincrement=False),
    )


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
"""The branches of all logs: where each one leaves its parent (after `first` - 1), where it ends,
and how far it is applied (R4.4)."""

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
    *_dot(),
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
    *_dot(),
    sqlite_with_rowid=False,
)
"""The index from a key to the applied ops with statements about it (store.catalogue.index)."""

decider = Table(
    "nsync_decider",
    metadata,
    *_dot(),
    Column("home", String(32), primary_key=True),
    sqlite_with_rowid=False,
)
"""The applied ops with a statement that another organisation, `home`, decides about. Only these can
change by acknowledgements and revocations."""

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
"""The pasts of all branches, as the steps by which they grow (crdt.Past): from seq `position` of
`branch` on, `other` is seen up to `seq`."""

grant = Table("nsync_grant", metadata, *_dot(), sqlite_with_rowid=False)
"""The applied ops that are grants."""

revocation = Table(
    "nsync_revocation",
    metadata,
    *_dot(),
    Column("grant_segment", ID, nullable=False),
    Column("grant_seq", BigInteger, nullable=False),
    sqlite_with_rowid=False,
)
"""The applied ops that are revocations, each with the segment and the number of its grant."""

kept = Table(
    "nsync_kept", metadata, Column("name", String(32), primary_key=True), Column("value", LargeBinary, nullable=False)
)
"""Single named values, such as the secret of the index, the charter in force, and the branch on
which this database signs."""

entry = Table(
    "nsync_entry",
    metadata,
    Column("key", LargeBinary, primary_key=True),
    Column("whole", LargeBinary),
    Column("kind", Integer, nullable=False),
    Column("scope", _by_bytes(255)),
    Column("entry", LargeBinary, nullable=False),
    Index("nsync_entry_scope", "scope", **_where("scope IS NOT NULL")),
    sqlite_with_rowid=False,
)
"""The catalogue: what is shown of each fact, by key (store.sql.long_keys). `scope` is filled for
scopes. What a sheet says about packed files has no entries (`did`)."""

did = Table(
    "nsync_did",
    metadata,
    Column("scope", _by_bytes(255), primary_key=True),
    Column("name", _by_bytes(1024), primary_key=True),
    Column("type", String(1)),
    Column("branch", Integer),
    Column("seq", BigInteger),
    Index("nsync_did_collection", "scope", "name", **_where("type IN ('C', 'D')")),
    sqlite_with_rowid=False,
)
"""Every DID that a statement names, to find DIDs by name and to join Rucio's tables. `type` is
filled for those that the catalogue shows.

`branch` and `seq` are filled for packed files: all that is shown of them stands in one op of a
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
"""The statements that a rule of the catalogue has overruled."""

outbox = Table(
    "nsync_outbox",
    metadata,
    Column("id", SERIAL, primary_key=True),
    Column("kind", String(16), nullable=False),
    Column("a", String(1024)),
    Column("b", String(1024)),
    Column("c", String(1024)),
    Column("d", String(1024)),
)
"""The names of changed Rucio rows that are not published yet. The triggers of the bridge fill it
(R7.1)."""

shared_scope = Table(
    "nsync_shared_scope", metadata, Column("scope", String(255), primary_key=True), sqlite_with_rowid=False
)
"""The scopes that this instance shares. The triggers read it."""

scope_name = Table(
    "nsync_scope_name",
    metadata,
    Column("scope", String(255), primary_key=True),
    Column("local", String(255), nullable=False),
    UniqueConstraint("local", name="nsync_scope_name_local"),
    sqlite_with_rowid=False,
)
"""The foreign scopes that have another name in this Rucio (rucio_bridge.tables.scope_names)."""

lent = Table("nsync_lent", metadata, Column("rse_id", String(32), primary_key=True), sqlite_with_rowid=False)
"""The RSEs whose replicas this instance shares, by their ids without dashes
(rucio_bridge.capture.shared_rses)."""

upload = Table(
    "nsync_upload",
    metadata,
    Column("scope", String(255), primary_key=True),
    Column("name", String(1024), primary_key=True),
    Column("rse_id", String(32), nullable=False),
    Column("owner", String(255), nullable=False),
    Column("adler32", String(8), nullable=False),
    Column("md5", String(32), nullable=False),
    Column("until_ms", BigInteger, nullable=False),
    sqlite_with_rowid=False,
)
"""The names whose files are being uploaded, by Rucio's names, each with its user and its checksums
(web.uploads)."""

returned = Table(
    "nsync_returned",
    metadata,
    Column("scope", String(255), primary_key=True),
    Column("name", String(1024), primary_key=True),
    Column("rse_id", String(32), primary_key=True),
    sqlite_with_rowid=False,
)
"""Replicas of this instance that a restored database had lost, and peers have sent back, by Rucio's
names (rucio_bridge.returned)."""

audit = Table(
    "nsync_audit",
    metadata,
    Column("id", SERIAL, primary_key=True),
    Column("reason", Text, nullable=False),
    Column("scope", String(255)),
    Column("roots", Text),
    Column("rses", Text),
    Column("place", Text),
)
"""The audits that are to be done, each with its reason: of everything that may be shared, of one
scope, of all below some DIDs (`roots`), or of the replicas at some RSEs (`rses`). `place` tells how
far an audit has come (rucio_bridge.capture.audit)."""

parked = Table(
    "nsync_parked",
    metadata,
    Column("key", LargeBinary, primary_key=True),
    Column("whole", LargeBinary),
    Column("batch", String(128), nullable=False),
    Column("reason", Text, nullable=False),
    Column("is_cause", Boolean, nullable=False),
    Column("since_ms", BigInteger, nullable=False),
    Column("had_row", Boolean, nullable=False),
    Column("scope", _by_bytes(255)),
    Column("name", _by_bytes(1024)),
    Index("nsync_parked_batch", "batch"),
    Index("nsync_parked_did", "scope", "name", **_where("name IS NOT NULL")),
    sqlite_with_rowid=False,
)
"""The facts whose entries are not materialised here, by batch (R7.6, rucio_bridge.parked).

`is_cause` is set if the fact has a reason of its own, and does not only wait for another one.
`had_row` is set if Rucio had a row for it. `scope` and `name` are filled for DIDs.
"""

HIDDEN = "hidden: "
"""Begins the name of the batch of a DID that the operator hides here. No changeset has such a
name."""

unwritten = Table(
    "nsync_unwritten",
    metadata,
    Column("id", SERIAL, primary_key=True),
    Column("key", LargeBinary, nullable=False),
    Column("whole", LargeBinary),
    Column("field", Text, nullable=False),
    Column("reason", Text),
    Index("nsync_unwritten_key", "key"),
)
"""The fields of DIDs whose shared value has changed, and is not in their rows yet. Without a
`reason`, the field waits because its DID is parked (rucio_bridge.materialise.changed_fields)."""

withheld = Table(
    "nsync_withheld",
    metadata,
    Column("id", SERIAL, primary_key=True),
    Column("key", LargeBinary, nullable=False),
    Column("whole", LargeBinary),
    Column("field", Text, nullable=False),
    Column("code", String(32), nullable=False),
    Column("reason", Text, nullable=False),
    Index("nsync_withheld_key", "key"),
    Index("nsync_withheld_code", "code"),
)
"""The facts and fields that this Rucio holds for shared data, and that cannot be shared
(store.withheld)."""

expired = Table(
    "nsync_expired",
    metadata,
    Column("scope", String(255), primary_key=True),
    Column("name", String(1024), primary_key=True),
    Column("child_scope", String(255), primary_key=True),
    Column("child_name", String(1024), primary_key=True),
)
"""What the undertaker has taken out of closed collections, by Rucio's names
(rucio_bridge.completeness.losses)."""

keeping = Table(
    "nsync_keeping",
    metadata,
    Column("container", String(255), primary_key=True),
    Column("scope", String(255), nullable=False),
    Column("name", String(1024), nullable=False),
)
"""The local containers that keep copies for a rule, each with the DID that the rule was made for,
by Rucio's names (rucio_bridge.keeping)."""

kept_file = Table(
    "nsync_kept_file",
    metadata,
    Column("scope", String(255), primary_key=True),
    Column("name", String(1024), primary_key=True),
    Column("from_scope", String(255), nullable=False),
    Column("from_name", String(1024), nullable=False),
    Column("changeset", String(128), nullable=False),
    Column("since_ms", BigInteger, nullable=False),
)
"""Why each file in these containers is kept: which changeset took it out of which collection."""

withdrawn = Table(
    "nsync_withdrawn",
    metadata,
    Column("scope", String(255), primary_key=True),
    Column("name", String(1024), primary_key=True),
    Column("since_ms", BigInteger, nullable=False),
)
"""The DIDs that the operator has taken out of the shared namespace (store.withdrawn)."""

comparison = Table(
    "nsync_comparison",
    metadata,
    Column("scope", _by_bytes(255), primary_key=True),
    Column("name", _by_bytes(1024), primary_key=True),
    Column("due", BigInteger, nullable=False),
    Column("state", String(16), nullable=False),
    Column("cause", String(32), nullable=False),
    Column("text", Text, nullable=False),
    Column("fix", Text, nullable=False),
    Column("files", BigInteger, nullable=False),
    Column("compared_ms", BigInteger, nullable=False),
    Index("nsync_comparison_due", "compared_ms", **_where("due > 0")),
    sqlite_with_rowid=False,
)
"""The public collections, each with the result of its last comparison with what its home holds.
`due` counts the changes since then (store.comparisons)."""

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
"""What the node last recorded about each peer (core.log.heads.PeerRecord). `reset_ms` is set if an
operator wants the peer to be tried now."""

node = Table(
    "nsync_node",
    metadata,
    Column("process", String(128), primary_key=True),
    Column("seen_ms", BigInteger, nullable=False),
    Column("ended", Boolean, nullable=False),
    Column("problem", Text, nullable=False),
    sqlite_with_rowid=False,
)
"""The nodes that run on this database, or ran last (store.reports.running_nodes)."""

TABLES = tuple(metadata.tables)

_SCOPES = """
FROM nsync_entry e{} WHERE e.scope IS NOT NULL AND NOT EXISTS (SELECT 1 FROM nsync_parked p WHERE p.key = e.key)"""
_DIDS = """
FROM nsync_did e{} WHERE e.type IS NOT NULL
AND NOT EXISTS (SELECT 1 FROM nsync_parked p WHERE p.scope = e.scope AND p.name = e.name)"""
_RENAMED = " JOIN nsync_scope_name n ON n.scope = e.scope"
_NOT_RENAMED = "\nAND NOT EXISTS (SELECT 1 FROM nsync_scope_name n WHERE n.scope = e.scope)"
_SHARED = f"""
{{create}} nsync_shared (kind, scope, name) AS
SELECT 1, e.scope, NULL{_SCOPES.format("")}{_NOT_RENAMED}
UNION ALL
SELECT 1, n.local, NULL{_SCOPES.format(_RENAMED)}
UNION ALL
SELECT 2, e.scope, e.name{_DIDS.format("")}{_NOT_RENAMED}
UNION ALL
SELECT 2, n.local, e.name{_DIDS.format(_RENAMED)}
UNION ALL
SELECT 5, NULL, rse_id FROM nsync_lent
"""
_CREATE = {"sqlite": "CREATE VIEW IF NOT EXISTS", "postgresql": "CREATE OR REPLACE VIEW"}
for _dialect, _create in _CREATE.items():
    _ddl = DDL(_SHARED.format(create=_create)).execute_if(dialect=_dialect)  # type: ignore[no-untyped-call]
    event.listen(metadata, "after_create", _ddl)
event.listen(metadata, "before_drop", DDL("DROP VIEW IF EXISTS nsync_shared"))  # type: ignore[no-untyped-call]

shared = table("nsync_shared", column("kind"), column("scope"), column("name"))
"""The view of what everybody in the federation may see here, by Rucio's own names: scopes, DIDs,
and the ids of lent RSEs. It leaves out what is parked, since a private DID may have the same
name."""
