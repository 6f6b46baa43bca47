"""Answers what peers ask about the logs: the heads, which of the peer's heads are unknown here, and
the segments that the peer lacks (R8.1-R8.4).

A head is the end of a branch, so an author whose log has branches has several heads. A peer that
asks for segments sends positions in each log that it has, the newest first. The newest of them that
is also stored here is where both copies are still equal. `locator` returns such positions with
growing distances. So one question is enough even if the logs differ since long ago. The last
position is the beginning of the log, which every log has.

If a segment is damaged here, the log ends before it for everybody who asks (store.logs.damage).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from typing import Any, NamedTuple, Optional

from sqlalchemy import BigInteger, Connection, Row, bindparam, cast, literal_column, select

from nsync.core.charter.charter import Charter, Place, Verify, redactions_in
from nsync.core.log.branches import BranchPath, LogPosition, path_to
from nsync.core.log.heads import BEGINNING, Head, StoredSegment
from nsync.core.log.segment import Header, body_hash, decode_header, encode_header, header_hash
from nsync.core.namespace import codec
from nsync.errors import DamagedSegment
from nsync.store import schema
from nsync.store.logs.branches import Branches, BranchRow
from nsync.store.sql import direct
from nsync.store.sql.watch import BY_KEY

_SEGMENT, _OP = schema.segment.c, schema.op.c
_BRANCH, _SEQ, _FIRST, _LAST = (bindparam(name, type_=BigInteger) for name in ("branch", "seq", "first", "last"))
_OPS = (
    select(_OP.raw).where(_OP.branch == _BRANCH, _OP.seq.between(_FIRST, _LAST)).order_by(_OP.seq).suffix_with(BY_KEY)
)
_NUMBERED_OPS = _OPS.with_only_columns(_OP.seq, _OP.raw)
_BACKWARDS = (
    select(_SEGMENT.last, _SEGMENT.hash).where(_SEGMENT.branch == _BRANCH).order_by(_SEGMENT.first.desc()).limit(1)
)
_BEFORE = _BACKWARDS.where(_SEGMENT.first <= _SEQ)
_AFTER = (
    select(schema.segment)
    .where(_SEGMENT.branch == _BRANCH, _SEGMENT.first > _SEQ, _SEGMENT.last <= _LAST)
    .order_by(_SEGMENT.first)
    .limit(bindparam("most"))
)
_ONE = select(cast(literal_column("1"), BigInteger).label("distance")).cte("distances", recursive=True)
_DISTANCES = _ONE.union_all(select(_ONE.c.distance * 2).where(_ONE.c.distance <= _LAST - _FIRST - _ONE.c.distance))
_AT_DISTANCE = _BACKWARDS.where(_SEGMENT.first <= _LAST - _DISTANCES.c.distance).correlate(_DISTANCES)
_DOUBLING = select(
    *(_AT_DISTANCE.with_only_columns(column).scalar_subquery() for column in (_SEGMENT.last, _SEGMENT.hash))
).select_from(_DISTANCES)
"""Finds the segments of a branch that are 1, 2, 4 and so on ops before `last`, down to `first`."""

MISSING = "it is missing"
WRONG_HEADER = "its header is not the one that its author signed"
WRONG_OPS = "its entries are not those that its author signed"
"""Tell how a stored segment is damaged."""

ANSWER_SEGMENTS_MAX = 64
"""How many segments of one branch are read for one answer. The next question gets the
following ones."""


class SegmentRow(NamedTuple):
    """The row of a segment, and its decoded header."""

    row: Row[Any]
    header: Header


def heads(connection: Connection, branches: Branches) -> list[Head]:
    """Returns the end of each branch of each log, applied or not, unless another branch continues
    it."""
    ends = {
        branch: end for branch in branches.by_id.values() if (end := _end(connection, branches, branch)) is not None
    }
    continued = {(branch.parent, branch.first - 1) for branch in ends}
    return sorted(Head(branch.author, *end) for branch, end in ends.items() if (branch.id, end.seq) not in continued)


def unknown(connection: Connection, branches: Branches, theirs: Collection[Head]) -> list[Head]:
    """Returns those of a peer's heads whose segments are not stored here."""
    unknown_heads = []
    for head in theirs:
        position = _find(connection, branches.of(head.author), Place(head.seq, head.hash))
        if position is None or position.seq > branches.whole_until(branches.by_id[position.branch]):
            unknown_heads.append(head)
    return unknown_heads


