"""Reads which DIDs a stretch of the feed of changes names.

The names are sorted, so a task can go on after any name, also in another process.
"""

from __future__ import annotations

from typing import NamedTuple, Optional

from nsync import Did, Namespace

TASK_DIDS_MAX = 200_000
"""How many changed DIDs are sorted in memory. A task ends with the change that passes this number.
If that change alone has as many, everything is compared instead."""


class ChangedDids(NamedTuple):
    """The DIDs that have changed between two cursors."""

    since: str
    until: str
    dids: list[Did]
    collections: list[Did]
    """Those that are collections, or are gone and may have been."""


def read(namespace: Namespace, since: str, until: Optional[str]) -> Optional[ChangedDids]:
    """Reads the feed up to `until`, or else as far as one task can take it. Returns None if the
    feed cannot say what has changed: it was pruned, or the sidecar was restored."""
    dids: set[Did] = set()
    collections: set[Did] = set()
    cursor = since
    for change in namespace.changes(since=since):
        if change.read_all:
            return None
        for count, (did, entry) in enumerate(change.dids("all")):
            if count > TASK_DIDS_MAX:
                return None
            dids.add(did)
            if entry is None or entry.did_type != "FILE":
                collections.add(did)
        cursor = change.cursor
        is_full = until is None and len(dids) > TASK_DIDS_MAX
        if cursor == until or is_full:
            break
    if cursor == since or until not in (None, cursor):
        return None
    return ChangedDids(since, cursor, sorted(dids), sorted(collections))
