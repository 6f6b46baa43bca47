"""Chooses what a new changeset depends on (R4.1), and so which stamps it must exceed (R3.7).

That is all that is applied, with one exception: the void part of a log whose stamps are ahead. Such
a part is applied without the wait, since it has no effect. Whoever depended on it would wait too.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, Optional

from sqlalchemy import Connection

from nsync.core.log.branches import OPEN, LogPosition
from nsync.core.log.segment import Dep, decode_header
from nsync.crdt.clock import AHEAD_MS_MAX, Stamp
from nsync.store.logs.branches import Branches, BranchRow
from nsync.store.sql import named_values

_EARLY = "early after "
"""The prefix of a stored value's name. The value tells after which op a branch was applied before
its time. A later manifest can make that part valid again, and it still must not spread."""


class ChangesetEnd(NamedTuple):
    """The end of an applied changeset."""

    position: LogPosition
    dep: Dep
    stamp: Stamp


def note_early(connection: Connection, branch: BranchRow) -> None:
    """Notes that the next changeset of `branch` is applied before its time."""
    if named_values.read(connection, f"{_EARLY}{branch.id}") is None:
        named_values.write(connection, f"{_EARLY}{branch.id}", b"%d" % branch.applied)


def dependable(
    connection: Connection, branches: Branches, positions: Iterable[LogPosition], now_ms: int
) -> list[ChangesetEnd]:
    """Returns for each applied position the last changeset up to it on which one may depend."""
    ends = set()
    for position in positions:
        end = last_end(branches, position)
        while end is not None:
            branch = branches.by_id[end.position.branch]
            last_allowed = _last_dependable_seq(connection, branches, branch, now_ms)
            if end.position.seq <= last_allowed:
                ends.add(end)
                break
            # This may lead into the parent branch, which has a limit of its own.
            end = last_end(branches, LogPosition(branch.id, max(last_allowed, branch.first - 1)))
    return sorted(ends)


def _last_dependable_seq(connection: Connection, branches: Branches, branch: BranchRow, now_ms: int) -> int:
    """Returns OPEN, unless the stamps of `branch` are ahead. Then it returns the last seq that is
    valid, and was not applied before its time."""
    if branch.applied_stamp.ms <= now_ms + AHEAD_MS_MAX:
        return OPEN
    early = named_values.read(connection, f"{_EARLY}{branch.id}")
    return min(branches.counted_until(branch.author)[branch.id], OPEN if early is None else int(early))


def last_end(branches: Branches, position: LogPosition) -> Optional[ChangesetEnd]:
    """Returns the last changeset that ends at or before a stored position; None if none does."""
    branch, seq = branches.by_id[position.branch], position.seq
    # Only a branch that another one continues can be applied up to the middle of a changeset.
    is_continued = any(other.parent == branch.id for other in branches.of(branch.author))
    if seq == branch.applied and branch.head is not None and not is_continued:
        return ChangesetEnd(position, branch.head, branch.applied_stamp)
    while seq >= branch.first:
        row = branches.segment_with(LogPosition(branch.id, seq))
        header = decode_header(row.header)
        if header.commit and header.last == seq:
            return ChangesetEnd(LogPosition(branch.id, seq), Dep(header.author, seq, bytes(row.hash)), header.stamp)
        seq = header.first - 1
    return None if branch.parent is None else last_end(branches, LogPosition(branch.parent, seq))