def locator(connection: Connection, branches: Branches, author: bytes) -> list[Place]:
    """Returns positions of `author`'s log here: the end of each branch, positions before it at
    doubling distances, and the beginning. Returns [] if there is no log."""
    ends: set[Place] = set()
    for branch in branches.of(author):
        end = _end(connection, branches, branch) or BEGINNING
        ends |= {BEGINNING, end}
        if end.seq > branch.first:
            for seq, hash in direct.tuples(
                connection, _DOUBLING, {"branch": branch.id, "first": branch.first, "last": end.seq}
            ):
                assert seq is not None, "a branch has no holes"
                ends.add(Place(seq, hash))
    return sorted(ends, reverse=True)


def segments_after(
    connection: Connection,
    branches: Branches,
    have: Mapping[bytes, Sequence[Place]],
    bytes_max: int,
    verify: Optional[Verify] = None,
) -> list[StoredSegment]:
    """Returns the next segments of the authors in `have` after the positions given: at least one if
    there is any, and then up to `bytes_max`.

    Raises DamagedSegment if a peer would refuse the segment. Signatures are checked only with
    `verify`.
    """
    stored = [
        segment for author, peer_ends in have.items() for segment in _segments(connection, branches, author, peer_ends)
    ]
    # Branches share their beginning, so a segment may be read twice. In the order of arrival, each
    # one comes after the segment that it continues.
    by_hash = {segment.row.hash: segment for segment in stored}
    answer: list[StoredSegment] = []
    size = 0
    for row, header in sorted(by_hash.values(), key=lambda segment: segment.row.arrival):
        if answer and size + row.size > bytes_max:
            break
        size += row.size
        ops = signed_ops(connection, branches.charter, row.branch, header)
        key = branches.charter.key_of(header.author) if verify is not None else None
        if verify is not None and key is not None and not verify(key.key, "segment", row.header, row.signature):
            raise DamagedSegment(header.author, row.branch, header.first, header.last, WRONG_HEADER)
        frame = codec.pack((row.header, row.signature, ops))
        answer.append(StoredSegment(header.author, header.first, header.last, frame, header.prev, row.hash))
    return answer


def _end(connection: Connection, branches: Branches, branch: BranchRow) -> Optional[Place]:
    """Returns the end of `branch` before the first damaged segment; None if nothing is left."""
    until = branches.whole_until(branch)
    if until == branch.last:
        return Place(branch.last, branch.hash)
    return segment_before(connection, branch.id, until) if until >= branch.first else None


def ops_of(connection: Connection, branch: int, first: int, last: int) -> tuple[bytes, ...]:
    """Returns the stored ops of a part of a branch."""
    return tuple(direct.scalars(connection, _OPS, {"branch": branch, "first": first, "last": last}))


def are_signed(charter: Charter, header: Header, ops: Sequence[bytes]) -> bool:
    """Tells whether stored ops are those that a header signs, or what an approved redaction has
    left of them (R5.10)."""
    body = body_hash(ops)
    return body == header.body or (header_hash(encode_header(header)), body) in redactions_in(charter).approved


def signed_ops(connection: Connection, charter: Charter, branch: int, header: Header) -> tuple[bytes, ...]:
    """Returns the ops of a segment of `branch`. Raises DamagedSegment if they are not the ones that
    its header signs."""
    ops = ops_of(connection, branch, header.first, header.last)
    if not are_signed(charter, header, ops):
        raise DamagedSegment(header.author, branch, header.first, header.last, WRONG_OPS)
    return ops


class OpsAhead:
    """Reads the ops of several small segments with one statement, within one transaction."""

    OPS_AHEAD = 64

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._read: dict[int, tuple[range, Sequence[Any]]] = {}
        """For each branch some seqs, and their rows. A sheet has one row for many seqs."""

    def signed_ops(self, charter: Charter, branch: int, header: Header) -> tuple[bytes, ...]:
        """Does what the function `signed_ops` does."""
        seqs, rows = self._read.get(branch, (range(0), ()))
        if header.first not in seqs or header.last not in seqs:
            seqs = range(header.first, header.last + self.OPS_AHEAD + 1)
            rows = direct.tuples(
                self._connection, _NUMBERED_OPS, {"branch": branch, "first": seqs[0], "last": seqs[-1]}
            )
            self._read[branch] = seqs, rows
        ops = tuple(raw for seq, raw in rows if header.first <= seq <= header.last)
        return ops if are_signed(charter, header, ops) else signed_ops(self._connection, charter, branch, header)


