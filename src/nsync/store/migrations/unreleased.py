"""Recognises nsync tables from before release 0.2.0, which cannot be upgraded.

Their revisions were counted from 0001 to 0006, and 0.2.0 began to count again. So the number in the
version table does not tell them from the tables of a release. Their columns do.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from typing import Optional

COUNTED_TWICE = ("0002", "0003", "0004", "0005", "0006")
"""Holds the revisions that tables from before 0.2.0 may have, beside 0001."""

ADDED_BY_0002 = "nsync_comparison"
"""Holds a table that no nsync before 0.2.0 had."""

COLUMNS_OF_0001 = {
    "nsync_about": "node key branch seq",
    "nsync_audit": "id reason scope roots rses place",
    "nsync_branch": (
        "id author parent first last hash stamp_ms stamp_logical open_segments"
        " applied applied_hash applied_stamp_ms applied_stamp_logical refused"
    ),
    "nsync_conflict": "id key whole rule winner loser resolve stamps",
    "nsync_damaged": "branch first last reason",
    "nsync_decider": "branch seq home",
    "nsync_did": "scope name type branch seq",
    "nsync_entry": "key whole kind scope entry",
    "nsync_grant": "branch seq",
    "nsync_kept": "name value",
    "nsync_lent": "rse_id",
    "nsync_node": "process seen_ms ended problem",
    "nsync_op": "branch seq stamp_ms stamp_logical raw",
    "nsync_outbox": "id kind a b c d",
    "nsync_parked": "key whole batch reason is_cause since_ms had_row scope name",
    "nsync_peer": (
        "name written_ms contact_ms round_trip_ms offset_ms heads heads_ms"
        " bytes_in bytes_out failures since_ms next_try_ms reason unreached reset_ms"
    ),
    "nsync_returned": "scope name rse_id",
    "nsync_revocation": "branch seq grant_segment grant_seq",
    "nsync_scope_name": "scope local",
    "nsync_segment": "arrival branch first last hash commits size header signature",
    "nsync_shared_scope": "scope",
    "nsync_step": "branch other position seq",
    "nsync_upload": "scope name rse_id owner adler32 md5 until_ms",
}
"""Holds the columns of release 0.2.0, by table. They never change."""


def is_unreleased(revision: Optional[str], columns: Mapping[str, Set[str]]) -> bool:
    """Tells whether tables are from before 0.2.0. `revision` is the one that they have stored, and
    `columns` has the columns of each nsync table."""
    if revision in COUNTED_TWICE:
        return ADDED_BY_0002 not in columns
    if revision == "0001" or (revision is None and columns.keys() & COLUMNS_OF_0001.keys()):
        return any(not set(names.split()) <= columns.get(table, set()) for table, names in COLUMNS_OF_0001.items())
    return False
