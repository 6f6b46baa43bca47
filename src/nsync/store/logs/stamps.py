"""Reads the clocks by which stamps are made and judged, and finds the stamps that are ahead (R3.7).

| question | answer |
|---|---|
| When is this signed? | The earlier of two clocks, since only a late stamp blocks a log. |
| Is this stamp wrong? | Only if it is ahead of every clock, since the one here may be behind. |
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from statistics import median_low
from typing import NamedTuple, Optional

from sqlalchemy import BigInteger, Connection, cast, extract, func, literal_column, select

from nsync.core.catalogue.entries import time_of
from nsync.core.charter.charter import Instance
from nsync.core.log.branches import LogPosition
from nsync.core.log.segment import Header, decode_header
from nsync.crdt.clock import AHEAD_MS_MAX, Stamp
from nsync.store.logs.branches import Branches, BranchRow
from nsync.store.peers import peer_table
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.sql import direct
from nsync.store.sql.watch import BY_KEY

CONFIRMS_MS_MAX = 600_000
"""How close to the clock here the last time of the peers must be in order to confirm it."""

_NOW_MS = func.floor(extract("epoch", func.clock_timestamp()) * literal_column("1000"))
_NOW = select(cast(_NOW_MS, BigInteger)).suffix_with(BY_KEY)


def database_ms(connection: Connection) -> Optional[int]:
    """Returns the time of the database's server; None for SQLite, which has the host's clock."""
    if connection.dialect.name != "postgresql":
        return None
    ((now_ms,),) = direct.tuples(connection, _NOW)
    return int(now_ms)


def signing_ms(connection: Connection, now_ms: int) -> int:
    """Returns the earlier of the host's time `now_ms` and that of the database."""
    return min(now_ms, database_ms(connection) or now_ms)


def peers_ms(records: Iterable[PeerRecord]) -> Optional[int]:
    """Returns the median of the times that the peers have reported last. So it is at least that
    late. A wrong clock of the node that wrote the records cancels out."""
    times = [peer.contact_ms + peer.offset_ms for peer in records if peer.contact_ms and peer.offset_ms is not None]
    return median_low(times) if times else None


def latest_ms(connection: Connection, now_ms: int) -> int:
    """Returns the latest time that it may be. The database's clock is left out if the peers confirm
    the host's."""
    theirs = peers_ms(peer_table.load(connection))
    if theirs is not None and abs(theirs - now_ms) <= CONFIRMS_MS_MAX:
        return max(now_ms, theirs)
    return max(now_ms, theirs or 0, database_ms(connection) or 0)


class StampAhead(NamedTuple):
    """Describes the first valid segment of a branch that is stamped too far ahead."""

    instance: str
    position: LogPosition
    """Its first op."""
    stamp: Stamp

    def __str__(self) -> str:
        return f"change {self.position.seq} of {self.instance} has the timestamp {time_of(self.stamp)}"


def ahead_of(branches: Branches, time_ms: int, instance: Optional[Instance] = None) -> list[StampAhead]:
    """Returns what a node with this time would wait for: in the logs of `instance`, or in all."""
    rows = branches.by_id.values() if instance is None else branches.all_of(instance)
    firsts = (_first_after(branches, branch, time_ms + AHEAD_MS_MAX) for branch in rows)
    return sorted(filter(None, firsts), key=lambda ahead: ahead.stamp)


def _first_after(branches: Branches, branch: BranchRow, limit_ms: int) -> Optional[StampAhead]:
    """Bisects the valid part of a branch, whose stamps ascend."""
    if branch.stamp_ms <= limit_ms or branch.refused:
        return None
    first_ahead, low = None, branch.first
    # The search begins at the end: if the last valid stamp is not ahead, one query is enough.
    high = seq = min(branches.whole_until(branch), branches.counted_until(branch.author)[branch.id])
    while low <= high:
        header = header_at(branches, LogPosition(branch.id, seq))
        if header.stamp.ms > limit_ms:
            name = branches.charter.name_of(branch.author)
            first_ahead, high = StampAhead(name, LogPosition(branch.id, header.first), header.stamp), header.first - 1
        else:
            low = header.last + 1
        seq = (low + high) // 2
    return first_ahead


def header_at(branches: Branches, position: LogPosition) -> Header:
    """Returns the header of the stored segment that has the op at `position`."""
    return decode_header(branches.segment_with(position).header)


class StampProblem(NamedTuple):
    """Says what a stamp blocks, and how that ends."""

    text: str
    instance: Optional[str]
    """Who has to replace its key; None if the clock here has to be corrected."""


def problems(connection: Connection, branches: Branches, me: str, now_ms: int, cure: str) -> Iterator[StampProblem]:
    """Yields one problem for each instance with a stamp ahead of the host's time `now_ms`. `cure`
    names what replaces the key of `me`."""
    ahead_of_host = ahead_of(branches, now_ms)
    ahead_of_all_clocks = ahead_of(branches, latest_ms(connection, now_ms)) if ahead_of_host else []
    for name in sorted({ahead.instance for ahead in ahead_of_host}):
        first = next(ahead for ahead in (*ahead_of_all_clocks, *ahead_of_host) if ahead.instance == name)
        finding = f"{first}, which is ahead of the clock here"
        if first not in ahead_of_all_clocks:
            text = (
                f"{finding}. This clock is behind the peers or the database, so changes wait: compare it with the"
                f" correct time. If it is right, the clock of {name} was wrong, and its status says what to do"
            )
            yield StampProblem(text, None)
        elif name == me:
            text = (
                f"{finding}. Until that time no peer applies it or any later change. If the clock here is right, {cure}"
                " publishes these changes again with the right time"
            )
            yield StampProblem(text, name)
        else:
            text = (
                f"{finding}. Until that time it waits here, with all later changes of {name}. If the clock here is"
                f" right, {name} ends this with 'nsync key rotate'"
            )
            yield StampProblem(text, name)
