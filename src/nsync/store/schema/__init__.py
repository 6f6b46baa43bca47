"""Defines the `nsync_*` tables. They have their own metadata, so Rucio's migrations never see them.

The state is the log with an index (store.catalogue.index). Ops are stored as they came, by branch
and seq. `nsync_about` leads from a key to the ops with statements about it, and slots, claims and
rulings are read through it. So a revocation or a revoked key changes no stored statement, only how
some of them are read. What the catalogue shows is stored too, and updated with each change.

A *branch* is one line of a log. A log has one branch, unless a database was restored or cloned
(core.log.branches). Ids and hashes have 16 bytes.
"""

from nsync.store.schema.bridge import (
    audit,
    comparison,
    expired,
    keeping,
    kept_file,
    lent,
    outbox,
    outdated,
    parked,
    replica_mark,
    returned,
    scope_name,
    shared_scope,
    sums,
    unwritten,
    upload,
    upload_part,
    withdrawn,
    withheld,
)
from nsync.store.schema.catalogue import conflict, did, entry, feed, shared
from nsync.store.schema.columns import metadata
from nsync.store.schema.imports import imported, imported_part, source, source_did
from nsync.store.schema.logs import about, branch, damaged, decider, grant, op, redacted, revocation, segment, step
from nsync.store.schema.nodes import named_value, node, peer
from nsync.store.schema.preservation import bad_copy, dataset, dataset_in, mirror, mirrored, verification, verified
from nsync.store.schema.records import record

TABLES = tuple(metadata.tables)

__all__ = [
    "TABLES",
    "about",
    "audit",
    "bad_copy",
    "branch",
    "comparison",
    "conflict",
    "damaged",
    "dataset",
    "dataset_in",
    "decider",
    "did",
    "entry",
    "expired",
    "feed",
    "grant",
    "imported",
    "imported_part",
    "keeping",
    "kept_file",
    "lent",
    "metadata",
    "mirror",
    "mirrored",
    "named_value",
    "node",
    "op",
    "outbox",
    "outdated",
    "parked",
    "peer",
    "record",
    "redacted",
    "replica_mark",
    "returned",
    "revocation",
    "scope_name",
    "segment",
    "shared",
    "shared_scope",
    "source",
    "source_did",
    "step",
    "sums",
    "unwritten",
    "upload",
    "upload_part",
    "verification",
    "verified",
    "withdrawn",
    "withheld",
]
