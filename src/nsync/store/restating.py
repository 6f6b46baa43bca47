"""Leads back from a stamp that is far ahead (R3.7).

    old key   1 ── 2 ── 3 (ahead) ── 4 ── 5       a manifest revokes it after 2
    new key         └── 3' ── 4' ── 5'            the same ops, with the right time

Each new changeset has the ops of a void one, and has seen the same of other logs. So it means the
same: a removal still spares a concurrent addition, and a concurrent suspension still wins. It only
lacks the values that an order of redaction bars (R5.10).

This needs the root key, and holds the write lock until all is signed again. Times within values,
such as the end of a grant, are repeated as they were.

Receivers must wait for a stamp's time, or one wrong stamp would spread to every log through the
deps. An audit could not publish all again: no row stands for a grant or a removal, and a program
has no rows. One new changeset that has seen everything would accept what a grantee wrote after a
revocation.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Optional

from nsync.core.charter import amendments
from nsync.core.charter.charter import AuthorId, Charter, Instance, Place, author_id
from nsync.core.log.branches import LogPosition, passes, path_to
from nsync.core.log.segment import Header
from nsync.core.namespace.ops import (
    ACKNOWLEDGE,
    REVOKE_KIND,
    Assert,
    Retract,
    Revoke,
    decode_op,
    encode_op,
    encode_revoke,
    is_sheet,
    stored_op,
)
from nsync.crdt.clock import STAMP_MAX
from nsync.errors import ConfigError
from nsync.signing import SigningKey
from nsync.store import withdrawn
from nsync.store.logs import deps, grants, read, stamps
from nsync.store.logs.branches import Branches
from nsync.store.logs.stamps import StampAhead
from nsync.store.redaction import barred
from nsync.store.transaction import Applied, Transaction


class WayBack(NamedTuple):
    """Says where the logs of an instance must end."""

    first: StampAhead
    ends: Mapping[AuthorId, Sequence[Place]]
    """The last valid positions of each key that is revoked now, or at other positions."""
    signed_here: bool
    """Whether only what this database has signed stays valid and is stated again."""

    def revoke_in(self, entry: dict[str, Any], me: Instance) -> None:
        """Revokes the keys in the manifest's entry of `me`."""
        for key in me.keys:
            if (ends := self.ends.get(key.author)) is not None:
                amendments.close_keys(entry, {key.author: ends}, set(key.ends or ()).difference(ends))


def plan(tx: Transaction, me: Instance, now_ms: int, signed_here: bool = False) -> Optional[WayBack]:
    """Returns the way back; None if no valid stamp of `me` is ahead."""
    branches = tx.branches
    all_ahead = stamps.ahead_of(branches, stamps.latest_ms(tx.connection, now_ms), me)
    ends: dict[AuthorId, list[Place]] = {}
    voided = set()
    for key in me.keys:
        last_valid, is_cut = set(), False
        for end in _valid_ends(branches, key.author, signed_here and key.ends is None):
            if (ahead := _first_on_path(branches, end, all_ahead)) is not None:
                voided.add(ahead)
                end, is_cut = LogPosition(ahead.position.branch, ahead.position.seq - 1), True
            if (last := deps.last_end(branches, end)) is not None:
                last_valid.add(Place(last.dep.seq, last.dep.hash))
        if is_cut or key.ends is None:
            ends[key.author] = sorted(last_valid)
    return WayBack(min(voided, key=lambda ahead: ahead.stamp), ends, signed_here) if voided else None


def apply_own(tx: Transaction, way: WayBack) -> Iterator[Applied]:
    """Applies the own changesets that wait for their time, as in a restored database. Yields each
    one, so that its rows can be written. Raises ConfigError."""
    if way.signed_here:
        return
    other_authors = {branch.author for branch in tx.branches.by_id.values()} - way.ends.keys()
    while (applied := tx.apply_next(STAMP_MAX, other_authors)) is not None:
        yield applied
    for author, reason in tx.waiting_reasons(STAMP_MAX).items():
        if author in way.ends:
            raise ConfigError(f"the key was not rotated, since {reason}; try again later")


def restate(tx: Transaction, way: WayBack, charter: Charter, key: SigningKey, now_ms: int) -> int:
    """Adopts the `charter` that revokes the keys, and signs with the new `key` all that is void by
    it. Returns how many changesets these are. `Catalogue.changes` then has the net result, which is
    empty unless a thief's branch has become void."""
    # These are read before the new charter cuts the logs.
    old_ends = [
        end
        for author in way.ends
        for end in _valid_ends(tx.branches, author, way.signed_here and not _is_revoked(tx.charter, author))
    ]
    # An entry of that list must not be younger than the statement that it stands for.
    withdrawn.date_back(tx.connection, stamps.signing_ms(tx.connection, now_ms))
    catalogue = tx.catalogue
    # The revocation hides entries that the new changesets show again. Only the difference to this
    # copy is a change.
    catalogue.tables.save_copy()
    tx.adopt(charter)
    void = _void_changesets(tx.branches, old_ends)
    # This is asked once they are void, since a grantee's value is not barred while it is shown.
    stated = (said for changeset in void for op in _ops(tx, changeset) for said in _asserts_in(op))
    barred_values = {barred.whole_value(*said) for said in barred.among(tx.catalogue, stated)}
    # A revocation names its grant by segment and seq, and both differ once the grant is stated
    # again.
    moved: dict[Revoke, Revoke] = {}
    for changeset in void:
        ops = (_with_moved_grant(_without(op, barred_values), moved) for op in _ops(tx, changeset))
        applied = tx.publish_seeing(_seen_by(tx, changeset), ops, author_id(key.public), key.sign, now_ms)
        moved.update(_moved_grants(tx, changeset, applied))
    catalogue.changes.clear()
    catalogue.changes.add_differences()
    catalogue.tables.drop_copy()
    return len(void)


