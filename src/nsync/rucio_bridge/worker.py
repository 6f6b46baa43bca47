"""Does one step of the node's work, in the order that loses no change of a local user (R7.1).

New versions of the charter and the manifests come first. Then it publishes what users did, goes on
with an audit, applies the changesets of others, and acknowledges those of grantees.

While users write all the time, each step must publish before it applies. So a step that has
published applies many changesets. Otherwise members would make them faster than they apply them.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Sequence
from enum import Enum, auto
from typing import NamedTuple

from sqlalchemy import exists, func, select

from nsync.core.charter.charter import Charter, Instance
from nsync.errors import DamagedSegment
from nsync.failpoints import failpoint
from nsync.rucio_bridge.applier import HOLD_MS_MAX, Applier
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.database import RucioDatabase, RucioTransaction
from nsync.rucio_bridge.host import rows_release
from nsync.rucio_bridge.operations import release_change
from nsync.rucio_bridge.publisher import Publisher
from nsync.rucio_bridge.row_writer import RowWriter
from nsync.rucio_bridge.storage import dataset_replicas, released_rows
from nsync.store import comparisons, direct, documents, schema
from nsync.store.catalogue import rules_version
from nsync.store.peer_log import PeerLog, require_charter
from nsync.store.records import index as record_index
from nsync.store.sql.transactions import retried
from nsync.store.sql.writers import memory
from nsync.store.transaction import Applied, Transaction

LOG = logging.getLogger(__name__)

STUCK_MS = 2000
"""Says how long to leave segments alone that wait for others or for the clock, while nothing new
comes."""
REST_MS_MAX = 60_000
"""Says how long an idle node relies on its watch of the database, and makes no step."""

POSTGRESQL_HOLD_MS_MAX = 500
"""Says how long a node applies changesets in one transaction on PostgreSQL. There the write lock
keeps only nsync waiting."""
CHANGESETS_PER_MEMBER = 5
"""Says how many changesets for each member a node applies in a step that has published: as many as
one publishes at once before it begins to gather changes."""
PUBLISHED_HOLD_MS_MAX = {"sqlite": 5000, "postgresql": 15_000}
"""Limits how long it holds the write lock for these. Others give up waiting after 30 s. If
the steps of all members end here before each has applied one of every other, they fall behind."""

_IS_BEHIND = exists().where(schema.branch.c.applied < schema.branch.c.last, schema.branch.c.refused.is_(None))
_WAITING = select(
    func.coalesce(select(func.max(schema.segment.c.arrival)).where(_IS_BEHIND).scalar_subquery(), 0),
    exists(schema.outbox.select()),
)
"""Asks for the arrival number of the newest segment if any segment is not applied yet, else 0, and
whether the outbox has rows."""


class Turn(Enum):
    """Says what the caller of a step allows."""

    SHORT = auto()
    """Publishes, and applies for HOLD_MS_MAX."""
    LONG = auto()
    """Publishes, and applies many changesets."""
    PAUSED = auto()
    """Does the same if the outbox is empty, and otherwise nothing."""


class WorkReport(NamedTuple):
    """Says what one call has done."""

    published: int
    """Says how many ops this instance has published."""
    applied: tuple[Applied, ...]
    """Holds the changesets that took effect, this instance's own included."""
    held_ms: float
    """Says how long the write lock was held."""
    released: int = 0
    """Says how many batches are not parked any more."""
    audited: bool = False
    """Tells whether a part of an audit or of the comparisons was done, or of a sweep that goes
    on."""
    found_captured: bool = False
    """Tells whether the step began with rows in the outbox."""
    is_behind: bool = False
    """Tells whether the time of the step was over before all changesets were applied."""

    @property
    def idle(self) -> bool:
        """Tells whether there was nothing to do."""
        return self.published == 0 and not self.applied and not self.audited


IDLE = WorkReport(0, (), 0.0)
PAUSED = WorkReport(0, (), 0.0, found_captured=True)


