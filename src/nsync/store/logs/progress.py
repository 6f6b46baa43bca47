"""Counts what the nsync tables contain: for `nsync status`, logs and tests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple, Optional

from sqlalchemy import Connection, FromClause, exists, func, select

from nsync.core.catalogue.entries import Conflict, time_of
from nsync.core.charter.charter import Charter
from nsync.core.log.heads import Head
from nsync.core.namespace.keys import Key
from nsync.crdt.clock import Stamp
from nsync.store import schema
from nsync.store.catalogue.conflict_rows import conflict_in
from nsync.store.logs.branches import Branches, BranchRow
from nsync.store.parked_codes import BatchKind
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.sql.long_keys import key_in
from nsync.store.transaction import Transaction

_BRANCH, _OP = schema.branch.c, schema.op.c

_PARKED_BY_NSYNC = select(schema.parked.c.key).where(schema.parked.c.kind != BatchKind.HIDDEN.value).subquery()
"""What this Rucio cannot take, without what its operator hides."""


class LogStatus(NamedTuple):
    """Tells how far the log of one author is stored and applied here."""

    author: bytes
    stored: int
    """The seq of the last stored op."""
    applied: int
    """The seq of the last applied op."""
    refused: Optional[str]
    """Why nothing of the log is applied from some segment on; None in the normal case."""


class Status(NamedTuple):
    """Sums up one instance."""

    logs: tuple[LogStatus, ...]
    conflicts: int
    parked: int
    outbox: int
    """How many changed rows are captured and not published yet."""


def status(connection: Connection) -> Status:
    """Counts everything, with a few queries."""
    logs: dict[bytes, LogStatus] = {}
    for row in connection.execute(
        select(_BRANCH.author, _BRANCH.last, _BRANCH.applied, _BRANCH.refused).order_by(_BRANCH.author)
    ):
        so_far = logs.get(row.author, LogStatus(row.author, stored=0, applied=0, refused=None))
        logs[row.author] = LogStatus(
            row.author, max(so_far.stored, row.last), max(so_far.applied, row.applied), so_far.refused or row.refused
        )

    def count(rows: FromClause) -> int:
        return connection.execute(select(func.count()).select_from(rows)).scalar_one()

    return Status(
        tuple(logs.values()),
        conflicts=count(schema.conflict),
        parked=count(_PARKED_BY_NSYNC),
        outbox=count(schema.outbox),
    )


def has_work(connection: Connection, branches: Branches) -> bool:
    """Tells whether anything waits to be published, or is not applied although it is valid."""
    if connection.scalar(select(exists(schema.outbox.select()))):
        return True
    behind = {branch.author for branch in branches.by_id.values() if branch.applied < branch.last}
    return not all(map(branches.is_finished, behind))


class Progress(NamedTuple):
    """Tells how much this instance has of all that it and its peers have."""

    segments: int
    """How many segments are stored here."""
    stored: int
    """How many ops are stored here."""
    applied: int
    """How many ops are applied here."""
    known: int
    """How many ops exist, as far as this instance or one of its peers knows."""

    @property
    def behind(self) -> bool:
        """Tells whether ops are missing here, or wait to be applied."""
        return min(self.stored, self.applied) < self.known

    def __str__(self) -> str:
        stored, applied = (self._percent(ops) for ops in (self.stored, self.applied))
        return (
            f"{self.segments} segments, {self.stored} of {self.known} log entries stored ({stored} %), "
            f"{self.applied} applied ({applied} %)"
        )

    def _percent(self, ops: int) -> str:
        """Rounds, but says 100 only of all."""
        return f"{min(100 * ops / max(self.known, 1), 100 if ops >= self.known else 99.9):.1f}"


def believed_heads(records: Iterable[PeerRecord], charter: Charter) -> list[Head]:
    """Returns the heads that peers reported, of logs whose authors the charter knows.

    If a peer answers, but every exchange with it fails, its heads are left out: they may not exist.
    """
    return [
        head
        for record in records
        if not (record.failures and (record.contact_ms or 0) > (record.since_ms or 0))
        for head in record.heads or ()
        if charter.key_of(head.author) is not None
    ]


def offers(records: Iterable[PeerRecord]) -> list[Sequence[Head]]:
    """Returns the heads of each peer that vouches for them, and whose last exchange has worked."""
    return [record.heads for record in records if record.heads is not None and record.vouches and not record.failures]


def progress(connection: Connection, branches: Branches, theirs: Iterable[Head]) -> Progress:
    """Compares the logs here with the heads that peers reported (`believed_heads`). A finished log
    counts as far as it is applied."""
    stored: dict[bytes, int] = {}
    applied: dict[bytes, int] = {}
    for row in branches.by_id.values():
        stored[row.author] = max(stored.get(row.author, 0), row.last)
        applied[row.author] = max(applied.get(row.author, 0), row.applied)
    furthest = dict(stored)
    for head in theirs:
        furthest[head.author] = max(furthest.get(head.author, 0), head.seq)
    for author in filter(branches.is_finished, furthest):
        furthest[author] = stored[author] = applied.get(author, 0)
    segments = connection.execute(select(func.count()).select_from(schema.segment)).scalar_one()
    return Progress(segments, sum(stored.values()), sum(applied.values()), sum(furthest.values()))


class BranchedLog(NamedTuple):
    """Describes a log that its instance has continued in several ways (R4.5)."""

    instance: str
    branches: int
    since_ms: int
    """The stamp of the first op on the second branch."""

    def __str__(self) -> str:
        return (
            f"{self.instance} has had {self.branches} branches in its log since {time_of(Stamp(self.since_ms, 0))}: a"
            " backup was restored, a copy of its machine has signed, or its key was stolen. All branches are valid."
            f" {self.instance} keeps them with 'nsync key rotate'. With 'nsync key rotate --stolen', those of other"
            " machines lose their effect"
        )


def branched_logs(connection: Connection, charter: Charter) -> list[BranchedLog]:
    """Returns the logs that have several branches, and whose key is valid."""
    log = Transaction(connection, charter)
    heads = Counter(head.author for head in log.stored_heads())
    return [
        BranchedLog(charter.name_of(key.author), heads[key.author], _since(connection, log.branches.of(key.author)))
        for instance in charter.instances
        for key in instance.keys
        if key.ends is None and heads[key.author] > 1
    ]


def _since(connection: Connection, branches: Iterable[BranchRow]) -> int:
    """Returns when the log branched: when there were two ops that continue the same position."""
    beginnings: dict[tuple[Optional[int], int], set[int]] = {}
    for branch in branches:
        beginnings.setdefault((branch.parent, branch.first), set()).update({branch.id, branch.parent or branch.id})
    stamps = [
        sorted(connection.execute(select(_OP.stamp_ms).where(_OP.branch.in_(branch_ids), _OP.seq == first)).scalars())
        for (_, first), branch_ids in beginnings.items()
    ]
    return min(int(stamp[1]) for stamp in stamps if len(stamp) > 1)


def scopes(connection: Connection) -> list[str]:
    """Returns the scopes that the catalogue shows."""
    query = select(schema.entry.c.scope).where(schema.entry.c.scope.is_not(None)).order_by(schema.entry.c.scope)
    return list(connection.execute(query).scalars())


def conflicts(connection: Connection, count_max: Optional[int] = None) -> list[tuple[Key, Conflict]]:
    """Returns the conflicts that the rules of the catalogue report, each with its key."""
    query = select(schema.conflict).order_by(schema.conflict.c.key, schema.conflict.c.loser)
    rows = connection.execute(query.limit(count_max))
    return [(key_in(row), conflict_in(row)) for row in rows]