def _first_on_path(branches: Branches, end: LogPosition, all_ahead: Sequence[StampAhead]) -> Optional[StampAhead]:
    path = path_to(branches.by_id, end)
    return next((ahead for ahead in all_ahead if passes(path, ahead.position)), None)


def _is_revoked(charter: Charter, author: bytes) -> bool:
    key = charter.key_of(author)
    return key is not None and key.ends is not None


def _valid_ends(branches: Branches, author: bytes, signed_here: bool) -> list[LogPosition]:
    """Returns where the valid part of each stored branch ends, unless another one continues it."""
    counted, own = branches.counted_until(author), branches.own_branch(author)
    ends = {
        branch: LogPosition(branch.id, seq)
        for branch in branches.of(author)
        if (seq := min(counted[branch.id], branch.applied if branch.refused else branch.last)) >= branch.first
        if not signed_here or branch.id == own
    }
    continued = {(branch.parent, branch.first - 1) for branch in ends}
    return [end for end in ends.values() if end not in continued]


class _Segment(NamedTuple):
    branch: int
    header: Header


_Changeset = tuple[_Segment, ...]


def _void_changesets(branches: Branches, ends: Sequence[LogPosition]) -> list[_Changeset]:
    """Returns the void changesets that lead to `ends`, each after those that it had seen."""
    changesets = set()
    for end in ends:
        segments = []
        for part in path_to(branches.by_id, end):
            branch = branches.by_id[part.branch]
            seq = max(branch.first, branches.counted_until(branch.author)[branch.id] + 1)
            while seq <= part.seq:
                header = stamps.header_at(branches, LogPosition(branch.id, seq))
                segments.append(_Segment(branch.id, header))
                if header.commit:
                    changesets.add(tuple(segments))
                    segments = []
                seq = header.last + 1
    return sorted(changesets, key=lambda changeset: (changeset[-1].header.stamp, changeset[-1].branch))


def _ops(tx: Transaction, changeset: _Changeset) -> Iterator[bytes]:
    for branch, header in changeset:
        yield from read.signed_ops(tx.connection, tx.charter, branch, header)


def _asserts_in(op: bytes) -> list[Assert]:
    """Returns the values that an op states. A sheet has no document and no JSON key."""
    return [] if is_sheet(op) else [said for said in decode_op(op) if isinstance(said, Assert)]


def _without(op: bytes, values: Collection[tuple[object, object]]) -> bytes:
    """Returns an op without some whole values. It stays an op, so that grants keep their place."""
    left_out = {said for said in _asserts_in(op) if barred.whole_value(*said) in values} if values else ()
    if not left_out:
        return op
    others = [said for said in decode_op(op) if isinstance(said, (Assert, Retract)) and said not in left_out]
    return encode_op(others) if others else ACKNOWLEDGE


def _seen_by(tx: Transaction, changeset: _Changeset) -> list[LogPosition]:
    """Returns the past of a void changeset. Where that has a void part of another instance, it gets
    all that this instance has signed since: it may have stated a grant again."""
    branches, (last_branch, last) = tx.branches, changeset[-1]
    seen = [LogPosition(*item) for item in branches.closure([LogPosition(last_branch, last.last)]).items()]
    with_void = {
        tx.charter.name_of(branches.by_id[position.branch].author) for position in seen if not branches.counts(position)
    }
    with_void.discard(tx.charter.name_of(last.author))
    heads = (branch for branch in tx.heads().values() if tx.charter.name_of(branch.author) in with_void)
    return [*seen, *(LogPosition(branch.id, branch.applied) for branch in heads)]


def _moved_grants(tx: Transaction, changeset: _Changeset, applied: Applied) -> Iterator[tuple[Revoke, Revoke]]:
    """Yields the old and the new name of each grant in a changeset that was stated again."""
    branches, new_branch = tx.branches, tx.branches.own_branch(applied.author)
    assert new_branch is not None
    shift = applied.first - changeset[0].header.first
    for branch, header in changeset:
        for seq in grants.seqs_in(tx.connection, branch, header.first, header.last):
            old = branches.segment_with(LogPosition(branch, seq))
            new = branches.segment_with(LogPosition(new_branch, seq + shift))
            yield Revoke(bytes(old.hash), seq), Revoke(bytes(new.hash), seq + shift)


def _with_moved_grant(op: bytes, moved: Mapping[Revoke, Revoke]) -> bytes:
    if not moved or is_sheet(op) or (wire := stored_op(op))[0] != REVOKE_KIND:
        return op
    return encode_revoke(moved.get(Revoke(*wire[1:]), Revoke(*wire[1:])))
