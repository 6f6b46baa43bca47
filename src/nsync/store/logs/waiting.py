"""Finds the changesets that are stored and not applied yet, and what each waits for (R4.2-R4.4)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import takewhile
from typing import Any, NamedTuple, Optional

from sqlalchemy import Connection, Row, bindparam, select

from nsync.core.charter.charter import Place
from nsync.core.log.admission import check_deps
from nsync.core.log.branches import LogPosition
from nsync.core.log.segment import (
    CHANGESET_SEGMENTS_MAX,
    Dep,
    Header,
    decode_header,
)
from nsync.crdt.clock import AHEAD_MS_MAX, Stamp
from nsync.store import schema
from nsync.store.logs import read
from nsync.store.logs.branches import Branches, BranchRow
from nsync.store.sql import direct, query_cache
from nsync.store.sql.watch import BY_KEY

PAGE_SEGMENTS = 32
"""How many headers are read ahead."""

_SEGMENT = schema.segment.c
_SEGMENTS = frozenset({schema.segment.name})
_NEXT = (
    select(schema.segment)
    .where(_SEGMENT.branch == bindparam("branch"), _SEGMENT.first > bindparam("after"))
    .order_by(_SEGMENT.first)
    .limit(bindparam("most"))
    .suffix_with(BY_KEY)
)


class StoredChangeset(NamedTuple):
    """The next changeset of a branch, with all its segments."""

    branch: BranchRow
    segments: list[tuple[BranchRow, Header]]
    """Each header with the branch on which it is stored. What was signed before a fork is on the
    parent branch."""

    @property
    def stamp(self) -> Stamp:
        """Returns the stamp of its last segment."""
        return self.segments[-1][1].stamp


class WaitingChangesets:
    """Reads the next changeset of each branch within one transaction."""

    def __init__(self, connection: Connection, branches: Branches) -> None:
        self.connection, self.branches = connection, branches
        self._pages: dict[int, tuple[int, int]] = {}
        """For each branch, after which seq its rows were read last, and how many at most."""

    def complete(self) -> list[StoredChangeset]:
        """Returns the next changeset of each branch, if all its segments are here and none is
        damaged or refused. The oldest comes first, so no author waits longer than the others."""
        changesets = []
        for branch in self.branches.by_id.values():
            if branch.applied >= branch.last or branch.refused is not None:
                continue
            segments = self._waiting_before(branch)
            if segments is None:
                continue
            for header, commits in self._waiting(branch, branch.last):
                segments.append((branch, header))
                if commits:
                    changesets.append(StoredChangeset(branch, segments))
                    break
        return sorted(changesets, key=lambda changeset: (changeset.stamp, changeset.branch.author, changeset.branch.id))

    def _waiting_before(self, branch: BranchRow) -> Optional[list[tuple[BranchRow, Header]]]:
        """Returns the segments that `branch` continues and that are not applied yet: the beginning
        of its next changeset, if the log has forked within that. Returns None if `branch` must
        wait, since they contain a whole changeset, or are refused or damaged."""
        if branch.parent is None or branch.applied >= branch.first:
            return []
        parent, fork_seq = self.branches.by_id[branch.parent], branch.first - 1
        if parent.applied >= fork_seq:
            return []
        before_parent = self._waiting_before(parent)
        on_parent = list(self._waiting(parent, fork_seq))
        if before_parent is None or parent.refused is not None or any(commits for _, commits in on_parent):
            return None
        headers = [header for header, _ in on_parent]
        if not headers or headers[-1].last != fork_seq:
            return None
        return before_parent + [(parent, header) for header in headers]

    def _waiting(self, branch: BranchRow, until: int) -> Iterator[tuple[Header, bool]]:
        """Reads the next segments of `branch` before the first damaged one, and whether each ends a
        changeset."""
        is_damaged = branch.damaged is not None and branch.damaged > branch.applied
        rows = takewhile(
            lambda row: row.last <= until and not (is_damaged and row.first >= branch.damaged), self._rows(branch)
        )
        for row, header in read.check_rows(rows, branch.author, (LogPosition(branch.id, branch.last),), branch.applied):
            self.branches.remember_segment(row)
            yield header, row.commits

    def _rows(self, branch: BranchRow) -> Iterator[Row[Any]]:
        """Reads the rows after what is applied. Many may wait, and most changesets have one
        segment. So the first is read alone, and a transaction that applies it reads ahead."""
        after, most = self._pages.setdefault(branch.id, (branch.applied, 1))
        rows: Sequence[Row[Any]] = [row for row in self._page(branch.id, after, most) if row.first > branch.applied]
        has_next_row = bool(rows) and rows[0].first == branch.applied + 1
        if after != branch.applied and not has_next_row:  # the cached page is used up
            self._pages[branch.id] = (branch.applied, PAGE_SEGMENTS)
            rows = self._page(branch.id, branch.applied, PAGE_SEGMENTS)
        while rows:
            yield from rows
            rows = self._next(branch.id, rows[-1].first, CHANGESET_SEGMENTS_MAX)

    def _page(self, branch: int, after: int, most: int) -> Sequence[Row[Any]]:
        read = partial(self._next, branch, after, most)
        return query_cache.once(self.connection, _SEGMENTS, (_NEXT, branch, after, most), read)

    def _next(self, branch: int, after: int, most: int) -> Sequence[Row[Any]]:
        return direct.rows(self.connection, _NEXT, {"branch": branch, "after": after, "most": most})

    def waits_for(self, changeset: StoredChangeset, now_ms: int) -> Optional[str]:
        """Returns what a complete changeset waits for; None if it can be applied."""
        ahead_ms = changeset.stamp.ms - now_ms
        # A void changeset has no effect, and must not stay a backlog.
        if ahead_ms > AHEAD_MS_MAX and not self._is_void(changeset):
            return f"has a timestamp {ahead_ms} ms ahead of the clock here, and is applied once time has caught up"
        for dep in (dep for _, header in changeset.segments for dep in header.deps):
            if self._find(dep) is None:
                return f"waits for {self.branches.charter.name_of(dep.author)} {dep.seq}, which is not applied here yet"
        return None

    def _is_void(self, changeset: StoredChangeset) -> bool:
        branch, header = changeset.segments[0]
        return not self.branches.counts(LogPosition(branch.id, header.first))

    def check(self, changeset: StoredChangeset) -> list[list[LogPosition]]:
        """Returns the positions that each segment names as its deps. All of them are applied.
        Raises RejectedSegment for deps that no honest author names."""
        if not any(header.deps for _, header in changeset.segments):
            return [[] for _ in changeset.segments]
        branch, header = changeset.segments[0]
        seen = self.branches.closure([LogPosition(branch.id, header.first - 1)])
        deps_by_segment = []
        for _, header in changeset.segments:
            positions = {dep: self._find(dep) for dep in header.deps}
            stamps = {
                dep: self._stamp(position) if position is not None else None for dep, position in positions.items()
            }
            check_deps(header, stamps, lambda dep, positions=positions: has_seen(seen, positions[dep]))  # type: ignore[misc]
            deps = [position for position in positions.values() if position is not None]
            # The next segment has seen these deps too, and must not name them again.
            for other, seq in self.branches.closure(deps).items():
                seen[other] = max(seq, seen.get(other, 0))
            deps_by_segment.append(deps)
        return deps_by_segment

    def _find(self, dep: Dep) -> Optional[LogPosition]:
        return self.branches.find(dep.author, Place(dep.seq, dep.hash))

    def _stamp(self, position: LogPosition) -> Optional[Stamp]:
        """Returns the stamp of the segment that ends at `position`; None if it does not end a
        changeset."""
        branch = self.branches.by_id[position.branch]
        if branch.applied == position.seq and not any(
            (b.parent, b.first) == (position.branch, position.seq + 1) for b in self.branches.of(branch.author)
        ):
            # Only a branch that another one continues can end in the middle of a changeset.
            return branch.applied_stamp
        row = self.branches.segment_with(position)
        return decode_header(row.header).stamp if row.commits else None

    def refuse(self, branch: BranchRow, reason: str) -> None:
        """Marks a branch whose next changeset has a valid signature and still cannot be applied.
        Nothing of the branch is applied from there on."""
        self.branches.change(branch.id, refused=reason)


def has_seen(seen: Mapping[int, int], position: Optional[LogPosition]) -> bool:
    """Tells whether the past `seen` (branch → seq) includes `position`."""
    return position is not None and seen.get(position.branch, 0) >= position.seq