def _segments(
    connection: Connection, branches: Branches, author: bytes, peer_ends: Sequence[Place]
) -> Iterator[SegmentRow]:
    """Reads the next segments of each branch of `author`'s log that a peer with these segments
    lacks, each one after those that it continues. Raises DamagedSegment."""
    log_branches = branches.of(author)
    find = cache(partial(_find, connection, log_branches))  # each branch asks for the same ones
    for branch in log_branches:
        until = branches.whole_until(branch)
        if until < branch.first:
            continue
        path = path_to(branches.by_id, LogPosition(branch.id, until))
        peer_has_until = _peer_has_until(branches, path, peer_ends, find)
        if peer_has_until is None:
            continue
        rows = list(_path_after(connection, path, peer_has_until, ANSWER_SEGMENTS_MAX))
        yield from check_rows(rows, author, path, peer_has_until)
        # `check_rows` finds gaps between rows, but not rows that are missing at the end.
        read_until = rows[-1].last if rows else peer_has_until
        if len(rows) < ANSWER_SEGMENTS_MAX and read_until < until:
            raise _damage(author, path, read_until + 1, until, MISSING)


def _peer_has_until(
    branches: Branches, path: BranchPath, peer_ends: Sequence[Place], find: Callable[[Place], Optional[LogPosition]]
) -> Optional[int]:
    """Returns the last seq of `path` that a peer is known to have; None if none of the segments
    that it names is stored here. A peer that names none has nothing."""
    if not peer_ends:
        return 0
    has_until: Optional[int] = None
    for end in sorted(peer_ends, reverse=True):
        if has_until is not None and end.seq <= has_until:
            break  # no older one can raise it, and each costs a query
        position = find(end)
        if position is not None:
            common_seq = _last_common_seq(path, path_to(branches.by_id, position))
            has_until = max(common_seq, has_until or 0)
        elif end == BEGINNING:
            has_until = 0
    return has_until


def check_rows(rows: Iterable[Row[Any]], author: bytes, path: BranchPath, after: int) -> Iterator[SegmentRow]:
    """Checks `rows`, the next segments of `path` after seq `after`. Raises DamagedSegment if one is
    missing, or differs from its header."""
    for row in rows:
        if row.first != after + 1:
            raise _damage(author, path, after + 1, row.first - 1, MISSING)
        header = decode_header(row.header) if header_hash(row.header) == row.hash else None
        if header is None or header.last != row.last:
            raise _damage(author, path, row.first, row.last, WRONG_HEADER)
        yield SegmentRow(row, header)
        after = row.last


def _damage(author: bytes, path: BranchPath, first: int, last: int, reason: str) -> DamagedSegment:
    part = next(part for part in path if first <= part.seq)
    return DamagedSegment(author, part.branch, first, max(first, min(last, part.seq)), reason)


def _path_after(connection: Connection, path: BranchPath, known_until: int, rows_max: int) -> Iterator[Row[Any]]:
    """Reads the next rows of `path` after seq `known_until`."""
    for part in path:
        if known_until < part.seq and rows_max:
            values = {"branch": part.branch, "seq": known_until, "last": part.seq, "most": rows_max}
            rows = direct.rows(connection, _AFTER, values)
            rows_max -= len(rows)
            yield from rows


def _last_common_seq(path: BranchPath, other: BranchPath) -> int:
    """Returns the last seq that two paths have in common."""
    return max((min(part.seq, there.seq) for part in path for there in other if part.branch == there.branch), default=0)


def _find(connection: Connection, branches: Sequence[BranchRow], end: Place) -> Optional[LogPosition]:
    """Returns the position of `end`; None if it is not stored here."""
    for branch in branches:
        if (branch.last, branch.hash) == end or (
            branch.first <= end.seq < branch.last and segment_before(connection, branch.id, end.seq) == end
        ):
            return LogPosition(branch.id, end.seq)
    return None


def segment_before(connection: Connection, branch: int, seq: int) -> Optional[Place]:
    """Returns the end of the last segment of `branch` that begins at or before `seq`."""
    row = direct.first(connection, _BEFORE, {"branch": branch, "seq": seq})
    return Place(*row) if row is not None else None
