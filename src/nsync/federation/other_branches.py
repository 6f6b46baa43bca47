"""Describes what other databases have signed with the keys of this instance (R4.5), so that its
operator can keep or void it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Optional

from sqlalchemy import Connection, and_, func, or_, select

from nsync.core.catalogue.entries import time_of
from nsync.core.catalogue.readings import shown
from nsync.core.charter.charter import Charter, Instance, Place
from nsync.core.log.branches import LogPosition, path_to
from nsync.core.namespace import checks, fields, holds, storage
from nsync.core.namespace.keys import Attribute, Did, Key, Rse, fact_of
from nsync.core.namespace.ops import Assert, Grant, OpContent, Retract, Revoke, decode_ops
from nsync.core.namespace.sheets import SHEET_KIND
from nsync.crdt.clock import Stamp
from nsync.store import schema
from nsync.store.logs.branches import BranchRow
from nsync.store.transaction import Transaction

NAMED_MAX = 12
"""Limits the changes that describe a branch."""
OPS_MAX, SHEETS_MAX = 2000, 2
"""How many of the newest ops and sheets of a branch are read. `nsync status` must stay quick."""
VALUE_CHARS_MAX = 200

_OP = schema.op.c
_IS_SHEET = func.substr(_OP.raw, 2, 1) == bytes([SHEET_KIND])
_MEASURED = (fields.INVENTORY, holds.PREFIX, checks.PREFIX)
"""The prefixes of the fields that a node derives by itself. Changes of these are not named."""
_GRAVE, _NEW_COLLECTION, _DETAIL, _DERIVED = range(4)
"""The order in which changes are named."""


class OtherBranch(NamedTuple):
    """Describes the ops that lead to one end of a log, and that this database has not signed."""

    end: Place
    since_ms: int
    ops: int
    changes: Sequence[str]
    """The last statement about each key, the gravest first."""
    is_all: bool

    def __str__(self) -> str:
        changes = "; ".join([*self.changes, *([] if self.is_all else ["and more"])]) or "no data"
        return (
            f"The branch up to {self.end.text()}, with {self.ops} log entries since "
            f"{time_of(Stamp(self.since_ms, 0))}, has changed: {changes}"
        )


def other_branches(connection: Connection, charter: Charter, me: Instance) -> list[OtherBranch]:
    """Returns the applied branches of the valid keys of `me` that others have signed, the oldest
    first. A database that has only taken over logs without branches, as after a new installation,
    has none."""
    log = Transaction(connection, charter)
    authors = [key.author for key in me.keys if key.ends is None]
    if all(len(log.branches.of(author)) < 2 for author in authors):
        return []

    described = []
    has_branched = False
    for author in authors:
        own_branch = log.branches.own_branch(author)
        other_ends = [branch for branch in log.heads().values() if branch.author == author and branch.id != own_branch]
        for end in other_ends:
            described.append(_described(connection, _not_signed_here(log.branches.by_id, end, own_branch), end))
        # A single end is no fork if this database has signed nothing with the key.
        ends_without_fork = 1 if own_branch is None else 0
        if len(other_ends) > ends_without_fork:
            has_branched = True
    if not has_branched:
        return []
    return sorted(described, key=lambda branch: branch.since_ms)


def _not_signed_here(branches: Mapping[int, BranchRow], end: BranchRow, own: Optional[int]) -> dict[int, range]:
    """Returns the numbers of the ops on each branch that lead to `end`, and not to the own end."""
    last_own_seq = {} if own is None else dict(path_to(branches, LogPosition(own, branches[own].applied)))
    seqs = {}
    for branch_id, last_seq in path_to(branches, LogPosition(end.id, end.applied)):
        first_seq = max(branches[branch_id].first, last_own_seq.get(branch_id, 0) + 1)
        seqs[branch_id] = range(first_seq, last_seq + 1)
    return seqs


def _described(connection: Connection, seqs: Mapping[int, range], end: BranchRow) -> OtherBranch:
    """Describes the ops `seqs` by the gravest changes among the newest of them."""
    in_ranges = or_(
        *(and_(_OP.branch == branch, _OP.seq >= span.start, _OP.seq < span.stop) for branch, span in seqs.items())
    )
    since_ms = connection.execute(select(_OP.stamp_ms).where(in_ranges).order_by(_OP.seq).limit(1)).scalar()
    newest = select(_OP.seq, _OP.raw).where(in_ranges).order_by(_OP.seq.desc())
    ops = connection.execute(newest.where(~_IS_SHEET).limit(OPS_MAX)).all()
    sheets = connection.execute(newest.where(_IS_SHEET).limit(SHEETS_MAX)).all()

    # In the order of the log, so that a later statement about a key replaces an earlier one.
    last_changes: dict[object, OpContent] = {}
    for row in sorted([*ops, *sheets], key=tuple):
        for content in _contents(row.raw):
            subject = content.key if isinstance(content, (Assert, Retract)) else content
            last_changes[subject] = content
    changes = sorted((change for change in last_changes.values() if _rank(change) != _DERIVED), key=_rank)

    assert end.head is not None
    return OtherBranch(
        end=Place(end.head.seq, end.head.hash),
        since_ms=since_ms or 0,
        ops=sum(map(len, seqs.values())),
        changes=[_text(change) for change in changes[:NAMED_MAX]],
        is_all=len(ops) < OPS_MAX and len(changes) <= NAMED_MAX,
    )


def _contents(raw: bytes) -> Iterator[OpContent]:
    return (content for op in decode_ops(raw) for content in op)


def _rank(change: OpContent) -> int:
    if isinstance(change, (Grant, Revoke)):
        return _GRAVE
    key = change.key
    field = key.field if isinstance(key, Attribute) else ""
    if field.startswith(_MEASURED):
        return _DERIVED
    if field in (fields.OPENDATA, fields.WITHDRAWN) or isinstance(fact_of(key), Rse):
        return _GRAVE
    return _NEW_COLLECTION if isinstance(key, Did) and not _is_new_file(change) else _DETAIL


def _is_new_file(change: OpContent) -> bool:
    return isinstance(change, Assert) and change.value[0] == fields.FILE


def _text(change: OpContent) -> str:
    if isinstance(change, Grant):
        return f"granted {', '.join(change.verbs)} in {change.scope} to {change.to}"
    if isinstance(change, Revoke):
        return f"revoked the grant {change.seq}"
    if isinstance(change, Retract):
        return f"removed {change.key}"
    return _assertion(change.key, change.value)


def _assertion(key: Key, value: Any) -> str:
    if not isinstance(key, Attribute):
        return f"added {key}"
    if key.field == fields.STORAGE and storage.is_storage(value):
        value = value[1]  # its protocols, without the digest
    if _has_bytes(value):
        return f"changed {key}"
    text = shown(value)
    return f"set {key} to {text if len(text) <= VALUE_CHARS_MAX else text[:VALUE_CHARS_MAX] + '…'}"


def _has_bytes(value: Any) -> bool:
    """Tells whether a value is packed, or is a key, so that it would tell a person nothing."""
    return isinstance(value, bytes) or (isinstance(value, tuple) and any(map(_has_bytes, value)))