class _Stuck(NamedTuple):
    """Notes that no waiting segment could be applied."""

    newest: int
    """Holds the arrival number of the newest segment at that time."""
    until_ms: int
    """Until when the segments are left alone, unless a newer one arrives."""


class Worker:
    """Remembers between two steps what need not be tried again at once."""

    def __init__(
        self, database: RucioDatabase, peer_log: PeerLog, publisher: Publisher, applier: Applier, writer: RowWriter
    ) -> None:
        self.database, self.peer_log, self.publisher = database, peer_log, publisher
        self._applier, self._writer = applier, writer
        self._large_datasets = dataset_replicas.LargeDatasets()
        self._may_be_outdated = True
        """Notes that an earlier nsync may have derived the catalogue, or rows may be written by
        it or beside another release of Rucio."""
        self._stuck = _Stuck(0, 0)
        self._retry_documents_at = 0
        """Says when (ms) to try again to apply new documents."""
        self._resting_ms = range(0)
        """Holds the times at which the last step has seen nothing due."""

    def can_rest(self, now_ms: int) -> bool:
        """Tells whether a step would do nothing, unless the tables have changed since the last."""
        poll = self.publisher.poll
        return now_ms in self._resting_ms and not (poll is not None and poll.is_due(now_ms))

    def step(self, now_ms: int, publish_only: bool, turn: Turn) -> WorkReport:
        """Does what is due, in one transaction (`Bridge.work`). It takes the write lock only if
        there is something to do."""
        self._resting_ms, poll = range(0), self.publisher.poll
        with self.database.quick_read() as tx:
            memory.allow(tx.connection)
            require_charter(tx.connection, self.database.charter)
            ((newest, has_captured),) = direct.rows(tx.connection, _WAITING)
            stuck = newest == 0 or (newest == self._stuck.newest and now_ms < self._stuck.until_ms)
            self._may_be_outdated = self._may_be_outdated and _is_outdated(tx)
            has_newer = documents.has_newer(tx.connection)
            idle = stuck and not (self._may_be_outdated or has_captured or (poll is not None and poll.is_due(now_ms)))
            rests = idle and not self._is_due(tx, now_ms + REST_MS_MAX)
            idle = rests or (idle and not self._is_due(tx, now_ms))
        has_documents = has_newer and now_ms >= self._retry_documents_at
        if has_documents and not self.apply_documents(now_ms):
            self._retry_documents_at = now_ms + STUCK_MS
        elif idle and not has_documents:
            self._resting_ms = range(now_ms, now_ms + REST_MS_MAX * (rests and not newest and not has_newer))
            return IDLE
        if has_captured and turn is Turn.PAUSED and not has_documents:
            return PAUSED
        try:
            return self._work(now_ms, publish_only, newest, turn)._replace(found_captured=has_captured)
        except DamagedSegment as error:
            self.peer_log.record_damage(error)  # it is applied once a peer has brought it again
            return IDLE

    @retried
    def _work(self, now_ms: int, publish_only: bool, newest: int, turn: Turn) -> WorkReport:
        poll = self.publisher.poll
        with self.database.writing_rucio() as tx:
            if not self.database.is_known(tx, goes_on=False):
                return IDLE
            began = time.monotonic()
            failpoint("work-locked")
            if release_change.list_again(tx, self._may_be_outdated, poll is not None):
                self._writer.write(tx, release_change.BATCH, now_ms)
            sweeps = poll is not None and poll.is_due(now_ms) and self.publisher.may_sign()
            goes_on = poll is not None and sweeps and poll.sweep(tx.connection, now_ms)
            mine = self.publisher.publish(tx, now_ms)
            if self._may_be_outdated and tx.upgrade():
                self._writer.write(tx, "newer rules", now_ms)
            if self._may_be_outdated and released_rows.list_again(tx):
                self._writer.write(tx, released_rows.BATCH, now_ms)
            audited, unseen = self.publisher.audit(tx, now_ms, mine)
            only_mine = publish_only or unseen
            theirs, is_behind = ([], False) if only_mine else self._apply(tx, now_ms, began, mine, turn)
            is_last = not theirs or (bool(mine) and not is_behind)  # under steady writes, each step applies some
            mine += self.publisher.acknowledge(tx, now_ms)
            if is_last:
                self._large_datasets.count(tx, now_ms, is_busy=bool(mine))
            failpoint("work-before-commit")
        failpoint("work-after-commit")
        if poll is not None and sweeps:
            poll.finish_part(now_ms, goes_on)
        if not theirs and not only_mine:
            self._stuck = _Stuck(newest, now_ms + STUCK_MS)
        held_ms = (time.monotonic() - began) * 1000
        return WorkReport(count_ops(mine), (*mine, *theirs), held_ms, audited=goes_on or audited, is_behind=is_behind)

    def _apply(
        self, tx: RucioTransaction, now_ms: int, began: float, mine: list[Applied], turn: Turn
    ) -> tuple[list[Applied], bool]:
        """Applies changesets. Returns them, and whether a long turn has ended before the last."""
        if turn is Turn.SHORT:
            return self._applier.apply(tx, now_ms, began, mine), False
        dialect = tx.connection.dialect.name
        hold_ms_max = POSTGRESQL_HOLD_MS_MAX if dialect == "postgresql" else HOLD_MS_MAX
        count_min = CHANGESETS_PER_MEMBER * len(tx.charter.instances)
        theirs: list[Applied] = []
        while (found := self._applier.apply_one(tx, now_ms, mine)) is not None:
            theirs.append(found)
            is_owed = bool(mine) and len(theirs) < count_min
            if (time.monotonic() - began) * 1000 >= (PUBLISHED_HOLD_MS_MAX[dialect] if is_owed else hold_ms_max):
                return theirs, any(one.applied < one.last and not one.refused for one in tx.branches.by_id.values())
        return theirs, False

    def _is_due(self, tx: RucioTransaction, now_ms: int) -> bool:
        """Tells whether an audit or a count is due: work that no trigger has reported."""
        return (
            self._large_datasets.are_due(tx.connection, now_ms)
            or audit.reason_to_run(tx.connection, now_ms) is not None
            or audit.is_old(tx.connection, now_ms, self.publisher.audit_interval_ms)
        )

    @retried
    def apply_documents(self, now_ms: int) -> bool:
        """Lets all known documents take effect. Returns False while Rucio's schema is
        unknown."""
        with self.database.writing_rucio(changes_charter=True) as tx:
            held = documents.in_effect(tx.connection)
            if held is not None and not self.database.is_known(tx):
                return False
            charter = documents.put_in_effect(tx.connection, self.database.me.organisation)
            if held is not None and held.hash != charter.hash:
                tx.branches.use_charter(held)  # as the rows were written
                tx.adopt(charter)
                self._writer.write(tx, f"charter version {charter.version}", now_ms)
                if _prefixes(held, self.database.me) != _prefixes(charter, self.database.me):
                    audit.request(tx.connection, "the prefixes of scopes have changed")
                if held.instances != charter.instances:  # another one may state an inventory
                    comparisons.mark_all_due(tx.connection, complete_too=False)
                LOG.info(
                    "version %d of the charter is in effect, with the newest manifest of each organisation",
                    charter.version,
                )
        return True


def _is_outdated(tx: Transaction) -> bool:
    checks = (rules_version.is_outdated, record_index.is_behind, released_rows.may_exist, rows_release.is_another)
    return any(finds(tx.connection) for finds in checks)


def _prefixes(charter: Charter, me: Instance) -> Collection[str]:
    organisation = charter.organisation(me.organisation)
    return () if organisation is None else set(organisation.scopes)


def count_ops(published: Sequence[Applied]) -> int:
    """Returns how many ops these changesets have."""
    return sum(one.last - one.first + 1 for one in published)
