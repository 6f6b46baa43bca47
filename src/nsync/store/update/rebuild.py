"""Derives the catalogue again from all that counts, in bounded memory.

The logs are read in parts, in the order in which the segments came here. Links in later parts are
ignored until these parts are read. So collections are shown before the files that are attached to
them, and what is together in the log is written together.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from sqlalchemy import select

from nsync.store import schema
from nsync.store.catalogue import rules_version
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql.gc_pause import collector_paused

PART_OPS = 1 << 11
"""After how many ops a part ends, with its last segment. Larger parts take longer for each op."""
READ_SEGMENTS = 1024
"""How many segments are read from the database at once."""

_SEGMENT = schema.segment.c


class _SegmentOps(NamedTuple):
    """Names the ops of one segment."""

    branch: int
    first: int
    last: int


def rebuild(state: Catalogue) -> int:
    """Derives the whole catalogue. Returns how many ops were read."""
    state.tables.clear()
    state.until = dict.fromkeys(state.branches.by_id, 0)
    count = sum(_derive(state, part) for part in _parts(state))
    state.until = None
    state.changes.sheets.clear()  # their rows have not changed
    rules_version.mark_current(state.connection)
    return count


@collector_paused()
def _derive(state: Catalogue, part: Sequence[_SegmentOps]) -> int:
    assert state.until is not None
    for segment in part:
        state.until[segment.branch] = segment.last
        state.add_again(*segment)
    for _ in state.derive():
        pass
    return sum(segment.last - segment.first + 1 for segment in part)


def _parts(state: Catalogue) -> Iterator[list[_SegmentOps]]:
    """Reads the applied segments in the order in which they came."""
    applied = (schema.branch.c.id == _SEGMENT.branch) & (_SEGMENT.last <= schema.branch.c.applied)
    query = select(_SEGMENT.arrival, _SEGMENT.branch, _SEGMENT.first, _SEGMENT.last).join(schema.branch, applied)
    part: list[_SegmentOps] = []
    ops = arrival = 0
    while rows := state.connection.execute(
        query.where(_SEGMENT.arrival > arrival).order_by(_SEGMENT.arrival).limit(READ_SEGMENTS)
    ).all():
        for row in rows:
            part.append(_SegmentOps(row.branch, row.first, row.last))
            ops += row.last - row.first + 1
            if ops >= PART_OPS:
                yield part
                part, ops = [], 0
        arrival = rows[-1].arrival
    yield part
