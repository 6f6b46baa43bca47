"""Stores new segments. What is stored is durable, but not applied yet (R4.2-R4.4).

`decode_batch` does the expensive checks without the database. Then `SegmentWriter` finds the branch
that each segment continues. If another segment already follows at that position, the new one begins
a branch of its own. The branch that this database signs on has only its own segments: what others
send begins another branch, even where it continues the same segment (R4.5).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Optional

from sqlalchemy import Connection, func, insert, select

from nsync.common.failpoints import failpoint
from nsync.core.charter.charter import Charter, Verify, organisation_of, redactions_in
from nsync.core.log.admission import admit, check_segment
from nsync.core.log.branches import BRANCHES_MAX, Branch, LogPosition, path_to
from nsync.core.log.heads import Receipt, Refusal, RefusalCode
from nsync.core.log.segment import CHANGESET_SEGMENTS_MAX, EMPTY, NO_HASH, Segment, Tip, decode_frame, decode_header
from nsync.core.namespace.ops import numbered
from nsync.crdt.clock import Stamp
from nsync.errors import RejectedSegment
from nsync.store import schema
from nsync.store.logs.branches import Branches, BranchRow
from nsync.store.sql.bound_rows import is_among
from nsync.store.sql.bulk_insert import RowValues, bulk_insert
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import chunks
from nsync.store.sql.sequences import insert_numbered

WAITING_SEGMENTS_MAX = 1024
"""How many segments of one branch may be stored and not applied yet. This is room for four
changesets of the largest size."""

_SEGMENT, _BRANCH = schema.segment.c, schema.branch.c
SEGMENT_COLUMNS = ("branch", "first", "last", "hash", "commits", "size", "header", "signature")
OP_COLUMNS = ("branch", "seq", "stamp_ms", "stamp_logical", "raw")


class _AcceptedLater(RejectedSegment):
    """Reports a segment that is refused now, and may be accepted later."""

    def __init__(self, code: RefusalCode, text: str) -> None:
        super().__init__(text)
        self.code = code


@collector_paused()
def decode_batch(frames: Sequence[bytes], charter: Charter, verify: Verify) -> tuple[list[Segment], list[Refusal]]:
    """Returns the segments of `frames` that pass every check that needs no database, and a refusal
    for each other frame."""
    segments, refusals = [], []
    for frame in frames:
        try:
            segment = decode_frame(frame, redactions_in(charter).in_effect)
            check_segment(segment, charter, verify)
            segments.append(segment)
        except RejectedSegment as error:
            refusals.append(Refusal(RefusalCode.INVALID, str(error)))
    return segments, refusals


def rows_of(branch: int, segment: Segment) -> tuple[RowValues, list[RowValues]]:
    """Returns the rows of a segment on a branch: one with the SEGMENT_COLUMNS, and one for each op
    with the OP_COLUMNS."""
    header = segment.header
    size = len(segment.header_bytes) + sum(map(len, segment.ops)) + 4 * len(segment.ops)
    row = (
        branch,
        header.first,
        header.last,
        segment.hash,
        header.commit,
        size,
        segment.header_bytes,
        segment.signature,
    )
    return row, [(branch, seq, *header.stamp, raw) for seq, raw in numbered(segment.ops, header.first, header.n)]


def tip_at(connection: Connection, branches: Mapping[int, Branch], end: LogPosition) -> Tip:
    """Returns the end of the log at `end`, as the next segment must continue it."""
    tip: Optional[Tip] = None
    open_segments = 0
    # The last segment gives the tip. The walk goes on backwards to the last commit, to count the
    # segments of an unfinished changeset.
    for part in reversed(path_to(branches, end)):
        query = select(_SEGMENT.last, _SEGMENT.hash, _SEGMENT.header, _SEGMENT.commits)
        query = query.where(_SEGMENT.branch == part.branch, _SEGMENT.first <= part.seq).order_by(_SEGMENT.first.desc())
        for row in connection.execute(query.limit(CHANGESET_SEGMENTS_MAX + 1)):
            tip = tip or Tip(row.last, row.hash, decode_header(row.header).stamp, 0)
            if row.commits:
                return tip._replace(open_segments=open_segments)
            open_segments += 1
    return EMPTY if tip is None else tip._replace(open_segments=open_segments)


class _GrowingBranch:
    """The state of a branch while segments are added to it."""

    def __init__(self, id: int, author: bytes, parent: Optional[int], first: int, tip: Tip) -> None:
        self.id, self.author, self.parent, self.first, self.tip = id, author, parent, first, tip
        self.applied = first - 1
        self.refused: Optional[str] = None
        self.new = self.moved = True

    @classmethod
    def of(cls, row: BranchRow) -> _GrowingBranch:
        """Returns the state of a stored branch."""
        tip = Tip(row.last, row.hash, Stamp(row.stamp_ms, row.stamp_logical), row.open_segments)
        branch = cls(row.id, row.author, row.parent, row.first, tip)
        branch.applied, branch.refused, branch.new, branch.moved = row.applied, row.refused, False, False
        return branch


class SegmentWriter:
    """Stores one batch of segments."""

    def __init__(self, connection: Connection, branches: Branches) -> None:
        self._connection = connection
        self._stored = branches
        self._branches: dict[bytes, list[_GrowingBranch]] = {}
        self._own: dict[bytes, Optional[int]] = {}
        self._segments: list[RowValues] = []
        self._unwritten: Counter[int] = Counter()
        """How many of `_segments` each branch has."""
        self._ops: list[RowValues] = []
        self._new: set[bytes] = set()
        self._next_id = max(branches.by_id, default=0) + 1

    @collector_paused()
    def store(self, segments: Sequence[Segment]) -> Receipt:
        """Stores those of `segments` that continue their logs. `decode_batch` must have checked
        them. Known segments do not count."""
        stored_hashes = self._stored_hashes(segments)
        refused_authors: set[bytes] = set()
        refusals = []
        for segment in segments:
            author = segment.header.author
            if segment.hash in stored_hashes or segment.hash in self._new or author in refused_authors:
                continue
            try:
                self._append(segment)
            except RejectedSegment as error:
                # Its later segments in this batch would only report the gap that this one leaves.
                refused_authors.add(author)
                instance = self._stored.charter.by_author(author)
                code = error.code if isinstance(error, _AcceptedLater) else RefusalCode.INVALID
                name = instance.name if instance is not None else author.hex()[:12]
                refusals.append(Refusal(code, f"{name}: {error}"))
        self.flush()
        return Receipt(len(self._new), tuple(refusals))

    def add(self, segment: Segment) -> int:
        """Stores one segment of this instance's own log, and returns its branch. Raises
        RejectedSegment by the same rules as for others."""
        branch = self._own[segment.header.author] = self._append(segment, is_own=True).id
        self._write_rows()  # a changeset can have 256 MiB
        return branch

    def flush(self) -> None:
        """Writes all that was added."""
        self._write_rows()
        failpoint("intake-ops-written")
        for branches in self._branches.values():
            for branch in branches:
                self._write_branch(branch)

    # ---- one segment

    def _append(self, segment: Segment, is_own: bool = False) -> _GrowingBranch:
        """Adds a segment to the branch that it continues, in memory. Raises RejectedSegment if it
        does not continue it rightly, or if too many segments wait there."""
        branch = self._continued(segment, is_own)
        waiting = self._unwritten[branch.id] + self._count_waiting(branch)
        if waiting >= WAITING_SEGMENTS_MAX:
            refused = self._why_refused(branch)
            if refused is not None:
                raise RejectedSegment(f"{segment} continues what is refused here: {refused}")
            raise _AcceptedLater(
                RefusalCode.NO_ROOM,
                f"{segment}: {waiting} segments of its author wait here already; it is accepted once they are applied",
            )
        branch.tip = admit(segment, branch.tip)
        branch.moved = True
        self._new.add(segment.hash)
        row, ops = rows_of(branch.id, segment)
        self._segments.append(row)
        self._unwritten[branch.id] += 1
        self._ops += ops
        return branch

    def _continued(self, segment: Segment, is_own: bool) -> _GrowingBranch:
        """Returns the branch that `segment` continues, or a new one if another segment already
        follows there. Raises RejectedSegment for a gap, or for too many branches."""
        header = segment.header
        branches = self._branches_of(header.author)
        for branch in branches:
            # What this database signs never shares a branch with what it receives (R4.5).
            is_own_branch = branch.id == self._own[header.author]
            if branch.tip.hash == header.prev and is_own_branch == is_own:
                return branch

        fork = self._fork_position(segment, branches)
        if not is_own and len(branches) >= BRANCHES_MAX and not self._is_seen_elsewhere(segment):
            raise RejectedSegment(
                f"{segment}: its author's log has {BRANCHES_MAX} branches here already; its organisation has to replace"
                " the key"
            )
        if fork is None:
            parent, tip = None, EMPTY
        else:
            parent, tip = fork.branch, tip_at(self._connection, {branch.id: branch for branch in branches}, fork)
        admit(segment, tip)  # a refused segment begins no branch
        return self._begin_branch(header.author, parent, header.first, tip)

    def _fork_position(self, segment: Segment, branches: Sequence[_GrowingBranch]) -> Optional[LogPosition]:
        """Returns the end of the stored segment that `segment` continues; None if it begins a log.
        Raises RejectedSegment if that one is not here."""
        header = segment.header
        if header.prev == NO_HASH and header.first == 1:
            return None
        position = self._find(branches, header.first - 1, header.prev)
        if position is None:
            last_seq = max((branch.tip.seq for branch in branches), default=0)
            raise _AcceptedLater(
                RefusalCode.GAP,
                f"{segment}: a gap: it continues a segment that is not here; the log here ends at {last_seq}",
            )
        return position

    def _is_seen_elsewhere(self, segment: Segment) -> bool:
        """Tells whether another organisation has seen this segment, or one after it: a segment of
        that organisation waits here for it (R4.6)."""
        author, charter = segment.header.author, self._stored.charter
        self._write_rows()
        query = (
            select(_SEGMENT.header)
            .join(schema.branch, _BRANCH.id == _SEGMENT.branch)
            .where(_SEGMENT.first > _BRANCH.applied)
        )
        for header in map(decode_header, self._connection.execute(query.where(_BRANCH.author != author)).scalars()):
            if organisation_of(charter.name_of(header.author)) == organisation_of(charter.name_of(author)):
                continue
            for dep in header.deps:
                may_need_it = dep.author == author and dep.seq >= segment.header.last
                if may_need_it and self._find(self._branches_of(author), dep.seq, dep.hash) is None:
                    return True
        return False

    # ---- branches

    def _branches_of(self, author: bytes) -> list[_GrowingBranch]:
        if author not in self._branches:
            self._branches[author] = [_GrowingBranch.of(row) for row in self._stored.of(author)]
            self._own[author] = self._stored.own_branch(author)
        return self._branches[author]

    def _begin_branch(self, author: bytes, parent: Optional[int], first: int, tip: Tip) -> _GrowingBranch:
        branch = _GrowingBranch(self._next_id, author, parent, first, tip)
        self._next_id += 1
        self._branches[author].append(branch)
        return branch

    def _write_rows(self) -> None:
        """Writes the segments added so far, so that queries find them."""
        insert_numbered(self._connection, _SEGMENT.arrival, SEGMENT_COLUMNS, self._segments)
        failpoint("intake-headers-written")
        bulk_insert(self._connection, schema.op.name, OP_COLUMNS, self._ops)
        self._segments, self._ops = [], []
        self._unwritten.clear()

    def _find(self, branches: Sequence[_GrowingBranch], last: int, header_hash: bytes) -> Optional[LogPosition]:
        self._write_rows()
        for branch in branches:
            query = select(_SEGMENT.last, _SEGMENT.hash).where(_SEGMENT.branch == branch.id, _SEGMENT.first <= last)
            row = self._connection.execute(query.order_by(_SEGMENT.first.desc()).limit(1)).first()
            if row is not None and (row.last, row.hash) == (last, header_hash):
                return LogPosition(branch.id, last)
        return None

    def _why_refused(self, branch: _GrowingBranch) -> Optional[str]:
        """Returns why nothing more of `branch` will ever be applied; None in the normal case."""
        if branch.refused is not None:
            return branch.refused
        for other in self._branches_of(branch.author):
            # A refusal in the parent matters only if it comes before the fork.
            if other.id == branch.parent and other.applied < branch.first - 1:
                return self._why_refused(other)
        return None

    def _count_waiting(self, branch: _GrowingBranch) -> int:
        if branch.tip.seq - branch.applied < WAITING_SEGMENTS_MAX:
            return 0  # a segment has at least one op
        query = select(func.count()).where(_SEGMENT.branch == branch.id, _SEGMENT.first > branch.applied)
        return int(self._connection.execute(query).scalar_one())

    def _stored_hashes(self, segments: Iterable[Segment]) -> set[bytes]:
        """Returns the hashes of those segments that are stored already."""
        firsts: dict[bytes, set[int]] = {}
        for segment in segments:
            firsts.setdefault(segment.header.author, set()).add(segment.header.first)
        hashes: set[bytes] = set()
        for author, seqs in firsts.items():
            branches = [branch.id for branch in self._stored.of(author) if branch.last >= min(seqs)]
            for chunk in chunks(sorted(seqs)) if branches else ():
                query = select(_SEGMENT.hash).where(
                    _SEGMENT.branch.in_(branches), is_among(self._connection, _SEGMENT.first, chunk)
                )
                hashes.update(self._connection.execute(query).scalars())
        return hashes

    def _write_branch(self, branch: _GrowingBranch) -> None:
        """Inserts the row of a new branch, or updates the end of one that has grown."""
        tip = {
            "last": branch.tip.seq,
            "hash": branch.tip.hash,
            "stamp_ms": branch.tip.stamp.ms,
            "stamp_logical": branch.tip.stamp.logical,
            "open_segments": branch.tip.open_segments,
        }
        if branch.new:
            fixed = {
                "id": branch.id,
                "author": branch.author,
                "parent": branch.parent,
                "first": branch.first,
                "applied": branch.first - 1,
            }
            self._connection.execute(insert(schema.branch).values(**fixed, **tip))
            self._stored.forget()
        elif branch.moved:
            self._stored.change(branch.id, **tip)
        branch.new = branch.moved = False
