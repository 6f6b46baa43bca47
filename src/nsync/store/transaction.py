"""Reads and changes the logs and the catalogue in one transaction: stores segments, applies
changesets, and publishes own ones (R4.2-R4.4).

This takes two steps, each with its own commit. `store` keeps verified segments, so nothing that was
acknowledged is lost. `apply_next` applies the next changeset whose deps are applied. It updates the
index, the pasts, the catalogue and the head in the caller's transaction. With the bridge, the same
transaction writes Rucio's rows. An own changeset takes the same way, in one transaction.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import chain
from typing import NamedTuple, Optional

from sqlalchemy import Connection, select, update

from nsync.core.charter.charter import AuthorId, Charter, Place, Verify
from nsync.core.log.admission import check_deps
from nsync.core.log.branches import LogPosition
from nsync.core.log.heads import Head, Receipt, StoredSegment
from nsync.core.log.segment import (
    DEPS_MAX,
    EMPTY,
    Dep,
    Header,
    Segment,
    Sign,
    Tip,
    build_changeset,
    decode_header,
    segment_name,
    split_into_changesets,
)
from nsync.crdt.clock import AHEAD_MS_MAX, Stamp, next_stamp
from nsync.errors import RejectedSegment
from nsync.failpoints import failpoint
from nsync.store import schema
from nsync.store.catalogue import rules_version
from nsync.store.catalogue.acknowledgements import requested_closes
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.logs import damage, read
from nsync.store.logs.append import SegmentWriter, decode_batch
from nsync.store.logs.branches import Branches, BranchRow
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.update.charter_change import adopt
from nsync.store.update.rebuild import rebuild

_SEGMENT, _BRANCH, _OP = schema.segment.c, schema.branch.c, schema.op.c

PART_STATEMENTS = 1 << 15
"""After how many statements of a changeset the catalogue is updated, within the same transaction.
So only these are in memory at once."""


class Applied(NamedTuple):
    """Describes a changeset that took effect: how many catalogue entries it changed
    (`Catalogue.changes`), and how many of its statements are void."""

    author: AuthorId
    first: int
    last: int
    changed: int
    void: int


class _Changeset(NamedTuple):
    """Holds the next changeset of a branch, with all its segments."""

    branch: BranchRow
    segments: list[tuple[BranchRow, Header]]
    """Each header with the branch on which it is stored. What was signed before a fork is on the
    parent branch."""


class Transaction:
    """Reads and writes the logs and the catalogue within one transaction of the database."""

    def __init__(self, connection: Connection, charter: Charter) -> None:
        self.connection = connection
        self.branches = Branches(connection, charter)
        self.applying: Optional[bytes] = None
        """The author of the changeset that is being applied, for the caller to use after an
        error."""

    @property
    def charter(self) -> Charter:
        """Returns the charter by which statements are judged."""
        return self.branches.charter

    @cached_property
    def catalogue(self) -> Catalogue:
        """Returns the catalogue of this transaction."""
        return Catalogue(self.connection, self.branches)

    def forget(self) -> None:
        """Forgets all that was read. Call it after the rollback of a savepoint, or when somebody
        else has written through this connection."""
        self.branches.forget()
        self.__dict__.pop("catalogue", None)

    # ---- what peers ask

    def stored_heads(self) -> list[Head]:
        """Returns the end of each branch of each log, applied or waiting."""
        return read.heads(self.connection, self.branches)

    def unknown(self, theirs: Collection[Head]) -> list[Head]:
        """Returns those of a peer's heads whose segments are not stored here."""
        return read.unknown(self.connection, self.branches, theirs)

    def locator(self, author: bytes) -> list[Place]:
        """Returns places of `author`'s log here, from which a peer can continue
        (store.logs.read.locator)."""
        return read.locator(self.connection, self.branches, author)

    def segments_after(
        self, have: Mapping[bytes, Sequence[Place]], bytes_max: int, verify: Optional[Verify] = None
    ) -> list[StoredSegment]:
        """Returns the next segments of the authors in `have` after the places given, in the order
        in which they came here.

        Raises DamagedSegment (store.logs.read.segments_after).
        """
        return read.segments_after(self.connection, self.branches, have, bytes_max, verify)

    # ---- storing

    def store(self, segments: Sequence[Segment]) -> Receipt:
        """Stores those of `segments` that continue their logs, or replace damaged ones.
        `decode_batch` must have checked them."""
        others = damage.replace_damaged(self.connection, self.branches, segments)
        receipt = SegmentWriter(self.connection, self.branches).store(others)
        failpoint("log-segment-stored")
        return receipt._replace(stored=receipt.stored + len(segments) - len(others))

    # ---- applying

    def heads(self) -> dict[int, BranchRow]:
        """Returns the branches with an applied head that no other applied branch continues."""
        applied = {id: branch for id, branch in self.branches.by_id.items() if branch.head is not None}
        continued = {(branch.parent, branch.first - 1) for branch in applied.values()}
        return {id: branch for id, branch in applied.items() if (id, branch.applied) not in continued}

    def apply_next(
        self, now_ms: int, skipped_authors: Collection[bytes] = (), catalogue: bool = True
    ) -> Optional[Applied]:
        """Applies one changeset whose deps are applied, and returns what it changed; None if there
        is none.

        Changesets of `skipped_authors` are left for later. If this fails, `applying` names the
        author. Without `catalogue`, the catalogue stays as it is until `rebuild`. So a new instance
        that gets millions of ops derives the catalogue once, at the end.
        """
        for changeset in self._complete_changesets():
            author = changeset.branch.author
            if author in skipped_authors or self._waits_for(changeset, now_ms) is not None:
                continue
            try:
                deps = self._check(changeset)
            except RejectedSegment as error:
                self._refuse(changeset.branch, str(error))
                continue
            self.applying = author
            return self._apply(changeset, deps, catalogue)
        return None

    def waiting_reasons(self, now_ms: int) -> dict[bytes, str]:
        """Returns why changesets wait: for each log whose next changeset is here but not applied,
        the name of this changeset and what it waits for."""
        found = {}
        for changeset in self._complete_changesets():
            reason = self._waits_for(changeset, now_ms)
            if reason is not None:
                author, first, last = (
                    changeset.branch.author,
                    changeset.segments[0][1].first,
                    changeset.segments[-1][1].last,
                )
                found[author] = f"{segment_name(author, first, last)} {reason}"
        return found

    def unknown_authors(self) -> set[bytes]:
        """Returns the authors that complete changesets wait for, and that no document here
        names."""
        deps = (
            dep for changeset in self._complete_changesets() for _, header in changeset.segments for dep in header.deps
        )
        return {dep.author for dep in deps if self.charter.by_author(dep.author) is None}

    def _complete_changesets(self) -> list[_Changeset]:
        """Returns the next changeset of each branch, if all its segments are here and none is
        damaged or refused."""
        found = []
        for branch in self.branches.by_id.values():
            segments = self._waiting_before(branch) if branch.applied < branch.last and branch.refused is None else None
            if segments is not None:
                for header, commits in self._waiting(branch, branch.last):
                    segments.append((branch, header))
                    if commits:
                        found.append(_Changeset(branch, segments))
                        break
        return sorted(found, key=lambda changeset: (changeset.branch.author, changeset.branch.id))

    def _waiting_before(self, branch: BranchRow) -> Optional[list[tuple[BranchRow, Header]]]:
        """Returns the segments that `branch` continues and that are not applied yet: the beginning
        of its next changeset. Returns None if they hold more than that beginning."""
        parent = self.branches.by_id[branch.parent] if branch.parent is not None else None
        if parent is None or branch.applied >= branch.first or parent.applied >= branch.first - 1:
            return []
        found, waiting = self._waiting_before(parent), list(self._waiting(parent, branch.first - 1))
        if found is None or parent.refused is not None or any(commits for _, commits in waiting):
            return None
        whole = bool(waiting) and waiting[-1][0].last == branch.first - 1
        return [*found, *((parent, header) for header, _ in waiting)] if whole else None

    def _waiting(self, branch: BranchRow, until: int) -> Iterator[tuple[Header, bool]]:
        """Reads the next segments of `branch` before the first damaged one, and whether each ends a
        changeset."""
        query = select(schema.segment).where(
            _SEGMENT.branch == branch.id, _SEGMENT.first > branch.applied, _SEGMENT.last <= until
        )
        if branch.damaged is not None and branch.damaged > branch.applied:
            query = query.where(_SEGMENT.first < branch.damaged)
        rows, line = self.connection.execute(query.order_by(_SEGMENT.first)), (LogPosition(branch.id, branch.last),)
        for row, header in read.check_rows(rows, branch.author, line, branch.applied):
            yield header, row.commits

    def _waits_for(self, changeset: _Changeset, now_ms: int) -> Optional[str]:
        """Returns what a complete changeset waits for; None if it can be applied."""
        ahead_ms = changeset.segments[-1][1].stamp.ms - now_ms
        if ahead_ms > AHEAD_MS_MAX:
            return f"is stamped {ahead_ms} ms ahead of the clock here, and is applied once time has caught up"
        for dep in (dep for _, header in changeset.segments for dep in header.deps):
            if self._find(dep) is None:
                return f"waits for {dep.author.hex()[:12]} {dep.seq}, which is not applied here yet"
        return None

    def _check(self, changeset: _Changeset) -> list[list[LogPosition]]:
        """Returns the positions that each segment names as its deps. All of them are applied.
        Raises RejectedSegment for deps that no honest author names."""
        branch, header = changeset.segments[0]
        seen = self.branches.closure([LogPosition(branch.id, header.first - 1)])
        found = []
        for _, header in changeset.segments:
            positions = {dep: self._find(dep) for dep in header.deps}
            stamps = {
                dep: self._stamp(position) if position is not None else None for dep, position in positions.items()
            }
            check_deps(header, stamps, lambda dep, positions=positions: _saw(seen, positions[dep]))  # type: ignore[misc]
            deps = [position for position in positions.values() if position is not None]
            for other, seq in self.branches.closure(deps).items():
                seen[other] = max(seq, seen.get(other, 0))
            found.append(deps)
        return found

    def _find(self, dep: Dep) -> Optional[LogPosition]:
        return self.branches.find(dep.author, Place(dep.seq, dep.hash))

    def _stamp(self, position: LogPosition) -> Optional[Stamp]:
        """Returns the stamp of the segment that ends at `position`; None if it does not end a
        changeset."""
        branch = self.branches.by_id[position.branch]
        if branch.applied == position.seq and not any(
            (b.parent, b.first) == (position.branch, position.seq + 1) for b in self.branches.of(branch.author)
        ):
            # Only a branch that another one continues can end in the middle of a changeset.
            return branch.applied_stamp
        query = select(_SEGMENT.header, _SEGMENT.commits).where(
            _SEGMENT.branch == position.branch, _SEGMENT.first <= position.seq
        )
        row = self.connection.execute(query.order_by(_SEGMENT.first.desc()).limit(1)).one()
        return decode_header(row.header).stamp if row.commits else None

    def _refuse(self, branch: BranchRow, reason: str) -> None:
        """Marks a branch whose next changeset has a valid signature and still cannot be applied.
        Nothing of the branch is applied from there on."""
        self.connection.execute(update(schema.branch).where(_BRANCH.id == branch.id).values(refused=reason))
        self.branches.forget()

    def _apply(self, changeset: _Changeset, deps: Sequence[list[LogPosition]], catalogue: bool = True) -> Applied:
        self.catalogue.changes.clear()
        void, before = 0, self.catalogue.counted_logs()
        for (branch, header), positions in zip(changeset.segments, deps):
            self.catalogue.add_seen(branch, self.branches.extend_past(branch.id, header.first, positions))
            ops = read.signed_ops(self.connection, branch.id, header)
            with collector_paused():
                self.catalogue.index_segment(branch, header, ops, catalogue)
            if header.commit or self.catalogue.pending_statements >= PART_STATEMENTS:
                failpoint("log-slots-joined")
            self._advance(branch, header)
            if header.commit or self.catalogue.pending_statements >= PART_STATEMENTS:
                failpoint("log-head-advanced")
                if catalogue:
                    self.catalogue.update(before)
                else:
                    self.catalogue.mark_behind()
                void += self.catalogue.count_void()
                before = self.catalogue.counted_logs()
        failpoint("log-catalogue-shown")
        author, (_, first), (_, last) = changeset.branch.author, changeset.segments[0], changeset.segments[-1]
        return Applied(AuthorId(author), first.first, last.last, len(self.catalogue.changes), void)

    def _advance(self, branch: BranchRow, header: Header) -> None:
        query = select(_SEGMENT.hash).where(_SEGMENT.branch == branch.id, _SEGMENT.first == header.first)
        end = {
            "applied": header.last,
            "applied_hash": self.connection.execute(query).scalar_one(),
            "applied_stamp_ms": header.stamp.ms,
            "applied_stamp_logical": header.stamp.logical,
        }
        self.connection.execute(update(schema.branch).where(_BRANCH.id == branch.id).values(**end))
        self.branches.forget()

    def name_of(self, applied: Applied) -> str:
        """Returns the name of a changeset in texts and in the parked table."""
        return f"{self.charter.name_of(applied.author)} {applied.first}-{applied.last}"

    # ---- rebuilds and charters

    def rebuild(self) -> int:
        """Derives the catalogue again from all that counts, in bounded memory. Returns how many ops
        were read."""
        return rebuild(self.catalogue)

    def upgrade(self) -> int:
        """Shows what an earlier nsync has stored and could not read. Returns how many entries
        change by it (`Catalogue.changes`)."""
        self.catalogue.changes.clear()
        if rules_version.is_outdated(self.connection):
            self.catalogue.update({})
        return len(self.catalogue.changes)

    def adopt(self, charter: Charter) -> int:
        """Changes to a new version of the charter. Returns how many entries change by it
        (`Catalogue.changes`)."""
        adopt(self.catalogue, charter)
        return len(self.catalogue.changes)

    # ---- publishing

    def publish(
        self, ops: Iterable[bytes], author: AuthorId, sign: Sign, now_ms: int, catalogue: bool = True
    ) -> Applied:
        """Publishes `ops` as one changeset. Raises ValueError, after which nothing may be
        committed."""
        published = list(self.publish_all(ops, author, sign, now_ms, catalogue))
        if len(published) != 1:
            raise ValueError(f"these ops make {len(published)} changesets; publish from one to a million at once")
        return published[0]

    def publish_all(
        self, ops: Iterable[bytes], author: AuthorId, sign: Sign, now_ms: int, catalogue: bool = True
    ) -> Iterator[Applied]:
        """Publishes `ops`, if there are any, with the closes that grantees have asked for. This is
        one changeset unless it is very large. Yields each one when it is applied."""
        me, rest = self.charter.by_author(author), iter(ops)
        assert me is not None, "whoever signs is an instance of the charter"
        if (first := next(rest, None)) is not None:
            for part in split_into_changesets(chain([first], rest, requested_closes(self.catalogue, me))):
                yield self._publish(part, author, sign, now_ms, catalogue)

    def _publish(self, ops: Iterable[bytes], author: AuthorId, sign: Sign, now_ms: int, catalogue: bool) -> Applied:
        """Signs `ops` as a changeset that has seen everything applied here. Stores and applies it
        the same way as a changeset of others.

        It continues what this database signed last, even if the same log has other branches (R4.5).
        """
        held = self.branches.own_branch(author)
        own = self.branches.by_id[held] if held is not None else None
        tip = Tip(own.last, own.hash, Stamp(own.stamp_ms, own.stamp_logical), 0) if own is not None else EMPTY
        end = LogPosition(own.id, own.last) if own is not None else None
        segments = build_changeset(
            ops,
            federation=self.charter.federation,
            author=author,
            tip=tip,
            stamp=self._choose_stamp(author, tip, now_ms),
            deps=self._choose_deps(end),
            sign=sign,
        )
        segment_writer = SegmentWriter(self.connection, self.branches)
        for segment in segments:
            branch = segment_writer.add(segment)
        segment_writer.flush()
        if branch != held:
            self.branches.set_own_branch(author, branch)
        failpoint("publish-signed")
        (mine,) = (changeset for changeset in self._complete_changesets() if changeset.branch.id == branch)
        return self._apply(mine, self._check(mine), catalogue)

    def _choose_stamp(self, author: bytes, tip: Tip, now_ms: int) -> Stamp:
        """Returns a stamp that is greater than all applied ones, and that `author` has not used at
        this place of its log, as far as is known here. Otherwise a restored database could sign
        again exactly the segment that it had signed before."""
        stamp = next_stamp(now_ms, [tip.stamp, *(branch.applied_stamp for branch in self.branches.by_id.values())])
        at = select(_OP.stamp_ms, _OP.stamp_logical).where(
            _OP.branch.in_([b.id for b in self.branches.of(author)]), _OP.seq == tip.seq + 1
        )
        taken = {tuple(row) for row in self.connection.execute(at)}
        while stamp in taken:
            stamp = next_stamp(0, [stamp])
        return stamp

    def _choose_deps(self, end: Optional[LogPosition]) -> list[Dep]:
        """Returns the maximal heads that the log up to `end` had not seen (R4.1). If a header
        cannot hold all of them, the next segment names the rest."""
        before = self.branches.closure([end] if end is not None else [])
        fresh = {
            id: head
            for id, b in self.heads().items()
            if (head := b.head) and not _saw(before, LogPosition(id, b.applied))
        }
        pasts = {id: self.branches.closure([LogPosition(id, head.seq)]) for id, head in fresh.items()}
        covered = {
            id
            for id, head in fresh.items()
            for other, past in pasts.items()
            if other != id and past.get(id, 0) >= head.seq
        }
        return sorted(head for id, head in fresh.items() if id not in covered)[:DEPS_MAX]


def _saw(seen: Mapping[int, int], position: Optional[LogPosition]) -> bool:
    return position is not None and seen.get(position.branch, 0) >= position.seq


__all__ = ["Applied", "Transaction", "decode_batch"]
