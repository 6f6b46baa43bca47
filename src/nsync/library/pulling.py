"""Copies logs from one database into another, within one process and without a network."""

from __future__ import annotations

from nsync.errors import RejectedSegment
from nsync.library.database import LibraryDatabase
from nsync.store.peer_log import PeerLog

PULL_BYTES = 8 << 20
"""How many bytes one step of `pull` copies at most."""


def pull(database: LibraryDatabase, source: PeerLog) -> int:
    """Stores and applies the segments of `source` that `database` lacks. Returns how many
    changesets were applied. Raises RejectedSegment."""
    log = database.log
    database.lag_watch.announced = source.heads()
    total = _apply_all(database)
    while lacking := log.unknown(source.heads()):
        database.lag_watch.announced = lacking
        have = {author: log.locator(author) for author in {head.author for head in lacking}}
        frames = [segment.frame for segment in source.segments_after(have, PULL_BYTES)]
        receipt = log.receive(frames, "another store")
        if receipt.invalid:
            raise RejectedSegment("; ".join(text for _, text in receipt.invalid))
        applied = _apply_all(database)
        total += applied
        if not receipt.stored and not applied:
            break
    return total


def _apply_all(database: LibraryDatabase) -> int:
    total = 0
    while applied := database.apply_some():
        total += applied
    return total
