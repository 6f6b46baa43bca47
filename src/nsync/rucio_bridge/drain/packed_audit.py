"""Compares the rows of packed files with their sheets in the log, for an audit (R7.1).

The rows come as a sheet too, so most files are compared column by column.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping
from typing import Optional

from nsync.core.log.branches import LogPosition
from nsync.core.namespace.sheets import Sheet
from nsync.store.logs.op_reader import OpReader


def unchanged_files(rows: Sheet, positions: Mapping[str, Optional[LogPosition]], log: OpReader) -> Iterator[str]:
    """Yields those files in `rows` of which the log says the same. `positions` has the op of each
    packed file."""
    index_at = {at: index for index, name in enumerate(rows.names) if (at := positions[name]) is not None}
    left = sorted(index_at)
    while left:
        stored = log.sheet_with(left[0])
        count = bisect_left(left, LogPosition(stored.branch, stored.first + len(stored.sheet.names)))
        in_rows, in_log = [index_at[at] for at in left[:count]], [at.seq - stored.first for at in left[:count]]
        left = left[count:]
        if rows.only(in_rows) != stored.sheet.only(in_log):
            in_rows = [i for i, j in zip(in_rows, in_log) if rows.statements(i) == stored.sheet.statements(j)]
        yield from (rows.names[index] for index in in_rows)
