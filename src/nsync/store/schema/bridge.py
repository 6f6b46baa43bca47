"""Defines the tables by which the bridge connects the catalogue with Rucio's rows."""

from __future__ import annotations

from sqlalchemy import (
    BigInteger,
    Boolean,
    Column,
    Index,
    LargeBinary,
    String,
    Table,
    Text,
    UniqueConstraint,
    false,
)

from nsync.store.schema.columns import EMPTY, SERIAL, by_bytes, metadata, partial_index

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
"""The names of changed Rucio rows that are not published yet. The triggers of the bridge fill
it (R7.1)."""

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
"""The foreign scopes that have another name in this Rucio
(rucio_access.tables.scope_names)."""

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
"""The names whose files are being uploaded, by Rucio's names, each with its user and its
checksums (web.uploads)."""

upload_part = Table(
    "nsync_upload_part",
    metadata,
    Column("id", String(32), primary_key=True),
    Column("owner", String(255), nullable=False),
    Column("until_ms", BigInteger, nullable=False),
    Column("files", LargeBinary, nullable=False),
)
"""The files of each part of an upload as compressed JSON, so that the last request only names
the parts (web.uploads.reservations). A row without an owner marks a dataset whose upload has not
finished (web.uploads.unfinished)."""

returned = Table(
    "nsync_returned",
    metadata,
    Column("scope", String(255), primary_key=True),
    Column("name", String(1024), primary_key=True),
    Column("rse_id", String(32), primary_key=True),
    sqlite_with_rowid=False,
)
"""Replicas of this instance that a restored database had lost, and peers have sent back, by Rucio's
names (rucio_access.tables.returned)."""

replica_mark = Table(
    "nsync_replica_mark",
    metadata,
    Column("run", String(16), primary_key=True),
    Column("scope", Text, primary_key=True),
    Column("name", Text, primary_key=True),
    Column("rse_id", String(32), primary_key=True),
    Column("rule_id", String(32), primary_key=True),
    Column("word", String(16)),
    Index("nsync_replica_mark_file", "scope", "name"),
)
"""Own replicas that must not be counted on, by Rucio's names
(rucio_access.tables.replica_marks)."""

audit = Table(
    "nsync_audit",
    metadata,
    Column("id", SERIAL, primary_key=True),
    Column("reason", Text, nullable=False),
    Column("scope", String(255)),
    Column("roots", Text),
    Column("rses", Text),
    Column("place", Text),
    Column("kind", String(32), nullable=False, server_default="missed"),
)
"""The audits that are to be done, each with its reason: of everything that may be shared, of
one scope, of all below some DIDs (`roots`), or of the replicas at some RSEs (`rses`). `place` tells
how far an audit has come (rucio_bridge.capture.audit). Programs compare `kind`, not `reason`."""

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
    Column("scope", by_bytes(255)),
    Column("name", by_bytes(1024)),
    Column("kind", String(16), nullable=False, server_default="whole"),
    Column("code", String(32), nullable=False, server_default="local"),
    Column("changeset", String(128), nullable=False, server_default=EMPTY),
    Column("author", Text, nullable=False, server_default=EMPTY),
    Column("withdrawal", Text, nullable=False, server_default=EMPTY),
    Index("nsync_parked_batch", "batch"),
    Index("nsync_parked_cause", "is_cause", "kind", "batch"),
    Index("nsync_parked_did", "scope", "name", **partial_index("name IS NOT NULL")),
    sqlite_with_rowid=False,
)
"""The facts whose entries are not materialised here, by batch (R7.6, rucio_bridge.status.parked).

`is_cause` is set if the fact has a reason of its own, and does not only wait for another one.
`had_row` is set if Rucio had a row for it. `scope` and `name` are filled for DIDs. `batch` is the
name that operators type. `changeset`, `kind` and `author` are the fields of that batch, and `code`
and `withdrawal` those of the reason (store.parked_codes).
"""

unwritten = Table(
    "nsync_unwritten",
    metadata,
    Column("id", SERIAL, primary_key=True),
    Column("key", LargeBinary, nullable=False),
    Column("whole", LargeBinary),
    Column("field", Text, nullable=False),
    Column("reason", Text),
    Column("old_value", LargeBinary),
    Column("is_postponed", Boolean, nullable=False, server_default=false()),
    Index("nsync_unwritten_key", "key"),
)
"""The fields of DIDs whose shared value has changed, and is not in their rows yet. Without a
`reason`, the field waits because its DID is parked (rucio_bridge.status.changed_fields), or with
its PUBLIC state (rucio_bridge.status.waiting_states). `old_value` is a hash of the value that is to
be replaced, if that is known. `is_postponed` marks a PUBLIC state that waits for logs."""

outdated = Table(
    "nsync_outdated",
    metadata,
    Column("scope", by_bytes(255), primary_key=True),
    Column("name", by_bytes(1024), primary_key=True),
    Column("cause", Text, primary_key=True),
    Index("nsync_outdated_cause", "cause"),
    sqlite_with_rowid=False,
)
"""The DIDs whose values or content here are known to be outdated (rucio_bridge.status.outdated).
`cause` is a parked changeset, or empty for a log that lags."""

withheld = Table(
    "nsync_withheld",
    metadata,
    Column("id", SERIAL, primary_key=True),
    Column("key", LargeBinary, nullable=False),
    Column("whole", LargeBinary),
    Column("field", Text, nullable=False),
    Column("code", String(32), nullable=False),
    Column("reason", Text, nullable=False),
    Column("digest", LargeBinary),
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
"""The local containers that keep copies for a rule, each with the DID that the rule was made
for, by Rucio's names (rucio_bridge.incoming.keeping)."""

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
"""Why each file in these containers is kept: which changeset took it out of which
collection."""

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
    Column("scope", by_bytes(255), primary_key=True),
    Column("name", by_bytes(1024), primary_key=True),
    Column("due", BigInteger, nullable=False),
    Column("state", String(16), nullable=False),
    Column("cause", String(32), nullable=False),
    Column("text", Text, nullable=False),
    Column("fix", Text, nullable=False),
    Column("files", BigInteger, nullable=False),
    Column("compared_ms", BigInteger, nullable=False),
    Column("example", Text, nullable=False, server_default=EMPTY),  # also who must act (`Verdict.as_row`)
    Column("is_local", Boolean, nullable=False, server_default=false()),  # unused; a later migration may drop it
    Index("nsync_comparison_due", "compared_ms", **partial_index("due > 0")),
    sqlite_with_rowid=False,
)
"""The public collections, each with the result of its last comparison with what its home
holds. `due` counts the changes since then (store.comparisons)."""

sums = Table(
    "nsync_sum",
    metadata,
    Column("scope", Text, primary_key=True),
    Column("name", Text, primary_key=True),
    Column("start_scope", Text, primary_key=True),
    Column("start_name", Text, primary_key=True),
    Column("due", BigInteger, nullable=False),
    Column("is_changed", Boolean, nullable=False),
    Column("saved_ms", BigInteger, nullable=False),
    Column("rse_ids", Text, nullable=False),
    Column("sums", Text),
    Index("nsync_sum_due", "saved_ms", **partial_index("due > 0")),
)
"""What a collection or an archive holds from one name up to that of its next row
(`rucio_bridge.sums`). Names and their order are those of Rucio's tables. `due` counts the changes
and audits since `sums` were read, and `is_changed` says whether any was a change. `rse_ids` repeats
the RSEs that the sums name."""
