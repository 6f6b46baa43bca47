"""Reads stored ops by position, decodes them, and keeps those of one transaction within a limit."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Optional

from sqlalchemy import Connection, bindparam, func, select

from nsync.core.log.branches import LogPosition
from nsync.core.namespace.ops import STATEMENTS_KIND, is_sheet, stored_op
from nsync.core.namespace.sheets import SHEET_KIND, Sheet, read_sheet
from nsync.crdt.clock import Stamp
from nsync.store import schema
from nsync.store.sql.queries import chunks, rows_of_pairs

_OP = schema.op.c
_OPS_OF_BRANCH = select(_OP.seq, _OP.stamp_ms, _OP.stamp_logical, _OP.raw).where(_OP.branch == bindparam("branch"))
_SHEET_WITH = _OPS_OF_BRANCH.where(_OP.seq <= bindparam("seq")).order_by(_OP.seq.desc()).limit(1)

OPS_KEPT = 1 << 15
"""Says how many decoded ops one transaction keeps. One op often has statements about several keys
that are asked for."""

OPS_BYTES_MAX = 16 << 20
"""Says how many bytes these ops may have together in their stored form, in which one has up to 64
KiB. Decoded, OPS_KEPT usual ones take about 35 MB, and the worst ones up to 250 MB."""

SHEET_OP_BYTES = 512
"""Says how many bytes the op of a file in a sheet is taken to have."""

RETRACT = None
"""Marks a Retract where an Assert has its value. No value is None."""


class DecodedOp(NamedTuple):
    """Holds a decoded op."""

    stamp: Stamp
    values: Mapping[Any, Any]
    """Holds the value of each wire key; RETRACT if the statement is a Retract."""
    size: int
    """Its size in bytes, as it is stored."""


class StoredSheet(NamedTuple):
    """Holds a sheet, and its position in the log."""

    branch: int
    first: int
    stamp: Stamp
    sheet: Sheet

    def op(self, seq: int) -> DecodedOp:
        """Returns the op about one of its files."""
        return DecodedOp(self.stamp, self.sheet.statements(seq - self.first), SHEET_OP_BYTES)


class OpReader:
    """Reads ops within one transaction."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._ops: dict[LogPosition, DecodedOp] = {}
        self._bytes = 0
        self._sheet: Optional[StoredSheet] = None
        """Holds the sheet that was read last. Its ops are often read one after the other."""

    def remember(self, position: LogPosition, op: DecodedOp) -> None:
        """Keeps an op that is already decoded."""
        self._make_room(1)
        self._keep(position, op)

    def _keep(self, position: LogPosition, op: DecodedOp) -> None:
        if self._bytes + op.size > OPS_BYTES_MAX:
            self._forget()
        self._bytes += op.size
        self._ops[position] = op

    def _make_room(self, count: int) -> None:
        if len(self._ops) + count > OPS_KEPT:
            self._forget()

    def _forget(self) -> None:
        self._ops.clear()
        self._bytes = 0

    def packed_op(self, position: LogPosition) -> DecodedOp:
        """Returns the op at `position`, which is known to be in a sheet."""
        if position not in self._ops:
            self.remember(position, self.sheet_with(position).op(position.seq))
        return self._ops[position]

    def op(self, position: LogPosition) -> DecodedOp:
        """Returns the op at `position`."""
        if position not in self._ops:
            self.load([position])
        return self._ops[position]

    def load(self, positions: Collection[LogPosition]) -> None:
        """Reads and keeps the ops at `positions`. If they are too large together, only the last
        ones are kept, and the others are read when they are needed."""
        self._make_room(sum(position not in self._ops for position in positions))
        for chunk in chunks(sorted(set(positions))):
            self._load(chunk)

    def _load(self, positions: Sequence[LogPosition]) -> dict[LogPosition, DecodedOp]:
        found = {position: self._ops[position] for position in positions if position in self._ops}
        for position, op in self._fetch([position for position in positions if position not in found]):
            found[position] = op
            self._keep(position, op)
        return found

    def ops(self, positions: Iterable[LogPosition], backwards: bool = False) -> Iterator[tuple[LogPosition, DecodedOp]]:
        """Reads any number of ops in the order of their positions, and returns them decoded."""
        for chunk in chunks(sorted(set(positions), reverse=backwards)):
            self._make_room(len(chunk))
            found = self._load(chunk)
            yield from [(position, found[position]) for position in chunk]

    def _fetch(self, positions: Collection[LogPosition]) -> Iterator[tuple[LogPosition, DecodedOp]]:
        """Reads the stored ops at `positions`."""
        in_sheets = set(positions)
        columns, at = "a.branch, a.seq, a.stamp_ms, a.stamp_logical, a.raw", "a.branch = t.x AND a.seq = t.y"
        for branch, seq, ms, logical, raw in rows_of_pairs(
            self._connection, columns, f"nsync_op a WHERE {at}", positions
        ):
            if not is_sheet(raw):
                position = LogPosition(branch, seq)
                in_sheets.remove(position)
                yield position, read_op(Stamp(ms, logical), stored_op(raw), len(raw))
        for position in sorted(in_sheets):
            yield position, self.sheet_with(position).op(position.seq)

    def remember_sheet(self, branch: int, first: int, stamp: Stamp, sheet: Sheet) -> StoredSheet:
        """Keeps a sheet that is already decoded, in place of the last one."""
        self._sheet = StoredSheet(branch, first, stamp, sheet)
        return self._sheet

    def sheets_in(self, branch: int, first: int, last: int) -> Iterator[StoredSheet]:
        """Reads the sheets in a part of a branch."""
        is_one = func.substr(_OP.raw, 2, 1) == bytes([SHEET_KIND])
        query = _OPS_OF_BRANCH.where(is_one, _OP.seq.between(first, last))
        for seq, ms, logical, raw in self._connection.execute(query, {"branch": branch}):
            yield self.remember_sheet(branch, seq, Stamp(ms, logical), read_sheet(stored_op(raw)))

    def sheet_with(self, position: LogPosition) -> StoredSheet:
        """Returns the sheet that has the op at `position`."""
        held, (branch, seq) = self._sheet, position
        if held is None or held.branch != branch or not 0 <= seq - held.first < len(held.sheet.names):
            first, ms, logical, raw = self._connection.execute(_SHEET_WITH, position._asdict()).one()
            held = self.remember_sheet(branch, first, Stamp(ms, logical), read_sheet(stored_op(raw)))
        return held


def read_op(stamp: Stamp, wire: Sequence[Any], size: int) -> DecodedOp:
    """Decodes an op that takes `size` bytes in the database. An op of another kind has no
    statements."""
    if wire[0] != STATEMENTS_KIND:
        return DecodedOp(stamp, {}, size)
    return DecodedOp(stamp, {said[0]: said[1] if len(said) == 2 else RETRACT for said in wire[1:]}, size)
