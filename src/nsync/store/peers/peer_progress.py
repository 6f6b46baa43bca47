"""Compares what a peer has of some logs with what is stored here. It uses the heads that the peer
reported, never counters.

    same       the peer has the same heads
    behind     all its heads are stored here, and it lacks `ops` of these logs
    ahead      it has heads that are not stored here, `ops` further than these
    apart      it has heads that are not stored here, but none is further: another branch of a log
    unknown    it has not reported its heads yet
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple, Optional

from sqlalchemy import Connection

from nsync.core.log.heads import Head, greatest_seqs
from nsync.store.logs import read
from nsync.store.logs.branches import Branches
from nsync.store.logs.progress import LogStatus


class PeerProgress(NamedTuple):
    """Tells how far one peer is with some logs."""

    state: str
    """One of the states above."""
    ops: int = 0
    """How many ops are missing: at the peer if it is behind, here if it is ahead."""


def peer_progress(
    connection: Connection, branches: Branches, authors: Collection[bytes], peer_heads: Optional[Sequence[Head]]
) -> PeerProgress:
    """Compares the logs of `authors` with the heads that a peer reported. `peer_heads` is None if
    it has reported none."""
    if peer_heads is None:
        return PeerProgress("unknown")
    mine = {head for head in read.heads(connection, branches) if head.author in authors}
    theirs = {head for head in peer_heads if head.author in authors}
    if mine == theirs:
        return PeerProgress("same")
    more = read.unknown(connection, branches, theirs)
    if more:
        ops = _beyond(more, mine)
        return PeerProgress("ahead", ops) if ops else PeerProgress("apart")
    return PeerProgress("behind", _beyond(mine, theirs))


def local_progress(logs: Iterable[LogStatus], authors: Collection[bytes], peer_heads: Iterable[Head]) -> PeerProgress:
    """Tells how many ops of the logs of `authors` are missing here, or wait to be applied."""
    ends = greatest_seqs(peer_heads)
    ops = sum(max(log.stored, ends.get(log.author, 0)) - log.applied for log in logs if log.author in authors)
    return PeerProgress("behind", ops) if ops else PeerProgress("same")


def _beyond(heads: Iterable[Head], others: Iterable[Head]) -> int:
    """Returns by how many ops `heads` are further than `others`."""
    ends, other_ends = greatest_seqs(heads), greatest_seqs(others)
    return sum(max(0, seq - other_ends.get(author, 0)) for author, seq in ends.items())
