"""Reads and changes the logs and the catalogue in one transaction: stores segments, applies
changesets, and publishes own ones (R4.2-R4.4).

This takes two steps, each with its own commit. `store` saves verified segments, so nothing that a
peer has delivered is lost. `apply_next` applies the next changeset whose deps are applied. In the
caller's transaction, it updates the index of statements by key, the pasts, the catalogue, the feed,
and how far the branch is applied. With the bridge, the same transaction writes Rucio's rows.

An own changeset takes the same way, in one transaction. So the same code judges it here and at
every peer, and all get the same catalogue.

A `Transaction` also answers what peers ask about the logs, reads grants, and derives the catalogue
again after a new charter, after an upgrade, or on request.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import NamedTuple, Optional

from sqlalchemy import Connection, select

from nsync.common.failpoints import failpoint
from nsync.core.charter.charter import AuthorId, Charter, Place, Verify
from nsync.core.charter.permissions import RecordedGrant
from nsync.core.log.branches import LogPosition
from nsync.core.log.heads import Head, Receipt, StoredSegment
from nsync.core.log.segment import (
    DEPS_MAX,
    EMPTY,
    Dep,
    Segment,
    Sign,
    Tip,
    build_changeset,
    split_into_changesets,
)
from nsync.core.namespace.ops import encode_revoke
from nsync.crdt.clock import AHEAD_MS_MAX, Stamp, next_stamp
from nsync.errors import RejectedSegment, during
from nsync.store import documents, feed, schema
from nsync.store.catalogue import rules_version
from nsync.store.catalogue.acknowledgements import requested_closes
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.logs import damage, read
from nsync.store.logs.append import SegmentWriter, decode_batch
from nsync.store.logs.branches import Branches, BranchRow
from nsync.store.logs.deps import ChangesetEnd, dependable, note_early
from nsync.store.logs.stamps import signing_ms
from nsync.store.logs.waiting import StoredChangeset, WaitingChangesets, has_seen
from nsync.store.records import index as record_index
from nsync.store.redaction import blanking
from nsync.store.update.group import GroupUpdater
from nsync.store.update.rebuild import rebuild
from nsync.store.update.updater import Updater, adopt

_OP = schema.op.c


class Applied(NamedTuple):
    """Describes a changeset that took effect: how many catalogue entries it changed
    (`Catalogue.changes`), and how many of its statements are void."""

    author: AuthorId
    first: int
    last: int
    changed: int
    void: int
    branch: int = 0
    """The local id of its branch."""


ChangesetTest = Callable[[bytes, int], bool]
"""Takes the author of a changeset, and the number of its ops."""


class Transaction:
    """Reads and writes the logs and the catalogue within one transaction of the database."""

    def __init__(self, connection: Connection, charter: Charter) -> None:
        self.connection = connection
        self.branches = Branches(connection, charter)
        """The branches of all logs, with their pasts and grants. Each is stored up to the seq
        `last`, and applied up to the seq `applied`."""
        self._waiting = WaitingChangesets(connection, self.branches)
        self._catalogue: Optional[Catalogue] = None
        self._in_groups: Optional[GroupUpdater] = None
        """Set only within `applying_several`, like `_feed_rows`."""
        self._feed_rows: Optional[list[feed.FeedRow]] = None
        self.applying: Optional[bytes] = None
        """The author of the changeset that is being applied, for the caller to use after an
        error."""
        self.notes_before = False
        """Whether the feed also says what the changed DIDs showed before. Only the library sets
        it."""

    @property
    def charter(self) -> Charter:
        """Returns the charter by which statements are judged."""
        return self.branches.charter

    @property
    def catalogue(self) -> Catalogue:
        """Returns the catalogue of this transaction."""
        if self._catalogue is None:
            self._catalogue = Catalogue(self.connection, self.branches)
        return self._catalogue

    def forget(self) -> None:
        """Forgets all that was read. Call it after the rollback of a savepoint, or when somebody
        else has written through this connection."""
        self.close()
        self.branches.forget()
        self._catalogue = None

    def close(self) -> None:
        """Frees the cached ops, which can have megabytes. The rest has reference cycles, and stays
        until Python looks for garbage, which depends on the number of objects alone."""
        if self._catalogue is not None:
            self._catalogue.forget_ops()

    # ---- what peers ask

    def stored_heads(self) -> list[Head]:
        """Returns the end of each branch of each log, applied or waiting."""
        return read.heads(self.connection, self.branches)

    def unknown(self, theirs: Collection[Head]) -> list[Head]:
        """Returns those of a peer's heads whose segments are not stored here."""
        return read.unknown(self.connection, self.branches, theirs)

    def locator(self, author: bytes) -> list[Place]:
        """Returns positions of `author`'s log here, from which a peer can continue
        (store.logs.read.locator)."""
        return read.locator(self.connection, self.branches, author)

    def segments_after(
        self, have: Mapping[bytes, Sequence[Place]], bytes_max: int, verify: Optional[Verify] = None
    ) -> list[StoredSegment]:
        """Returns the next segments of the authors in `have` after the positions given, in the
        order in which they came here.

        Raises DamagedSegment (store.logs.read.segments_after).
        """
        return read.segments_after(self.connection, self.branches, have, bytes_max, verify)

    # ---- storing

    def store(self, segments: Sequence[Segment]) -> Receipt:
        """Stores those of `segments` that continue their logs, or replace damaged ones.
        `decode_batch` must have checked them."""
        new_segments = damage.replace_damaged(self.connection, self.branches, segments)
        receipt = SegmentWriter(self.connection, self.branches).store(new_segments)
        failpoint("log-segment-stored")
        return receipt._replace(stored=receipt.stored + len(segments) - len(new_segments))

    # ---- applying

    def heads(self) -> dict[int, BranchRow]:
        """Returns, by id, the branches whose applied parts together are all that is applied here. A
        branch is left out if another one continues it from its last applied segment."""
        applied = {id: branch for id, branch in self.branches.by_id.items() if branch.head is not None}
        continued = {(branch.parent, branch.first - 1) for branch in applied.values()}
        return {id: branch for id, branch in applied.items() if (id, branch.applied) not in continued}

    def has_several_waiting(self) -> bool:
        """Tells whether anything is stored besides one changeset that is not applied yet."""
        behind = [branch for branch in self.branches.by_id.values() if branch.applied < branch.last]
        if len(behind) != 1:
            return bool(behind)
        return any(_span(changeset)[1] < behind[0].last for changeset in self._waiting.complete())

    def apply_next(
        self, now_ms: int, skipped_authors: Collection[bytes] = (), only_if: Optional[ChangesetTest] = None
    ) -> Optional[Applied]:
        """Applies one changeset whose deps are applied, and returns what it changed; None if there
        is none.

        Changesets of `skipped_authors` are left for later. If the next one does not meet
        `only_if`, none is applied. If this fails, `applying` names the author.
        """
        for changeset in self._waiting.complete():
            author = changeset.branch.author
            if author in skipped_authors or self._waiting.waits_for(changeset, now_ms) is not None:
                continue
            first, last = _span(changeset)
            if only_if is not None and not only_if(author, last - first + 1):
                return None
            try:
                deps = self._waiting.check(changeset)
            except RejectedSegment as error:
                self._waiting.refuse(changeset.branch, str(error))
                continue
            self.applying = author
            # A changeset whose stamp lies in the future waits (R3.7), unless its key is revoked and
            # it is void. That is noted, since an own changeset that named it as a dep would need an
            # even later stamp, and would wait at every peer.
            if changeset.stamp.ms > now_ms + AHEAD_MS_MAX:
                for branch in {branch for branch, _ in changeset.segments}:
                    note_early(self.connection, branch)
            with during(f"changeset {self.charter.name_of(author)} {first}-{last}"):
                return self._apply(changeset, deps)
        return None

    def waiting_reasons(self, now_ms: int) -> dict[bytes, str]:
        """Returns why changesets wait: for each log whose next changeset is here but not applied,
        the name of this changeset and what it waits for."""
        reasons = {}
        for changeset in self._waiting.complete():
            reason = self._waiting.waits_for(changeset, now_ms)
            if reason is not None:
                author = changeset.branch.author
                first, last = _span(changeset)
                reasons[author] = f"changeset {self.charter.name_of(author)} {first}-{last} {reason}"
        return reasons

    def unknown_authors(self) -> set[bytes]:
        """Returns the authors that complete changesets wait for, and that no manifest here
        names."""
        deps = (
            dep for changeset in self._waiting.complete() for _, header in changeset.segments for dep in header.deps
        )
        return {dep.author for dep in deps if self.charter.by_author(dep.author) is None}

    def _apply(self, changeset: StoredChangeset, deps: Sequence[list[LogPosition]], catalogue: bool = True) -> Applied:
        """Merges a changeset into the catalogue, and adds it to the feed. `deps` has the positions
        that each of its segments names. `Catalogue.changes` then lists what only this changeset has
        changed."""
        self.catalogue.changes.clear()
        if self._in_groups is None:
            void = Updater(self.catalogue).apply(changeset, deps, catalogue)
        else:
            void = self._in_groups.apply(changeset, deps)
        failpoint("log-catalogue-shown")
        first, last = _span(changeset)
        applied = Applied(
            AuthorId(changeset.branch.author), first, last, len(self.catalogue.changes), void, changeset.branch.id
        )
        name, instance = self.name_of(applied), self.charter.name_of(applied.author)
        row = feed.row_of_changes(self.catalogue, name, instance, self.notes_before)
        if self._feed_rows is None:
            feed.append(self.connection, [row])
        else:
            self._feed_rows.append(row)
        return applied

    @contextmanager
    def applying_several(self) -> Iterator[None]:
        """Lets `apply_next` derive small changesets in memory, and write the tables once for a
        group of them.

        The catalogue, the branches and the feed are whole only at the end of the block, so within
        it the caller may read nothing but `Catalogue.changes`. After an error, the caller must roll
        back.
        """
        self._in_groups, self._feed_rows = GroupUpdater(self.catalogue), []
        try:
            with self.branches.saving_at_end():
                yield
                self._in_groups.end_group()
            feed.append(self.connection, self._feed_rows)
        finally:
            self._in_groups = self._feed_rows = None

    def name_of(self, applied: Applied) -> str:
        """Returns the name of a changeset in texts and in the parked table."""
        return changeset_name(self.charter.name_of(applied.author), applied.first, applied.last)

    # ---- rebuilds and charters

    def rebuild(self) -> int:
        """Derives the catalogue again from all valid statements, in bounded memory. Returns how
        many ops were read."""
        feed.add_read_all(self.connection, "the catalogue was rebuilt")
        return rebuild(self.catalogue)

    def rebuild_with_changes(self) -> int:
        """Rebuilds the catalogue, and returns how many entries change by it
        (`Catalogue.changes`)."""
        catalogue = self.catalogue
        catalogue.tables.save_copy()
        self.rebuild()
        failpoint("rebuild-derived")
        catalogue.changes.add_differences()
        catalogue.tables.drop_copy()
        return len(catalogue.changes)

    def upgrade(self) -> int:
        """Shows what an earlier nsync has stored and could not read. Returns how many entries
        change by it (`Catalogue.changes`)."""
        self.catalogue.changes.clear()
        record_index.catch_up(self.catalogue)  # the search index
        if rules_version.is_outdated(self.connection):
            Updater(self.catalogue).update({})  # it derives the keys that newer rules read otherwise
            feed.add_changes(self.catalogue, "an upgrade of nsync")
        # The charter may have redactions that an earlier nsync has not carried out (R5.10).
        if blanking.is_due(self.connection, self.charter):
            blanking.carry_out(self.catalogue)
            documents.renew_hash(self.connection)
            feed.add_changes(self.catalogue, "a redaction")
        return len(self.catalogue.changes)

    def adopt(self, charter: Charter) -> int:
        """Changes to a new version of the charter. Returns how many entries change by it
        (`Catalogue.changes`)."""
        adopt(self.catalogue, charter)
        blanking.carry_out(self.catalogue)  # removes the values that it redacts (R5.10)
        feed.add_changes(self.catalogue, f"charter version {charter.version}")
        return len(self.catalogue.changes)

    # ---- grants

    def grants_of(self, organisation: str) -> Sequence[RecordedGrant]:
        """Returns the grants of an organisation, as far as its logs are applied here."""
        home = self.charter.organisation(organisation)
        return self.branches.grants_of(home) if home is not None else ()

    def ended_grants(self, organisation: str, now_ms: int) -> tuple[list[bytes], float]:
        """Returns revocations of an organisation's grants whose time is over, and the time (ms)
        when the next one ends."""
        limited = [
            (grant, grant.grant.not_after_ms)
            for grant in self.grants_of(organisation)
            if not grant.revocations and grant.grant.not_after_ms is not None
        ]
        revocations = [encode_revoke(grant.revoke) for grant, until_ms in limited if until_ms <= now_ms]
        return revocations, min((until_ms for _, until_ms in limited if until_ms > now_ms), default=math.inf)

    # ---- publishing

    def publish(
        self, ops: Iterable[bytes], author: AuthorId, sign: Sign, now_ms: int, catalogue: bool = True
    ) -> Applied:
        """Publishes `ops` as one changeset. Raises ValueError, after which nothing may be
        committed."""
        published = list(self.publish_all(ops, author, sign, now_ms, catalogue))
        if len(published) != 1:
            raise ValueError(f"these changes make {len(published)} changesets; publish from one to a million at once")
        return published[0]

    def publish_all(
        self, ops: Iterable[bytes], author: AuthorId, sign: Sign, now_ms: int, catalogue: bool = True
    ) -> Iterator[Applied]:
        """Publishes `ops`, if there are any, with the closes that grantees have asked for. This is
        one changeset unless it is very large. Yields each one when it is applied.

        The closes are added here since the changeset sees all that is applied, and so acknowledges
        the requests of the grantees (R5.6).

        Without `catalogue`, the catalogue stays as it is, and `rebuild` must follow. So users'
        changes can be published while the catalogue is damaged.
        """
        me, rest = self.charter.by_author(author), iter(ops)
        assert me is not None, "whoever signs is an instance of the charter"
        if (first := next(rest, None)) is not None:
            for part in split_into_changesets(chain([first], rest, requested_closes(self.catalogue, me))):
                heads = [LogPosition(id, branch.applied) for id, branch in self.heads().items()]
                yield self.publish_seeing(heads, part, author, sign, now_ms, catalogue)

    def publish_seeing(
        self,
        past: Iterable[LogPosition],
        ops: Iterable[bytes],
        author: AuthorId,
        sign: Sign,
        now_ms: int,
        catalogue: bool = True,
    ) -> Applied:
        """Signs `ops` as a changeset that has seen the applied positions in `past`. Stores and
        applies it the same way as a changeset of others. Every signer gets its stamp here (R3.7).

        It continues what this database signed last, even if the same log has other branches (R4.5).
        """
        now_ms = signing_ms(self.connection, now_ms)  # the earlier of the host's and the database's
        # The ends of changesets in `past`, without void ones whose stamps lie in the future.
        seen = dependable(self.connection, self.branches, past, now_ms)
        own_branch = self.branches.own_branch(author)
        tip, end = EMPTY, None
        if own_branch is not None:
            own = self.branches.by_id[own_branch]
            tip = Tip(own.last, own.hash, Stamp(own.stamp_ms, own.stamp_logical), open_segments=0)
            end = LogPosition(own.id, own.last)
        segments = build_changeset(
            ops,
            federation=self.charter.federation,
            author=author,
            tip=tip,
            stamp=self._choose_stamp(author, tip, seen, now_ms),
            deps=self._choose_deps(end, seen),
            sign=sign,
        )
        segment_writer = SegmentWriter(self.connection, self.branches)
        for segment in segments:
            branch = segment_writer.add(segment)
        segment_writer.flush()
        if branch != own_branch:
            self.branches.set_own_branch(author, branch)
        failpoint("publish-signed")
        (mine,) = (changeset for changeset in self._waiting.complete() if changeset.branch.id == branch)
        return self._apply(mine, self._waiting.check(mine), catalogue)

    def _choose_stamp(self, author: bytes, tip: Tip, seen: Sequence[ChangesetEnd], now_ms: int) -> Stamp:
        """Returns a stamp that is greater than all in `seen`, and that `author` has not used at
        this position of its log, as far as is known here. Otherwise a restored database could sign
        again exactly the segment that it had signed before."""
        stamp = next_stamp(now_ms, [tip.stamp, *(end.stamp for end in seen)])
        taken = set()
        if further := [branch.id for branch in self.branches.of(author) if branch.last > tip.seq]:
            at = select(_OP.stamp_ms, _OP.stamp_logical).where(_OP.branch.in_(further), _OP.seq == tip.seq + 1)
            taken = {tuple(row) for row in self.connection.execute(at)}
        while stamp in taken:
            stamp = next_stamp(0, [stamp])
        return stamp

    def _choose_deps(self, end: Optional[LogPosition], seen: Sequence[ChangesetEnd]) -> list[Dep]:
        """Returns the maximal ones of `seen` that the log up to `end` had not seen (R4.1). If a
        header has no room for all of them, the next changeset names the rest."""
        before = self.branches.closure([end] if end is not None else [])  # `end` with its past
        unseen = [head for head in seen if not has_seen(before, head.position)]
        # A head need not be named if another one has seen it.
        pasts = {head: self.branches.closure([head.position]) for head in unseen}
        covered = {
            head for head in unseen for other, past in pasts.items() if other != head and has_seen(past, head.position)
        }
        return sorted(head.dep for head in unseen if head not in covered)[:DEPS_MAX]


def _span(changeset: StoredChangeset) -> tuple[int, int]:
    """Returns the numbers of the first and the last op of a changeset."""
    headers = [header for _, header in changeset.segments]
    return headers[0].first, headers[-1].last


__all__ = ["Applied", "Transaction", "decode_batch"]


def changeset_name(instance: str, first: int, last: int) -> str:
    """Returns the name of the changeset with these seqs. Peers report parked batches by it."""
    return f"{instance} {first}-{last}"
