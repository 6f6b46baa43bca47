"""Finds damaged segments, and has them repaired. A stored segment is damaged if it is no longer
what its author signed, because of a disk error or because somebody changed its rows.

`check` finds them when it reads every segment. They are also found when a segment is sent to a peer
or applied (errors.DamagedSegment). The damage is recorded, and from then on the log ends before it
for everybody who asks (store.logs.read). So peers seem to have more of that log, and the next
exchange pulls the rest, as for every log whose end is missing. The segment from the peer replaces
the damaged one, and nothing else changes.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from typing import Any, Callable, NamedTuple, Optional

from sqlalchemy import Connection, Engine, Row, delete, exists, func, insert, select, update
from sqlalchemy.orm import aliased

from nsync.core.charter.charter import Charter, Place, Verify
from nsync.core.log.branches import LogPosition
from nsync.core.log.heads import BEGINNING
from nsync.core.log.segment import EMPTY, Header, Segment, Tip, decode_header, header_hash
from nsync.core.namespace.ops import count_ops
from nsync.errors import DamagedSegment, RejectedSegment
from nsync.store import schema
from nsync.store.logs import grants
from nsync.store.logs import read as read_log
from nsync.store.logs.append import OP_COLUMNS, SEGMENT_COLUMNS, rows_of, tip_at
from nsync.store.logs.branches import Branches, BranchRow
from nsync.store.peers import peer_table
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.transactions import writing

NOBODY_HAS_IT = "no known peer has it; if this does not change, only a backup of this database can bring it back"

REBUILD = "; run 'nsync bridge rebuild' to correct what was derived from it while it was damaged"

PAGE_SEGMENTS, PAGE_OPS = 256, 1024
"""How many segments and ops are read at once: at most 11 MiB and 64 MiB, and usually less than
1 MiB."""

LOG = logging.getLogger(__name__)

_BRANCH, _SEGMENT, _OP, _DAMAGED = schema.branch.c, schema.segment.c, schema.op.c, schema.damaged.c


class Damage(NamedTuple):
    """Describes a damaged part of a log, which a peer has to send again."""

    log: str
    """The name of the instance that wrote it."""
    first: int
    last: int
    reason: str
    peers: tuple[str, ...]
    """The peers that have it, by the heads that they last reported."""

    def __str__(self) -> str:
        then = (
            f"{', '.join(self.peers)} can send it again, and the node requests it by itself"
            if self.peers
            else NOBODY_HAS_IT
        )
        return f"{self.log} {self.first}-{self.last}: {self.reason}; {then}"


def list_damage(connection: Connection, charter: Charter, met: Optional[DamagedSegment] = None) -> list[Damage]:
    """Returns all recorded damage, and that which the caller has `met` and cannot record."""
    query = select(_BRANCH.author, _DAMAGED.first, _DAMAGED.last, _DAMAGED.reason).join(
        schema.branch, _BRANCH.id == _DAMAGED.branch
    )
    rows = list(map(tuple, connection.execute(query.order_by(_BRANCH.author, _DAMAGED.first))))
    if met is not None:
        rows.append((met.author, met.first, met.last, met.reason))
    records = peer_table.load(connection) if rows else []
    damages = []
    for author, first, last, reason in rows:
        having = [r.name for r in records if any(head.author == author and head.seq >= last for head in r.heads or ())]
        damages.append(Damage(charter.name_of(author), first, last, reason, tuple(having)))
    return damages


def record(connection: Connection, damaged: DamagedSegment) -> None:
    """Records a damaged segment, so that it is pulled again."""
    connection.execute(delete(schema.damaged).where(_DAMAGED.branch == damaged.branch, _DAMAGED.first == damaged.first))
    connection.execute(
        insert(schema.damaged).values(
            branch=damaged.branch, first=damaged.first, last=damaged.last, reason=damaged.reason
        )
    )


# ---- repair


def replace_damaged(connection: Connection, branches: Branches, segments: Sequence[Segment]) -> list[Segment]:
    """Stores those of `segments` that belong in a damaged position, and returns the others.
    `decode_batch` must have checked them."""
    authors = {branch.author for branch in branches.by_id.values() if branch.damaged is not None}
    return [
        segment
        for segment in segments
        if segment.header.author not in authors or not _repair(connection, branches, segment)
    ]


def _repair(connection: Connection, branches: Branches, segment: Segment) -> bool:
    fitting = [branch for branch in branches.of(segment.header.author) if _fits(connection, branches, branch, segment)]
    for branch in fitting:
        _replace(connection, branch, segment)
        branches.forget()
        grants.forget(connection)
        LOG.warning(
            "%s is intact again: a peer has sent it%s",
            segment,
            REBUILD if branch.applied >= segment.header.last else "",
        )
    return bool(fitting)


def _fits(connection: Connection, branches: Branches, branch: BranchRow, segment: Segment) -> bool:
    """Tells whether `segment` was signed for the first damaged position of `branch`."""
    header = segment.header
    if header.first != branch.damaged or _end_before(connection, branch, header.first) != Place(
        header.first - 1, header.prev
    ):
        return False
    # It continues the segment before it. It must also be what the next one continues, since its
    # author may have signed another one for this position.
    if header.last >= branch.last:
        return (header.last, segment.hash) == (branch.last, branch.hash)
    query = select(_SEGMENT.header, _SEGMENT.hash).where(
        _SEGMENT.branch == branch.id, _SEGMENT.first == header.last + 1
    )
    row = connection.execute(query).first()
    # A next segment that is missing or damaged itself cannot contradict it.
    return row is None or header_hash(row.header) != row.hash or decode_header(row.header).prev == segment.hash


def _replace(connection: Connection, branch: BranchRow, segment: Segment) -> None:
    """Replaces the rows of the first damaged segment. The rest of the damage stays recorded."""
    first, last = segment.header.first, segment.header.last
    connection.execute(delete(schema.segment).where(_SEGMENT.branch == branch.id, _SEGMENT.first.between(first, last)))
    connection.execute(delete(schema.op).where(_OP.branch == branch.id, _OP.seq.between(first, last)))
    row, ops = rows_of(branch.id, segment)
    arrival = _free_arrival(connection, branch.id, first)
    connection.execute(insert(schema.segment).values(arrival=arrival, **dict(zip(SEGMENT_COLUMNS, row))))
    bulk_insert(connection, schema.op.name, OP_COLUMNS, ops)
    noted = connection.execute(
        select(schema.damaged).where(_DAMAGED.branch == branch.id, _DAMAGED.first == first)
    ).one()
    connection.execute(delete(schema.damaged).where(_DAMAGED.branch == branch.id, _DAMAGED.first == first))
    if noted.last > last:
        record(connection, DamagedSegment(branch.author, branch.id, last + 1, noted.last, noted.reason))


def _free_arrival(connection: Connection, branch: int, first: int) -> int:
    """Returns the next free arrival number after all segments before `first`: the number of the
    damaged row, or a smaller one."""
    before = select(func.coalesce(func.max(_SEGMENT.arrival), 0)).where(
        _SEGMENT.branch == branch, _SEGMENT.first < first
    )
    after = connection.execute(before).scalar_one()
    other = aliased(schema.segment)
    is_taken = exists().where(other.c.arrival == _SEGMENT.arrival + 1)
    query = select(_SEGMENT.arrival + 1).where(_SEGMENT.arrival > after, ~is_taken).order_by(_SEGMENT.arrival).limit(1)
    next_taken = connection.execute(select(_SEGMENT.arrival).where(_SEGMENT.arrival == after + 1)).first()
    return after + 1 if next_taken is None else int(connection.execute(query).scalar_one())


def _end_before(connection: Connection, branch: BranchRow, first: int) -> Optional[Place]:
    """Returns the end of the segment before `first`, on `branch` or on the one that it
    continues."""
    branch_id = branch.id if first > branch.first else branch.parent
    return BEGINNING if branch_id is None else read_log.segment_before(connection, branch_id, first - 1)


# ---- check


OnProgress = Callable[[int, int], None]
"""Stands for a callback that gets the number of ops read so far, and the number of all ops."""


def check(engine: Engine, charter: Charter, verify: Verify, on_progress: OnProgress) -> list[str]:
    """Reads every stored segment, and records those that are not as their author signed them.
    Returns what else was wrong, and is now corrected.

    Memory does not grow with the logs. A node may run at the same time, because stored segments do
    not change.
    """
    with engine.connect() as connection:
        branches = list(Branches(connection, charter).by_id.values())
    corrected, read, total = [], 0, sum(branch.last - branch.first + 1 for branch in branches)
    for branch in branches:
        with engine.connect() as connection:
            checked = _BranchCheck(connection, Branches(connection, charter), branch, verify)
            damaged_parts = list(checked.run(lambda ops: on_progress(read + ops, total)))  # noqa: B023
        read += branch.last - branch.first + 1
        on_progress(read, total)
        with writing(engine) as connection:
            connection.execute(delete(schema.damaged).where(_DAMAGED.branch == branch.id))
            for damaged in damaged_parts:
                record(connection, damaged)
            if not damaged_parts:  # otherwise the check has not found the true end
                for what in _correct_ends(connection, branch.id, checked):
                    corrected.append(f"{charter.name_of(branch.author)}: {what}")
    return corrected


class _BranchCheck:
    """Reads and checks one branch from its first segment on."""

    def __init__(self, connection: Connection, branches: Branches, branch: BranchRow, verify: Verify) -> None:
        self._connection, self._branches, self._branch, self._verify = connection, branches.by_id, branch, verify
        self._charter = branches.charter
        key = branches.charter.key_of(branch.author)
        self._key = key.key if key is not None else b""
        self._ops = self._read_ops()
        self._next = next(self._ops, None)
        self.tip = EMPTY
        """The end of the last intact segment."""
        self.applied: Optional[Tip] = None
        """The segment up to which the branch is applied."""

    def run(self, on_progress: Callable[[int], None]) -> Iterator[DamagedSegment]:
        """Returns the damaged parts, each from one intact segment to the next. `on_progress` gets
        the number of ops read so far."""
        branch, reason = self._branch, ""
        if branch.parent is not None:
            self.tip = tip_at(self._connection, self._branches, LogPosition(branch.parent, branch.first - 1))
        for row in self._read_segments():
            try:
                header = self._checked(row)
            except RejectedSegment as error:
                reason = reason or str(error)
                continue
            # The damage before an intact segment ends here. Of several reasons, the first one is
            # reported.
            if header.first > self.tip.seq + 1:
                yield self._damage(header.first - 1, reason)
            elif (header.first - 1, header.prev) != (self.tip.seq, self.tip.hash):
                reason = reason or "it does not continue the segment before it"
                continue
            reason = ""
            self.tip = Tip(header.last, row.hash, header.stamp, 0 if header.commit else self.tip.open_segments + 1)
            if header.last == branch.applied:
                self.applied = self.tip
            on_progress(header.first - branch.first)
        if self.tip.seq < branch.last:
            yield self._damage(branch.last, reason)

    def _damage(self, last: int, reason: str) -> DamagedSegment:
        return DamagedSegment(self._branch.author, self._branch.id, self.tip.seq + 1, last, reason or read_log.MISSING)

    def _checked(self, row: Row[Any]) -> Header:
        """Returns the header of a stored segment. Raises RejectedSegment if one of its rows is not
        what the author signed."""
        header = decode_header(row.header)
        is_signed = self._verify(self._key, "segment", row.header, row.signature)
        if not is_signed or (row.first, row.last) != (header.first, header.last):
            raise RejectedSegment(read_log.WRONG_HEADER)
        ops = self._ops_of(header)
        segment = Segment(header, row.header, row.signature, tuple(op.raw for op in ops))
        if not read_log.are_signed(self._charter, header, segment.ops):
            missing = header.n - sum(map(count_ops, segment.ops))
            raise RejectedSegment(f"{missing} of its entries are missing" if missing else read_log.WRONG_OPS)
        stamps = {(op.stamp_ms, op.stamp_logical) for op in ops}
        expected_row, _ = rows_of(self._branch.id, segment)
        stored_row = tuple(getattr(row, column) for column in SEGMENT_COLUMNS)
        if stored_row != expected_row or stamps != {header.stamp}:
            raise RejectedSegment("its row does not match its header")
        return header

    def _ops_of(self, header: Header) -> list[Row[Any]]:
        """Takes the ops of a segment from the stream of all ops. Call it in the order of the
        segments."""
        ops, first, last = [], header.first, header.last
        while self._next is not None and self._next.seq <= last:
            if self._next.seq >= first:
                ops.append(self._next)
            self._next = next(self._ops, None)
        return ops

    def _read_segments(self) -> Iterator[Row[Any]]:
        here = _SEGMENT.branch == self._branch.id
        until = self._connection.execute(
            select(func.max(_SEGMENT.first)).where(here)
        ).scalar()  # the ops of later segments may not be read
        query = (
            select(schema.segment).where(here, _SEGMENT.first <= until).order_by(_SEGMENT.first).limit(PAGE_SEGMENTS)
        )
        rows = self._connection.execute(query).all()
        while rows:
            yield from rows
            rows = self._connection.execute(query.where(_SEGMENT.first > rows[-1].first)).all()

    def _read_ops(self) -> Iterator[Row[Any]]:
        query = select(schema.op).where(_OP.branch == self._branch.id).order_by(_OP.seq).limit(PAGE_OPS)
        rows = self._connection.execute(query).all()
        while rows:
            yield from rows
            rows = self._connection.execute(query.where(_OP.seq > rows[-1].seq)).all()


def _correct_ends(connection: Connection, branch: int, checked: _BranchCheck) -> Iterator[str]:
    """Corrects the recorded end of a branch, and deletes ops beyond its last segment. No peer is
    needed for this."""
    row = connection.execute(select(schema.branch).where(_BRANCH.id == branch)).one()
    tip, applied, end = checked.tip, checked.applied, {}
    if row.last <= tip.seq:  # otherwise the branch has grown since
        end = dict(
            last=tip.seq,
            hash=tip.hash,
            stamp_ms=tip.stamp.ms,
            stamp_logical=tip.stamp.logical,
            open_segments=tip.open_segments,
        )
    if applied is not None and row.applied == applied.seq:
        end.update(
            applied_hash=applied.hash, applied_stamp_ms=applied.stamp.ms, applied_stamp_logical=applied.stamp.logical
        )
    if any(row._mapping[name] != value for name, value in end.items()):
        connection.execute(update(schema.branch).where(_BRANCH.id == branch).values(**end))
        yield "the recorded end of its log was wrong"
    strays = connection.execute(
        delete(schema.op).where(_OP.branch == branch, _OP.seq > max(row.last, tip.seq))
    ).rowcount
    if strays:
        yield f"{strays} log entries belonged to no segment"
