"""Derives the catalogue again from all valid statements, in bounded memory.

The logs are read in parts, in the order in which the segments came here. Links in later parts are
ignored until these parts are read. So collections are shown before the files that are attached to
them, and what is together in the log is written together.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from sqlalchemy import func, select

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Key, from_key_bytes
from nsync.errors import RejectedSegment
from nsync.store import schema
from nsync.store.catalogue import rules_version
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.catalogue.sizes import SMALL_BYTES
from nsync.store.records import index as record_index
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.long_keys import key_column
from nsync.store.update.deriver import Deriver

PART_OPS = 1 << 11
"""After how many ops a part ends, with its last segment. Larger parts take longer for each op."""
READ_SEGMENTS = 1024
"""How many segments are read from the database at once."""

_SEGMENT, _ENTRY = schema.segment.c, schema.entry.c
_RSE_KEYS = bytes([0x93, fields.RSE]), bytes([0x93, fields.RSE + 1])
"""The bytes between which the keys of all RSEs lie."""


class _SegmentOps(NamedTuple):
    """Names the ops of one segment."""

    branch: int
    first: int
    last: int


def rebuild(state: Catalogue) -> int:
    """Derives the whole catalogue. Returns how many ops were read."""
    # These are read before the entries are deleted.
    rses, sizes = list(_shown_rses(state)), _large_entries(state)
    state.tables.clear()
    record_index.clear(state.connection)
    until = dict.fromkeys(state.branches.by_id, 0)
    deriver = Deriver(state, until, lambda dids: {did: sizes.get(key_column(did), 0) for did in dids} if sizes else {})
    deriver.changed_keys.update(rses)
    _derive(deriver, until, ())
    count = sum(_derive(deriver, until, part) for part in _parts(state))
    state.changes.sheets.clear()  # their rows have not changed
    rules_version.mark_current(state.connection)
    return count


def _shown_rses(state: Catalogue) -> Iterator[Key]:
    """Yields the RSEs that are shown so far. They are derived first. Otherwise a replica that a run
    has added at a later RSE would be hidden for a while, which unpacks its file."""
    query = select(func.coalesce(_ENTRY.whole, _ENTRY.key)).where(_ENTRY.key.between(*_RSE_KEYS))
    for raw in state.connection.execute(query).scalars().all():
        with suppress(RejectedSegment):  # the catalogue may be damaged
            yield from_key_bytes(raw)


def _large_entries(state: Catalogue) -> dict[bytes, int]:
    """Returns the bytes of the large entries, by their keys."""
    size = func.length(_ENTRY.entry)
    return dict(state.connection.execute(select(_ENTRY.key, size).where(size > SMALL_BYTES)).tuples().all())


@collector_paused()
def _derive(deriver: Deriver, until: dict[int, int], part: Sequence[_SegmentOps]) -> int:
    """Derives one part of the logs, and moves `until` to its end. Returns how many ops it has."""
    for segment in part:
        until[segment.branch] = segment.last
        deriver.add_again(*segment)
    for _ in deriver.derive():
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
