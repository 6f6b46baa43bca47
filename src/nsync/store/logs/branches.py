"""Reads the logs within one transaction: their branches, heads, pasts and grants.

For the rules each branch is an author of its own (R4.5). A dot names the branch by its number in
this database. Every numbering gives the same answers. A question about a past takes one index
lookup in `nsync_step`.

There are few branches, so all are read at once. An author can write any number of grants and
revocations. So those of one organisation are read only when they are asked for and have changed
(`grants`).

A past only grows along a log, so `nsync_step` has a row only where an author saw more of another
branch: about one per author and exchange. A version vector per segment would repeat nearly all its
entries, and walking the deps would take as long as the history.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from typing import Any, NamedTuple, Optional, Union

from sqlalchemy import Connection, bindparam, exists, func, select, update

from nsync.core.charter.charter import Charter, Instance, Organisation, Place
from nsync.core.charter.permissions import RecordedGrant
from nsync.core.log import branches as trees
from nsync.core.log.branches import OPEN, LogPosition, path_to
from nsync.core.log.segment import Dep
from nsync.crdt import Dot
from nsync.crdt.clock import Stamp
from nsync.store import schema
from nsync.store.logs import grants
from nsync.store.logs.grants import GrantingBranch, HomeGrants
from nsync.store.sql import direct, named_values, query_cache
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.watch import BY_KEY

STEP_QUERIES_MAX = 3
"""How many steps are read for one op, before its whole past is read at once. Otherwise a key that
many members wrote would cost a query for each pair of them."""

_BRANCH, _STEP, _SEGMENT = schema.branch.c, schema.step.c, schema.segment.c
IS_BEHIND = exists().where(_BRANCH.applied < _BRANCH.last, _BRANCH.refused.is_(None))
"""The condition that a log has stored changes that are neither applied nor refused."""
_OP = schema.op.c
_DAMAGED = select(func.min(schema.damaged.c.first)).where(schema.damaged.c.branch == _BRANCH.id).scalar_subquery()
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
_SEGMENTS = frozenset({schema.segment.name})
_SEGMENT_WITH = (
    select(schema.segment)
    .where(_SEGMENT.branch == bindparam("branch"), _SEGMENT.first <= bindparam("seq"))
    .order_by(_SEGMENT.first.desc())
    .limit(1)
    .suffix_with(BY_KEY)
)
_STEPS = frozenset({schema.step.name})
_ALL = select(schema.branch, _DAMAGED).suffix_with(BY_KEY)
_CHANGE = update(schema.branch).where(_BRANCH.id == bindparam("at")).prefix_with(BY_KEY)


_OWN = "own "
"""The prefix of a stored value's name. The value tells on which branch this database signs as
one author."""


class BranchRow(NamedTuple):
    """A row of `nsync_branch`, and where the branch is damaged."""

    id: int
    author: bytes
    parent: Optional[int]
    first: int
    last: int
    hash: bytes
    stamp_ms: int
    stamp_logical: int
    open_segments: int
    applied: int
    applied_hash: Optional[bytes]
    applied_stamp_ms: Optional[int]
    applied_stamp_logical: Optional[int]
    refused: Optional[str]
    damaged: Optional[int]
    """The first damaged op (store.logs.damage); None in the normal case."""

    @property
    def head(self) -> Optional[Dep]:
        """Returns the end of what is applied here; None if nothing of this branch is."""
        return None if self.applied_hash is None else Dep(self.author, self.applied, self.applied_hash)  # type: ignore[arg-type]

    @property
    def applied_stamp(self) -> Stamp:
        """Returns the stamp of `head`."""
        return Stamp(self.applied_stamp_ms or 0, self.applied_stamp_logical or 0)


class _Step(NamedTuple):
    """A part of another branch that came into the past of a branch at once."""

    until: int
    after: int
    seen_at: Optional[int]
    """The first seq that had seen it; None for the rest of the other branch, which is unseen."""


class Branches:
    """Answers what the rules ask about branches, pasts and grants. Make one for each transaction,
    and call `forget` when the logs have changed."""

    def __init__(self, connection: Connection, charter: Charter) -> None:
        self._connection = connection
        self.charter = charter
        self._counting: dict[bytes, Mapping[int, int]] = {}
        self._seen: dict[tuple[int, int], list[_Step]] = {}
        """The steps that were read of what one branch saw of another, in order. So all ops of a
        changeset share one query."""
        self._step_queries: Counter[LogPosition] = Counter()
        self._pasts: dict[LogPosition, dict[int, int]] = {}
        self._grants: dict[str, HomeGrants] = {}
        self.has_new_grants = False
        """Whether this transaction has applied a grant."""
        self._unsaved: Optional[dict[int, dict[str, Any]]] = None
        """The changed columns of each branch, within `saving_at_end`."""
        self._unsaved_steps: list[tuple[int, int, int, int]] = []
        self._recent_pasts: dict[int, list[tuple[int, dict[int, int]]]] = {}
        """For each branch whose past has grown within that block, seqs with the past from there
        on."""

    def forget(self) -> None:
        """Forgets what was read, so that it is read again."""
        self._counting.clear()
        self._forget_steps()
        self._grants.clear()
        for name in ("by_id", "_by_author", "_newest_grants"):
            self.__dict__.pop(name, None)

    def _forget_steps(self) -> None:
        self._seen.clear()
        self._step_queries.clear()
        self._pasts.clear()

    # ---- branches

    @cached_property
    def by_id(self) -> dict[int, BranchRow]:
        """Returns every branch of every log."""
        stored = map(BranchRow._make, sorted(direct.tuples(self._connection, _ALL)))
        unsaved = self._unsaved or {}
        return {branch.id: branch._replace(**unsaved.get(branch.id, {})) for branch in stored}

    def change(self, branch: int, **columns: Any) -> None:
        """Writes columns of a stored branch, and forgets what followed from them."""
        rows = self.by_id
        if self._unsaved is None:
            direct.run(self._connection, _CHANGE, {"at": branch, **columns})
        else:
            self._unsaved.setdefault(branch, {}).update(columns)
        self.forget()
        self.by_id = {**rows, branch: rows[branch]._replace(**columns)}

    @contextmanager
    def saving_at_end(self) -> Iterator[None]:
        """Writes each branch that changes in this block once, at its end, and so the steps. Only
        this object has the changes until then. After an error, the caller must roll back."""
        unsaved = self._unsaved = {}
        try:
            yield
            self._save_steps()
        finally:
            self._unsaved, self._unsaved_steps, self._recent_pasts = None, [], {}
        for branch, columns in unsaved.items():
            direct.run(self._connection, _CHANGE, {"at": branch, **columns})

    @cached_property
    def _by_author(self) -> dict[bytes, list[BranchRow]]:
        by_author: dict[bytes, list[BranchRow]] = {}
        for branch in self.by_id.values():
            by_author.setdefault(branch.author, []).append(branch)
        return by_author

    def of(self, author: bytes) -> Sequence[BranchRow]:
        """Returns the branches of `author`'s log."""
        return self._by_author.get(author, ())

    def all_of(self, who: Union[Instance, Organisation]) -> list[BranchRow]:
        """Returns the branches of all logs of an instance or organisation, for all its keys."""
        return [branch for key in who.keys for branch in self.of(key.author)]

    def whole_until(self, branch: BranchRow) -> int:
        """Returns the last op of `branch` before the first damaged one. It is before the first op
        of `branch` if the damage is in a branch that this one continues."""
        parent = self.by_id[branch.parent] if branch.parent is not None else None
        if parent is not None and self.whole_until(parent) < branch.first - 1:
            return branch.first - 1
        return branch.last if branch.damaged is None else branch.damaged - 1

    def find(self, author: bytes, end: Place) -> Optional[LogPosition]:
        """Returns the position of `end`; None if its segment is not applied here."""
        for branch in self.of(author):
            if branch.applied_hash == end.hash and branch.applied == end.seq:
                return LogPosition(branch.id, branch.applied)
            if branch.first <= end.seq <= branch.applied:
                row = self.segment_with(LogPosition(branch.id, end.seq))
                if row is not None and (row.last, row.hash) == (end.seq, end.hash):
                    return LogPosition(branch.id, end.seq)
        return None

    def missing(self, author: bytes, ends: Iterable[Place]) -> list[Place]:
        """Returns those of `ends` that are not applied here. A revocation that names one of them
        has no effect (`counted_until`)."""
        return [end for end in ends if self.find(author, end) is None]

    def segment_with(self, position: LogPosition) -> Any:
        """Returns the row of the segment with the op at `position`; None if there is none. Many
        changesets name the same ones as deps."""
        return query_cache.once(
            self._connection,
            _SEGMENTS,
            (_SEGMENT_WITH, position),
            lambda: direct.first(self._connection, _SEGMENT_WITH, position._asdict()),
        )

    def remember_segment(self, row: Any) -> None:
        """Lets `segment_with` know a row of `nsync_segment`, for deps that name its end."""
        question = (_SEGMENT_WITH, LogPosition(row.branch, row.last))
        query_cache.once(self._connection, _SEGMENTS, question, lambda: row)

    def dot(self, position: LogPosition) -> Dot:
        """Returns the dot of the op at `position`."""
        return Dot(self.by_id[position.branch].author, position.seq, position.branch)

    def segment_at(self, position: LogPosition) -> bytes:
        """Returns the hash of the segment at `position` if another branch of the log has an op with
        the same number. Then the hash may decide between the two (R3.5). Otherwise returns an empty
        value."""
        of_author = self.of(self.by_id[position.branch].author)
        if len(of_author) == 1 or sum(branch.first <= position.seq <= branch.last for branch in of_author) == 1:
            return b""
        return bytes(self.segment_with(position).hash)

    # ---- own branches

    def own_branch(self, author: bytes) -> Optional[int]:
        """Returns the branch on which this database signs as `author`. Nobody else's segments are
        on it. Returns None before the first one is signed."""
        stored = named_values.read(self._connection, _OWN + author.hex()[:22])
        return None if stored is None else int(stored)

    def set_own_branch(self, author: bytes, branch: int) -> None:
        """Lets this database sign as `author` on `branch` from now on."""
        named_values.write(self._connection, _OWN + author.hex()[:22], b"%d" % branch)

    # ---- what is valid

    def counted_until(self, author: bytes) -> Mapping[int, int]:
        """Returns the last valid seq on each branch of `author`'s log. A revoked key loses the rest
        of its log only once all its last valid positions are here (R5.1)."""
        if author not in self._counting:
            self._counting[author] = self._read_counted_until(author)
        return self._counting[author]

    def _read_counted_until(self, author: bytes) -> Mapping[int, int]:
        key = self.charter.key_of(author)
        tree = {branch.id: branch for branch in self.of(author)}
        if key is None:
            return dict.fromkeys(tree, 0)
        if key.ends is None:
            return trees.counted_until(tree, None)
        positions = [self.find(author, end) for end in key.ends]
        applied = [position for position in positions if position is not None]
        return trees.counted_until(tree, applied if len(applied) == len(positions) else None)

    def is_finished(self, author: bytes) -> bool:
        """Tells whether a key is revoked, and all of its log that stays valid is applied. Nothing
        waits for the rest, which has no effect and may never be applicable (R4.4)."""
        key = self.charter.key_of(author)
        return key is not None and key.ends is not None and not self.missing(author, key.ends)

    def is_awaited(self, branch: BranchRow) -> bool:
        """Tells whether a branch has stored ops that may still take effect."""
        return branch.applied < branch.last and not branch.refused and not self.is_finished(branch.author)

    def counts(self, position: LogPosition) -> bool:
        """Tells whether the op at `position` lies within the valid part of its log."""
        return position.seq <= self.counted_until(self.by_id[position.branch].author)[position.branch]

    # ---- pasts

    def saw(self, later: Dot, earlier: Dot) -> bool:
        """Tells whether `earlier` is in the past of `later`."""
        if later.branch == earlier.branch:
            return earlier.seq < later.seq
        position = LogPosition(earlier.branch, earlier.seq)
        return any(self._has_seen(part, position) for part in path_to(self.by_id, LogPosition(later.branch, later.seq)))

    def _has_seen(self, part: LogPosition, position: LogPosition) -> bool:
        if part.branch == position.branch:
            return position.seq <= part.seq
        if (past := self._recent_past(part)) is not None:
            return position.seq <= past.get(position.branch, 0)
        if part not in self._pasts:
            step = self._cached_step(part.branch, position)
            if step is None and self._step_queries[part] < STEP_QUERIES_MAX:
                self._step_queries[part] += 1
                step = self._read_step(part.branch, position)
            if step is not None:
                return step.seen_at is not None and step.seen_at <= part.seq
            self._pasts[part] = self._read_past(part)
        return position.seq <= self._pasts[part].get(position.branch, 0)

    def first_seen(self, by: Organisation, dot: Dot) -> Optional[Stamp]:
        """Returns the least stamp at which organisation `by` had `dot`, an op of another
        organisation, in its past; None if it has not seen it yet. Only the valid part of its logs
        is used."""
        first_sightings = []
        for branch in self.all_of(by):
            seq = self._first_seen_at(branch.id, LogPosition(dot.branch, dot.seq))
            if seq is not None:
                first_sightings.append(LogPosition(branch.id, seq))
        valid = [position for position in first_sightings if self.counts(position)]
        return min(map(self._stamp, valid), default=None)

    def _stamp(self, position: LogPosition) -> Stamp:
        query = select(_OP.stamp_ms, _OP.stamp_logical).where(_OP.branch == position.branch, _OP.seq <= position.seq)
        return Stamp(*self._connection.execute(query.order_by(_OP.seq.desc()).limit(1)).one())

    def _first_seen_at(self, branch: int, position: LogPosition) -> Optional[int]:
        """Returns the first seq of `branch` that has `position` in its past."""
        return (self._cached_step(branch, position) or self._read_step(branch, position)).seen_at

    def _cached_step(self, branch: int, position: LogPosition) -> Optional[_Step]:
        steps = self._seen.get((branch, position.branch), [])
        at = bisect_left(steps, (position.seq,))
        return steps[at] if at < len(steps) and steps[at].after < position.seq else None

    def _read_step(self, branch: int, position: LogPosition) -> _Step:
        self._save_steps()
        asked = {"branch": branch, "other": position.branch, "seq": position.seq}
        ((last, before, seen_at),) = direct.tuples(self._connection, _STEP_OF, asked)
        step = _Step(last or OPEN, before or 0, seen_at)
        insort(self._seen.setdefault((branch, position.branch), []), step)
        return step

    def past(self, position: LogPosition) -> dict[int, int]:
        """Returns what the op at `position` had seen: the last seq of each branch. Its own log
        before it is not listed."""
        last_seqs: dict[int, int] = {}
        for part in path_to(self.by_id, position):
            for other, seq in self._past_on_branch(part).items():
                last_seqs[other] = max(seq, last_seqs.get(other, 0))
        return last_seqs

    def _past_on_branch(self, part: LogPosition) -> dict[int, int]:
        if (recent := self._recent_past(part)) is not None:
            return recent
        # Later steps change nothing about an op that is applied.
        tables = _SEGMENTS if part.seq <= self.by_id[part.branch].applied else _STEPS
        return query_cache.once(self._connection, tables, (_PAST, part), partial(self._read_past, part))

    def _recent_past(self, part: LogPosition) -> Optional[dict[int, int]]:
        """Returns the past of an op, unless the stored steps say all about it."""
        pasts = self._recent_pasts.get(part.branch, ())
        count = bisect_left(pasts, (part.seq + 1,))
        return pasts[count - 1][1] if count else None

    def _read_past(self, part: LogPosition) -> dict[int, int]:
        rows = direct.tuples(self._connection, _PAST, part._asdict())
        return {branch: seq for branch, seq in rows if seq is not None}

    def closure(self, positions: Iterable[LogPosition]) -> dict[int, int]:
        """Returns what a segment sees that names these positions: the positions, what they
        continue, and their pasts."""
        reached: dict[int, int] = {}
        for position in positions:
            for other, seq in [*path_to(self.by_id, position), *self.past(position).items()]:
                reached[other] = max(seq, reached.get(other, 0))
        return reached

    def seen_by(self, who: Union[Instance, Organisation]) -> dict[int, int]:
        """Returns all that an instance or organisation has seen, its own logs included, as far as
        they are valid and applied here."""
        own = [
            branch
            for branch in self.all_of(who)
            if branch.head is not None and self.counted_until(branch.author)[branch.id]
        ]
        return self.closure(
            LogPosition(branch.id, min(branch.applied, self.counted_until(branch.author)[branch.id])) for branch in own
        )

    def extend_past(self, branch: int, first: int, deps: Sequence[LogPosition]) -> dict[int, tuple[int, int]]:
        """Stores what the author of `branch` sees in addition from seq `first` on, by these deps.
        Returns it as other branch → (last seq before, last seq now)."""
        if not deps:
            return {}
        before = self.closure([LogPosition(branch, first - 1)])
        seen = self.closure(deps)
        grown = {
            other: (before.get(other, 0), seq) for other, seq in sorted(seen.items()) if seq > before.get(other, 0)
        }
        if grown:
            now = {other: seq for other, (_, seq) in grown.items()}
            self._unsaved_steps += [(branch, other, first, seq) for other, seq in now.items()]
            if self._unsaved is None:
                self._save_steps()
            else:
                past = {**self._past_on_branch(LogPosition(branch, first - 1)), **now}
                self._recent_pasts.setdefault(branch, []).append((first, past))
            self._forget_steps()
        return grown

    def _save_steps(self) -> None:
        rows, self._unsaved_steps = self._unsaved_steps, []
        bulk_insert(self._connection, schema.step.name, ("branch", "other", "position", "seq"), rows, is_plain=True)

    def use_charter(self, charter: Charter) -> None:
        """Changes to another charter, which may have revoked keys."""
        self.charter = charter
        self.forget()

    # ---- grants

    def grants_of(self, by: Organisation, scope: Optional[str] = None) -> Sequence[RecordedGrant]:
        """Returns the grants in the logs of organisation `by`; only those in `scope`, if it is
        given."""
        return self.home_grants(by).in_scope(scope)

    def home_grants(self, by: Organisation) -> HomeGrants:
        """Returns the same object for as long as the grants of `by` are the same."""
        if by.name not in self._grants:
            self._grants[by.name] = grants.of(self._connection, by.name, tuple(self._granting_branches(by)))
        return self._grants[by.name]

    @cached_property
    def _newest_grants(self) -> dict[int, tuple[int, bytes]]:
        return grants.newest(self._connection)

    def _granting_branches(self, by: Organisation) -> Iterator[GrantingBranch]:
        for branch in self.all_of(by):
            if branch.id in self._newest_grants:
                seq, segment = self._newest_grants[branch.id]
                valid_until = min(seq, self.counted_until(branch.author)[branch.id])
                yield GrantingBranch(branch.id, branch.author, branch.first, segment, valid_until)
