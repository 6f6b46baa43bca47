"""Sums up what each shared dataset, container and archive holds in this Rucio (ADR 37).

These are the *parents*. Their content is cut into ranges of names, and `nsync_sum` has a row for
each range. A change marks one row (`stale`), and the node reads that range again. Completeness,
copies, dataset replicas, the answers to readers and `nsync doctor` add these rows up.

values        what is known of a range
content       reads Rucio's rows; no other code reads all files of a collection for these users
table         marks, loads and saves the rows
summing       answers with stored sums, and reads the ranges that have none
for_readers   does the same without late and hidden links
"""

from nsync.rucio_bridge.sums.content import SPANS, Span, links_sql
from nsync.rucio_bridge.sums.for_readers import ReaderSums
from nsync.rucio_bridge.sums.summing import Renewed, Sums, replica_grants, save_renewed, shared_types
from nsync.rucio_bridge.sums.table import SummedRange, due_parents, parents_at
from nsync.rucio_bridge.sums.values import (
    AVAILABLE,
    NOT_PUBLIC,
    PRIVATE,
    SHOWN,
    SUSPENDED,
    FileSum,
    Placement,
    StoredAt,
    amount_in,
    by_placement,
    distinct_files,
    files_in,
)

__all__ = [
    "AVAILABLE",
    "NOT_PUBLIC",
    "PRIVATE",
    "SHOWN",
    "SPANS",
    "SUSPENDED",
    "FileSum",
    "Placement",
    "ReaderSums",
    "Renewed",
    "Span",
    "StoredAt",
    "SummedRange",
    "Sums",
    "amount_in",
    "by_placement",
    "distinct_files",
    "due_parents",
    "files_in",
    "links_sql",
    "parents_at",
    "replica_grants",
    "save_renewed",
    "shared_types",
]
