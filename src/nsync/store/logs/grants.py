"""Reads the grants in the logs of an organisation, and caches them between transactions (R5.2).

An organisation can have thousands of grants, and a change concerns only those of its scope. So they
are decoded once, and listed by scope. A transaction reads only where the newest grant and the
newest revocation of each branch are. The hash of their segment covers all that was signed before,
so an equal version means equal grants, also after a rollback or the write of another process.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Optional
from weakref import WeakKeyDictionary

from sqlalchemy import ColumnElement, Connection, Engine, ScalarSelect, Select, Table, select, union_all

from nsync.core.charter.permissions import RecordedGrant
from nsync.core.log.branches import LogPosition
from nsync.core.namespace.ops import Grant, decode_op
from nsync.crdt import Dot
from nsync.store import schema
from nsync.store.sql import direct, query_cache
from nsync.store.sql.watch import BY_KEY

_BRANCH, _SEGMENT, _OP = schema.branch.c, schema.segment.c, schema.op.c
_GRANT, _REVOCATION = schema.grant.c, schema.revocation.c


def _segment_hash(branch: ColumnElement[int], seq: ColumnElement[int]) -> ScalarSelect[Any]:
    within = select(_SEGMENT.hash).where(_SEGMENT.branch == branch, _SEGMENT.first <= seq)
    return within.order_by(_SEGMENT.first.desc()).limit(1).correlate_except(schema.segment).scalar_subquery()


def _newest_in(table: Table) -> Select[Any]:
    seq = select(table.c.seq).where(table.c.branch == _BRANCH.id).order_by(table.c.seq.desc()).limit(1)
    return select(_BRANCH.id, seq.correlate(schema.branch).scalar_subquery().label("seq"))


_GRANTS = frozenset({schema.grant.name, schema.revocation.name})
_ENDS = union_all(_newest_in(schema.grant), _newest_in(schema.revocation)).subquery()
_NEWEST = select(_ENDS, _segment_hash(_ENDS.c.id, _ENDS.c.seq)).where(_ENDS.c.seq.is_not(None)).suffix_with(BY_KEY)


class GrantingBranch(NamedTuple):
    """Everything on which the grants and revocations of one branch depend."""

    id: int
    author: bytes
    first: int
    newest_hash: bytes
    """The hash of the segment with its newest grant or revocation."""
    valid_until: int
    """The seq of that op, or the last valid seq if a revoked key has lost the op."""


GrantsVersion = tuple[GrantingBranch, ...]


class HomeGrants:
    """The grants of one organisation, revoked ones included. It never changes."""

    def __init__(self, version: GrantsVersion, grants: Iterable[RecordedGrant]) -> None:
        self.version = version
        self._all = tuple(grants)
        self._by_scope: dict[str, list[RecordedGrant]] = {}
        for recorded in self._all:
            self._by_scope.setdefault(recorded.grant.scope, []).append(recorded)

    def in_scope(self, scope: Optional[str]) -> Sequence[RecordedGrant]:
        """Returns the grants in `scope`, or all for None, in the order of their logs."""
        return self._all if scope is None else self._by_scope.get(scope, ())


_LAST_READ: WeakKeyDictionary[Engine, dict[str, HomeGrants]] = WeakKeyDictionary()
"""The grants that were last read from each database, by the name of their organisation."""


def newest(connection: Connection) -> dict[int, tuple[int, bytes]]:
    """Returns the seq of the newest grant or revocation of each branch that has one, and the hash
    of its segment."""
    rows = query_cache.once(connection, _GRANTS, _NEWEST, lambda: direct.tuples(connection, _NEWEST))
    return {branch: (seq, segment) for branch, seq, segment in sorted(map(tuple, rows))}


def seqs_in(connection: Connection, branch: int, first: int, last: int) -> Sequence[int]:
    """Returns the numbers of the grants in an applied part of a branch, valid or not."""
    query = select(_GRANT.seq).where(_GRANT.branch == branch, _GRANT.seq.between(first, last))
    return connection.execute(query).scalars().all()


def of(connection: Connection, organisation: str, version: GrantsVersion) -> HomeGrants:
    """Returns the grants of `organisation`. Reads them only if they had another version before."""
    last_read = _LAST_READ.setdefault(connection.engine, {})
    grants = last_read.get(organisation)
    if grants is None or grants.version != version:
        grants = last_read[organisation] = HomeGrants(version, _read(connection, version) if version else ())
    return grants


def forget(connection: Connection) -> None:
    """Lets all grants be read again. Damage on disk changes ops, and not their version."""
    _LAST_READ.pop(connection.engine, None)


def _read(connection: Connection, version: GrantsVersion) -> Iterator[RecordedGrant]:
    branches = {branch.id: branch for branch in version}
    revoked: dict[tuple[bytes, int], list[Dot]] = {}
    for row in connection.execute(select(schema.revocation).where(_REVOCATION.branch.in_(branches))):
        if (dot := _valid_dot(branches, LogPosition(row.branch, row.seq))) is not None:
            revoked.setdefault((row.grant_segment, row.grant_seq), []).append(dot)

    query = select(_OP.branch, _OP.seq, _OP.raw, _segment_hash(_OP.branch, _OP.seq))
    query = query.join(schema.grant, (_GRANT.branch == _OP.branch) & (_GRANT.seq == _OP.seq))
    query = query.where(_GRANT.branch.in_(branches)).order_by(_OP.branch, _OP.seq)
    for branch, seq, raw, segment in connection.execute(query):
        if (dot := _valid_dot(branches, LogPosition(branch, seq))) is not None:
            (grant,) = decode_op(raw)
            assert isinstance(grant, Grant)
            yield RecordedGrant(dot, segment, grant, tuple(revoked.get((segment, seq), ())))


def _valid_dot(branches: Mapping[int, GrantingBranch], position: LogPosition) -> Optional[Dot]:
    branch = branches[position.branch]
    return Dot(branch.author, position.seq, branch.id) if position.seq <= branch.valid_until else None
