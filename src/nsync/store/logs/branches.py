"""Answers questions about the logs within one transaction: which branches they have, how much of
each is valid, what an op had seen, and which grants they hold.

Most logs have one branch. But say that atlas signs ops 1 to 12, is restored from a backup that ends
at op 9, and signs another op 10. Its log then has a second branch, which begins at 10 and continues
the first one after 9. For the rules, each branch is an author of its own (R4.5). A dot names the
branch by its number in this database; cms may number them otherwise, and gets the same answers.

The *path* to an op has one *part* for each branch that leads to it: to the second op 10, the first
branch up to 9, and the second one up to 10. The op has seen all that these parts have seen. `pasts`
answers for one part, and this module puts the answers together.

A `Branches` is made for each transaction, and holds this in memory:

    _cache           what was read, and what follows from it. It is read at the first question, and
                     discarded whole by `forget`: after a write to the logs, a rollback to a
                     savepoint, or a new charter. `change` begins a new one without reading the
                     branches again. What `_pasts` has read is discarded with it
    _unsaved         the changes that are not written yet. It exists only within `saving_at_end`,
                     and `forget` leaves it alone, since the database could not give it back. A
                     savepoint must enclose that whole block, so that its rollback finds nothing
                     unsaved
    has_new_grants   only ever becomes True. After a rollback, that costs one search in vain

The rows of segments are in the cache of the connection (`query_cache`), which forgets them itself
when their table is written or rolled back.

There are few branches, so all are read at once. An author can write any number of grants, so those
of one organisation are read only when they are asked for and have changed (`grants`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any, NamedTuple, Optional, Union

from sqlalchemy import Connection, bindparam, exists, func, select, update

from nsync.core.charter.charter import Charter, Instance, Organisation, Place
from nsync.core.charter.permissions import RecordedGrant
from nsync.core.log import branches as trees
from nsync.core.log.branches import LogPosition, path_to
from nsync.core.log.segment import Dep
from nsync.crdt import Dot
from nsync.crdt.clock import Stamp
from nsync.store import schema
from nsync.store.logs import grants
from nsync.store.logs.grants import GrantingBranch, HomeGrants
from nsync.store.logs.pasts import Pasts
from nsync.store.sql import direct, named_values, query_cache
from nsync.store.sql.watch import BY_KEY

_BRANCH, _OP, _SEGMENT = schema.branch.c, schema.op.c, schema.segment.c
IS_BEHIND = exists().where(_BRANCH.applied < _BRANCH.last, _BRANCH.refused.is_(None))
"""The condition that a log has stored changes that are neither applied nor refused. SQL does
not know the charter, so unlike `Branches.is_awaited` it also holds for the rest of a finished log.
It only says that there may be work."""
_DAMAGED = select(func.min(schema.damaged.c.first)).where(schema.damaged.c.branch == _BRANCH.id).scalar_subquery()
_SEGMENTS = frozenset({schema.segment.name})
_SEGMENT_WITH = (
    select(schema.segment)
    .where(_SEGMENT.branch == bindparam("branch"), _SEGMENT.first <= bindparam("seq"))
    .order_by(_SEGMENT.first.desc())
    .limit(1)
    .suffix_with(BY_KEY)
)
_ALL = select(schema.branch, _DAMAGED).suffix_with(BY_KEY)
_CHANGE = update(schema.branch).where(_BRANCH.id == bindparam("at")).prefix_with(BY_KEY)


_OWN = "own "
"""The prefix of a stored value's name. The value tells on which branch this database signs as
one author. A name has at most 32 characters, so only 22 hex digits of the author follow."""


class BranchRow(NamedTuple):
    """A row of `nsync_branch`, and where the branch is damaged."""

    id: int
    author: bytes
    parent: Optional[int]
    first: int
    last: int
    """The last stored op. The hash and the stamp are those of its segment."""
    hash: bytes
    stamp_ms: int
    stamp_logical: int
    open_segments: int
    """How many segments at its end belong to a changeset whose last segment has not arrived."""
    applied: int
    """The last applied op."""
    applied_hash: Optional[bytes]
    applied_stamp_ms: Optional[int]
    applied_stamp_logical: Optional[int]
    refused: Optional[str]
    damaged: Optional[int]
    """The first damaged op (store.logs.damage); None in the normal case."""

    @property
    def head(self) -> Optional[Dep]:
        """Returns the end of what is applied here; None if nothing of this branch is. The head that
        peers compare is the end of what is stored, which may be later."""
        return None if self.applied_hash is None else Dep(self.author, self.applied, self.applied_hash)  # type: ignore[arg-type]

    @property
    def applied_stamp(self) -> Stamp:
        """Returns the stamp of `head`."""
        return Stamp(self.applied_stamp_ms or 0, self.applied_stamp_logical or 0)


class _Cache:
    """The branches at one moment, and what was found out about them since."""

    def __init__(self, by_id: dict[int, BranchRow]) -> None:
        self.by_id = by_id
        self.by_author: dict[bytes, list[BranchRow]] = {}
        for branch in by_id.values():
            self.by_author.setdefault(branch.author, []).append(branch)
        self.counted_until: dict[bytes, Mapping[int, int]] = {}
        """The answers of `Branches.counted_until`, by author."""
        self.grants: dict[str, HomeGrants] = {}
        """The answers of `Branches.home_grants`, by organisation."""
        self.newest_grants: Optional[dict[int, tuple[int, bytes]]] = None
        """The answer of `grants.newest`; None until the first question about grants."""


class Branches:
    """Answers what the rules ask about branches, pasts and grants. Make one for each transaction,
    and call `forget` when the logs have changed."""

    def __init__(self, connection: Connection, charter: Charter) -> None:
        self._connection = connection
        self.charter = charter
        self.has_new_grants = False
        """Whether this transaction has applied a grant. The indexer sets it."""
        self._pasts = Pasts(connection)
        self._unsaved: Optional[dict[int, dict[str, Any]]] = None
        """The changed columns of each branch, within `saving_at_end`."""

    @cached_property
    def _cache(self) -> _Cache:
        """Reads the branches, with their unsaved changes."""
        stored = map(BranchRow._make, sorted(direct.tuples(self._connection, _ALL)))
        unsaved = self._unsaved or {}
        return _Cache({branch.id: branch._replace(**unsaved.get(branch.id, {})) for branch in stored})

    def forget(self) -> None:
        """Forgets what was read, so that it is read again."""
        vars(self).pop("_cache", None)
        self._pasts.forget()

    def use_charter(self, charter: Charter) -> None:
        """Changes to another charter, which may have revoked keys."""
        self.charter = charter
        self.forget()

    def change(self, branch: int, **columns: Any) -> None:
        """Writes columns of a stored branch, and forgets what followed from them."""
        rows = self.by_id
        if self._unsaved is None:
            direct.run(self._connection, _CHANGE, {"at": branch, **columns})
        else:
            self._unsaved.setdefault(branch, {}).update(columns)
        self._cache = _Cache({**rows, branch: rows[branch]._replace(**columns)})
        self._pasts.forget()

    @contextmanager
    def saving_at_end(self) -> Iterator[None]:
        """Writes each branch that changes in this block once, at its end, and so the pasts. Only
        this object has the changes until then. After an error, the caller must roll back."""
        unsaved = self._unsaved = {}
        try:
            with self._pasts.saving_at_end():
                yield
        finally:
            self._unsaved = None
        for branch, columns in unsaved.items():
            direct.run(self._connection, _CHANGE, {"at": branch, **columns})

    # ---- branches

    @property
    def by_id(self) -> dict[int, BranchRow]:
        """Returns every branch of every log."""
        return self._cache.by_id

    def of(self, author: bytes) -> Sequence[BranchRow]:
        """Returns the branches of `author`'s log."""
        return self._cache.by_author.get(author, ())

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
        return Dot(self._cache.by_id[position.branch].author, position.seq, position.branch)

    def segment_at(self, position: LogPosition) -> bytes:
        """Returns the hash of the segment at `position` if another branch of the log has an op with
        the same number. Then the hash may decide between the two (R3.5). Otherwise returns an empty
        value."""
        of_author = self.of(self._cache.by_id[position.branch].author)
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
        known = self._cache.counted_until
        if author not in known:
            known[author] = self._read_counted_until(author)
        return known[author]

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
        return position.seq <= self.counted_until(self._cache.by_id[position.branch].author)[position.branch]

    # ---- pasts

    def saw(self, later: Dot, earlier: Dot) -> bool:
        """Tells whether `earlier` is in the past of `later`."""
        if later.branch == earlier.branch:
            return earlier.seq < later.seq
        position = LogPosition(earlier.branch, earlier.seq)
        path = path_to(self._cache.by_id, LogPosition(later.branch, later.seq))
        return any(self._pasts.has_seen(part, position) for part in path)

    def first_seen(self, by: Organisation, dot: Dot) -> Optional[Stamp]:
        """Returns the least stamp at which organisation `by` had `dot`, an op of another
        organisation, in its past; None if it has not seen it yet. Only the valid part of its logs
        is used."""
        first_sightings = []
        for branch in self.all_of(by):
            seq = self._pasts.first_seen_at(branch.id, LogPosition(dot.branch, dot.seq))
            if seq is not None:
                first_sightings.append(LogPosition(branch.id, seq))
        valid = [position for position in first_sightings if self.counts(position)]
        return min(map(self._stamp, valid), default=None)

    def _stamp(self, position: LogPosition) -> Stamp:
        query = select(_OP.stamp_ms, _OP.stamp_logical).where(_OP.branch == position.branch, _OP.seq <= position.seq)
        return Stamp(*self._connection.execute(query.order_by(_OP.seq.desc()).limit(1)).one())

    def past(self, position: LogPosition) -> dict[int, int]:
        """Returns what the op at `position` had seen: the last seq of each branch. Its own log
        before it is not listed."""
        last_seqs: dict[int, int] = {}
        for part in path_to(self.by_id, position):
            for other, seq in self._pasts.of(part, self.by_id[part.branch].applied).items():
                last_seqs[other] = max(seq, last_seqs.get(other, 0))
        return last_seqs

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
        ends = []
        for branch in self.all_of(who):
            if branch.head is not None and (valid_until := self.counted_until(branch.author)[branch.id]):
                ends.append(LogPosition(branch.id, min(branch.applied, valid_until)))
        return self.closure(ends)

    def extend_past(self, branch: int, first: int, deps: Sequence[LogPosition]) -> dict[int, tuple[int, int]]:
        """Stores what the author of `branch` sees in addition from seq `first` on, by these deps.
        Returns it as other branch → (last seq before, last seq now)."""
        if not deps:
            return {}
        before = self.closure([LogPosition(branch, first - 1)])
        now = {other: seq for other, seq in sorted(self.closure(deps).items()) if seq > before.get(other, 0)}
        if now:
            self._pasts.extend(LogPosition(branch, first), now, self.by_id[branch].applied)
        return {other: (before.get(other, 0), seq) for other, seq in now.items()}

    # ---- grants

    def grants_of(self, by: Organisation, scope: Optional[str] = None) -> Sequence[RecordedGrant]:
        """Returns the grants in the logs of organisation `by`; only those in `scope`, if it is
        given."""
        return self.home_grants(by).in_scope(scope)

    def home_grants(self, by: Organisation) -> HomeGrants:
        """Returns the same object for as long as the grants of `by` are the same."""
        known = self._cache.grants
        if by.name not in known:
            known[by.name] = grants.of(self._connection, by.name, tuple(self._granting_branches(by)))
        return known[by.name]

    def _granting_branches(self, by: Organisation) -> Iterator[GrantingBranch]:
        cache = self._cache
        for branch in self.all_of(by):
            if cache.newest_grants is None:  # an organisation without a log needs no query
                cache.newest_grants = grants.newest(self._connection)
            if branch.id in cache.newest_grants:
                seq, segment = cache.newest_grants[branch.id]
                valid_until = min(seq, self.counted_until(branch.author)[branch.id])
                yield GrantingBranch(branch.id, branch.author, branch.first, segment, valid_until)
