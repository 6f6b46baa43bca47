"""Stores and reads what each branch of a log has seen of the other branches.

A past only grows along a log, so `nsync_step` has a row only where it grows: a *step*. Say that cms
signs its op 5 after it has applied atlas up to op 40, and its op 9 after atlas up to op 70:

    branch   other   position   seq
    cms      atlas   5          40
    cms      atlas   9          70

Had op 7 of cms seen op 50 of atlas? The first step that reaches 50 is at position 9, so it had not.
That takes one index lookup. There is about one step for each author and exchange. A version vector
for each segment would repeat nearly all its entries, and walking the deps would take as long as the
history.

A *part* is one branch up to a seq. What it has seen through the branch that it continues is added
by `branches`, which makes a `Pasts` for each transaction. That holds two things in memory:

    _Cache     what was read. It is discarded whole when a past grows, and by `forget`
    _Unsaved   what has grown within `saving_at_end`. It is discarded at the end of that block
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple, Optional

from sqlalchemy import Connection, bindparam, select

from nsync.core.log.branches import OPEN, LogPosition
from nsync.store import schema
from nsync.store.sql import direct, query_cache
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.watch import BY_KEY

STEP_QUERIES_MAX = 3
"""How many steps are read for one op, before its whole past is read at once. Otherwise a key that
many members wrote would cost a query for each pair of them."""

_BRANCH, _STEP = schema.branch.c, schema.step.c
_BETWEEN = (_STEP.branch == bindparam("branch"), _STEP.other == bindparam("other"))
_FIRST = select(_STEP.seq).where(*_BETWEEN, _STEP.seq >= bindparam("seq")).order_by(_STEP.seq).limit(1)
_BEFORE = select(_STEP.seq).where(*_BETWEEN, _STEP.seq < bindparam("seq")).order_by(_STEP.seq.desc()).limit(1)
_STEP_OF = select(*(query.scalar_subquery() for query in (_FIRST, _BEFORE, _FIRST.with_only_columns(_STEP.position))))
_LAST_SEEN = (
    select(_STEP.seq)
    .where(_STEP.branch == bindparam("branch"), _STEP.other == _BRANCH.id, _STEP.position <= bindparam("seq"))
    .order_by(_STEP.position.desc())
    .limit(1)
    .correlate(schema.branch)
)
_PAST = select(_BRANCH.id, _LAST_SEEN.scalar_subquery()).suffix_with(BY_KEY)
_SEGMENTS, _STEPS = frozenset({schema.segment.name}), frozenset({schema.step.name})


class _Step(NamedTuple):
    """The ops of another branch that came into the past of a branch at once. Steps sort by
    `until`."""

    until: int
    after: int
    seen_at: Optional[int]
    """The first seq that had seen them; None for the rest of the other branch, which is unseen."""


class _Cache:
    """What was read from `nsync_step`."""

    def __init__(self) -> None:
        self.steps: dict[tuple[int, int], list[_Step]] = {}
        """The steps of a branch and another one, in order. So all ops of a changeset share one
        query."""
        self.step_queries: dict[LogPosition, int] = {}
        """How many steps were read for each part."""
        self.pasts: dict[LogPosition, dict[int, int]] = {}
        """The whole past of each part that has needed more than STEP_QUERIES_MAX of them."""


class _Unsaved(NamedTuple):
    """How the pasts have grown within `Pasts.saving_at_end`."""

    rows: list[tuple[int, int, int, int]]
    """The steps that are not in the table yet."""
    pasts: dict[int, list[tuple[int, dict[int, int]]]]
    """For each branch, the seqs at which its past has grown, in order, each with the whole past
    from there on. They answer in place of the table."""


class Pasts:
    """Answers what one part had seen. A past is given as the last seen seq of each other branch."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._cache = _Cache()
        self._unsaved: Optional[_Unsaved] = None

    def forget(self) -> None:
        """Forgets what was read, so that it is read again."""
        self._cache = _Cache()

    # ---- reading

    def has_seen(self, part: LogPosition, position: LogPosition) -> bool:
        """Tells whether `part` includes or has seen the op at `position`. It tries the cheapest
        source first."""
        if part.branch == position.branch:
            return position.seq <= part.seq
        # What is unsaved comes first, because the table and the cache may lack it.
        if (past := self._unsaved_past(part)) is not None:
            return position.seq <= past.get(position.branch, 0)
        cache = self._cache
        if part not in cache.pasts:
            step = self._cached_step(part.branch, position)
            if step is None and (queries := cache.step_queries.get(part, 0)) < STEP_QUERIES_MAX:
                cache.step_queries[part] = queries + 1
                step = self._read_step(part.branch, position)
            if step is not None:
                return step.seen_at is not None and step.seen_at <= part.seq
            cache.pasts[part] = self._read_past(part)
        return position.seq <= cache.pasts[part].get(position.branch, 0)

    def first_seen_at(self, branch: int, position: LogPosition) -> Optional[int]:
        """Returns the first seq of `branch` that has `position` in its past."""
        return (self._cached_step(branch, position) or self._read_step(branch, position)).seen_at

    def of(self, part: LogPosition, applied: int) -> dict[int, int]:
        """Returns the past of `part`, whose branch is applied up to the seq `applied`."""
        if (past := self._unsaved_past(part)) is not None:
            return past
        # Later steps change nothing about an op that is applied, so its answer outlasts them.
        tables = _SEGMENTS if part.seq <= applied else _STEPS
        return query_cache.once(self._connection, tables, (_PAST, part), lambda: self._read_past(part))

    def _unsaved_past(self, part: LogPosition) -> Optional[dict[int, int]]:
        """Returns the past of `part`; None if the stored steps say all about it."""
        grown = self._unsaved.pasts.get(part.branch, ()) if self._unsaved is not None else ()
        count = bisect_left(grown, (part.seq + 1,))  # how often it has grown up to `part.seq`
        return grown[count - 1][1] if count else None

    def _cached_step(self, branch: int, position: LogPosition) -> Optional[_Step]:
        steps = self._cache.steps.get((branch, position.branch), [])
        at = bisect_left(steps, (position.seq,))  # the first one that reaches `position`
        return steps[at] if at < len(steps) and steps[at].after < position.seq else None

    def _read_step(self, branch: int, position: LogPosition) -> _Step:
        self._save()  # first, because the step that reaches `position` may be an unsaved one
        asked = {"branch": branch, "other": position.branch, "seq": position.seq}
        ((last, before, seen_at),) = direct.tuples(self._connection, _STEP_OF, asked)
        step = _Step(last or OPEN, before or 0, seen_at)
        insort(self._cache.steps.setdefault((branch, position.branch), []), step)
        return step

    def _read_past(self, part: LogPosition) -> dict[int, int]:
        rows = direct.tuples(self._connection, _PAST, part._asdict())
        return {branch: seq for branch, seq in rows if seq is not None}

    # ---- writing

    def extend(self, start: LogPosition, seen: dict[int, int], applied: int) -> None:
        """Notes that from the op at `start` on, its branch sees more: the last seqs in `seen`. The
        branch is applied up to the seq `applied`."""
        rows = [(start.branch, other, start.seq, seq) for other, seq in seen.items()]
        if self._unsaved is None:
            self._insert(rows)
        else:
            before = self.of(LogPosition(start.branch, start.seq - 1), applied)
            self._unsaved.rows.extend(rows)
            self._unsaved.pasts.setdefault(start.branch, []).append((start.seq, {**before, **seen}))
        self.forget()  # a cached step may say that these ops are unseen

    @contextmanager
    def saving_at_end(self) -> Iterator[None]:
        """Writes the steps of this block together, at its end or when a query needs them."""
        self._unsaved = _Unsaved([], {})
        try:
            yield
            self._save()
        finally:
            self._unsaved = None

    def _save(self) -> None:
        if self._unsaved is not None:
            self._insert(self._unsaved.rows)
            self._unsaved.rows.clear()

    def _insert(self, rows: list[tuple[int, int, int, int]]) -> None:
        bulk_insert(self._connection, schema.step.name, ("branch", "other", "position", "seq"), rows, is_plain=True)
