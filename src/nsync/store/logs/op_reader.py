"""Reads stored ops by position, decodes them, and caches those of one transaction within a
limit.

A *sheet* has the ops about many new files, in columns (`core.namespace.sheets`).
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple, Optional, Union

from sqlalchemy import Connection, bindparam, func, select

from nsync.core.log.branches import LogPosition
from nsync.core.namespace.ops import STATEMENTS_KIND, count_ops, is_sheet, stored_op
from nsync.core.namespace.sheets import SHEET_KIND, Sheet, read_sheet
from nsync.crdt.clock import Stamp
from nsync.store import schema
from nsync.store.sql.bound_rows import BoundQuery, same
from nsync.store.sql.queries import chunks
from nsync.store.sql.watch import BY_KEY

_OP = schema.op.c
_OPS_OF_BRANCH = select(_OP.seq, _OP.stamp_ms, _OP.stamp_logical, _OP.raw).where(_OP.branch == bindparam("branch"))
_SHEET_WITH = _OPS_OF_BRANCH.where(_OP.seq <= bindparam("seq")).order_by(_OP.seq.desc()).limit(1)
_SHEETS_IN = _OPS_OF_BRANCH.where(
    func.substr(_OP.raw, 2, 1) == bytes([SHEET_KIND]), _OP.seq.between(bindparam("first"), bindparam("last"))
)

CACHED_OPS_MAX = 1 << 15
"""How many decoded ops one transaction caches. One op often has statements about several keys
that are asked for."""

OPS_BYTES_MAX = 16 << 20
"""How many bytes these ops may have together in their stored form, in which one has up to 64
KiB. Decoded, CACHED_OPS_MAX usual ones take about 35 MB, and the worst ones up to 250 MB."""

SHEET_OP_BYTES = 512
"""How many bytes the op of a file in a sheet is taken to have."""

SHEETS_BYTES_MAX = 16 << 20
"""How many bytes the sheets that one transaction caches may take, at SHEET_OP_BYTES for each
file and twice as many for the sheet itself. These are 32,000 files, or 4,000 small datasets."""

BLOCK_OPS = 1024
"""How many numbers of the log make a block, whose small sheets are read together."""
SMALL_SHEET_BYTES_MAX = 8 << 10
"""How large such a sheet may be as it is stored. A larger one has enough files for a statement
of its own."""

_SMALL_SHEETS_IN = _SHEETS_IN.where(func.length(_OP.raw) <= SMALL_SHEET_BYTES_MAX)

RETRACT = None
"""Marks a Retract where an Assert has its value. No value is None."""


class DecodedOp(NamedTuple):
    """A decoded op."""

    stamp: Stamp
    values: Mapping[Any, Any]
    """The value of each wire key; RETRACT if the statement is a Retract."""
    size: int
    """Its size in bytes, as it is stored."""


class StoredSheet(NamedTuple):
    """A sheet, and its position in the log."""

    branch: int
    first: int
    stamp: Stamp
    sheet: Sheet

    def op(self, seq: int) -> DecodedOp:
        """Returns the op about one of its files."""
        return DecodedOp(self.stamp, self.sheet.statements(seq - self.first), SHEET_OP_BYTES)


class _Undecoded(NamedTuple):
    """A sheet as it is stored, until somebody asks for it."""

    stamp: Stamp
    raw: bytes


class _SheetCache:
    """Caches sheets within SHEETS_BYTES_MAX, and finds them by the position of any of their ops."""

    def __init__(self) -> None:
        self._sheets: dict[tuple[int, int], Union[StoredSheet, _Undecoded]] = {}
        self._firsts: dict[int, list[int]] = {}
        """The numbers at which the sheets of each branch begin, sorted."""
        self._bytes = 0
        self.misses: Counter[tuple[int, int]] = Counter()
        """How often a sheet was not found, by branch and block."""

    def find(self, position: LogPosition) -> Optional[StoredSheet]:
        """Returns the sheet with the op at `position`, if it is cached."""
        branch, seq = position
        firsts = self._firsts.get(branch, ())
        if not (index := bisect_right(firsts, seq)):
            return None
        cached = self._sheets[branch, (first := firsts[index - 1])]
        if isinstance(cached, _Undecoded):
            if seq - first >= count_ops(cached.raw):
                return None
            cached = self.add(StoredSheet(branch, first, cached.stamp, read_sheet(stored_op(cached.raw))))
        return cached if seq - first < len(cached.sheet.names) else None

    def add(self, stored: StoredSheet) -> StoredSheet:
        """Caches a decoded sheet, and returns it."""
        self._put(stored.branch, stored.first, stored, (len(stored.sheet.names) + 2) * SHEET_OP_BYTES)
        return stored

    def add_raw(self, branch: int, first: int, stamp: Stamp, raw: bytes) -> None:
        """Caches a sheet as it is stored, unless it is cached already."""
        if (branch, first) not in self._sheets:
            self._put(branch, first, _Undecoded(stamp, raw), len(raw))

    def _put(self, branch: int, first: int, sheet: Union[StoredSheet, _Undecoded], size: int) -> None:
        if self._bytes + size > SHEETS_BYTES_MAX:
            self._sheets, self._firsts, self._bytes, self.misses = {}, {}, 0, Counter()
        if (branch, first) not in self._sheets:
            insort(self._firsts.setdefault(branch, []), first)
        self._sheets[branch, first] = sheet
        self._bytes += size


class OpReader:
    """Reads ops within one transaction."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._ops: dict[LogPosition, DecodedOp] = {}
        self._bytes = 0
        self._sheets = _SheetCache()

    def remember(self, position: LogPosition, op: DecodedOp) -> None:
        """Caches an op that is already decoded."""
        self._make_room(1)
        self._cache(position, op)

    def _cache(self, position: LogPosition, op: DecodedOp) -> None:
        if self._bytes + op.size > OPS_BYTES_MAX:
            self.forget()
        self._bytes += op.size
        self._ops[position] = op

    def _make_room(self, count: int) -> None:
        if len(self._ops) + count > CACHED_OPS_MAX:
            self.forget()

    def forget(self) -> None:
        """Forgets the cached ops."""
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
        """Reads and caches the ops at `positions`. If they are too large together, only the last
        ones are cached, and the others are read when they are needed."""
        self._make_room(sum(position not in self._ops for position in positions))
        for chunk in chunks(sorted(set(positions))):
            self._load(chunk)

    def _load(self, positions: Sequence[LogPosition]) -> dict[LogPosition, DecodedOp]:
        ops = {position: self._ops[position] for position in positions if position in self._ops}
        for position, op in self._fetch([position for position in positions if position not in ops]):
            ops[position] = op
            self._cache(position, op)
        return ops

    def ops(self, positions: Iterable[LogPosition], backwards: bool = False) -> Iterator[tuple[LogPosition, DecodedOp]]:
        """Reads any number of ops in the order of their positions, and returns them decoded."""
        for chunk in chunks(sorted(set(positions), reverse=backwards)):
            self._make_room(len(chunk))
            ops = self._load(chunk)
            yield from [(position, ops[position]) for position in chunk]

    def _fetch(self, positions: Collection[LogPosition]) -> Iterator[tuple[LogPosition, DecodedOp]]:
        """Reads the stored ops at `positions`."""
        in_sheets = set(positions)
        unknown = [position for position in in_sheets if self._sheets.find(position) is None]
        # Of a sheet, only the first op has a row. So each position without a row of its own is in a
        # sheet.
        parts = (_OPS_AT.rows(self._connection, chunk) for chunk in chunks(sorted(unknown)))
        for branch, seq, ms, logical, raw in chain.from_iterable(parts):
            if is_sheet(raw):
                self._sheets.add_raw(branch, seq, Stamp(ms, logical), raw)
            else:
                position = LogPosition(branch, seq)
                in_sheets.remove(position)
                yield position, read_op(Stamp(ms, logical), stored_op(raw), len(raw))
        for position in sorted(in_sheets):
            yield position, self.sheet_with(position).op(position.seq)

    def remember_sheet(self, branch: int, first: int, stamp: Stamp, sheet: Sheet) -> StoredSheet:
        """Caches a sheet that is already decoded."""
        return self._sheets.add(StoredSheet(branch, first, stamp, sheet))

    def sheets_in(self, branch: int, first: int, last: int) -> Iterator[StoredSheet]:
        """Reads the sheets that begin in a part of a branch."""
        values = {"branch": branch, "first": first, "last": last}
        for seq, ms, logical, raw in self._connection.execute(_SHEETS_IN, values):
            yield self.remember_sheet(branch, seq, Stamp(ms, logical), read_sheet(stored_op(raw)))

    def sheet_with(self, position: LogPosition) -> StoredSheet:
        """Returns the sheet that has the op at `position`.

        The second sheet that must be read in one block brings all small ones of that block. Ask in
        the order of the positions if they are many, since only the last sheets are cached.
        """
        if (cached := self._sheets.find(position)) is not None:
            return cached
        branch, block = position.branch, position.seq // BLOCK_OPS
        self._sheets.misses[branch, block] += 1
        if self._sheets.misses[branch, block] == 2:
            values = {"branch": branch, "first": block * BLOCK_OPS, "last": (block + 1) * BLOCK_OPS - 1}
            for first, ms, logical, raw in self._connection.execute(_SMALL_SHEETS_IN, values).all():
                self._sheets.add_raw(branch, first, Stamp(ms, logical), raw)
            if (cached := self._sheets.find(position)) is not None:
                return cached
        first, ms, logical, raw = self._connection.execute(_SHEET_WITH, position._asdict()).one()
        return self.remember_sheet(branch, first, Stamp(ms, logical), read_sheet(stored_op(raw)))


def read_op(stamp: Stamp, wire: Sequence[Any], size: int) -> DecodedOp:
    """Decodes an op that takes `size` bytes in the database. An op of another kind has no
    statements."""
    if wire[0] != STATEMENTS_KIND:
        return DecodedOp(stamp, {}, size)
    return DecodedOp(stamp, {said[0]: said[1] if len(said) == 2 else RETRACT for said in wire[1:]}, size)


_OP_COLUMNS = "a.branch, a.seq, a.stamp_ms, a.stamp_logical, a.raw"
_OPS_AT = BoundQuery(
    ("branch bigint", "seq bigint"),
    lambda sql: f"{sql.select(_OP_COLUMNS, 'nsync_op a', same('a', 'branch', 'seq'))} {BY_KEY}",
    sets_planner=False,
)
