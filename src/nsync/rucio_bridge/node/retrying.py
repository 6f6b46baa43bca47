"""Tries again to write the parked batches, in rounds (R7.6).

A round is done in short pieces. Between them the node does its other work, so that the suspension
of a record never waits for a whole round. `retry_schedule` decides whether a batch is worth a try.
A try is *in vain* if the batch stays parked.
"""

from __future__ import annotations

import time
from contextlib import suppress

from nsync.rucio_access.database import RucioDatabase
from nsync.rucio_access.failures import RowsInUse
from nsync.rucio_bridge.incoming.keeping import containers
from nsync.rucio_bridge.node import private_scopes
from nsync.rucio_bridge.node.retry_schedule import RetrySchedule
from nsync.rucio_bridge.node.worker import WorkReport, count_ops
from nsync.rucio_bridge.operations.commands import KEEPINGS, RECORD_IDS, Commands
from nsync.rucio_bridge.outgoing.publisher import Publisher
from nsync.rucio_bridge.status import parked
from nsync.rucio_bridge.status.changed_fields import without_their_record_id
from nsync.rucio_bridge.status.parked import Batch
from nsync.store.sql import lock_waits
from nsync.store.sql.queries import using_indexes
from nsync.store.sql.transactions import StillLocked, retried
from nsync.store.transaction import Applied

IN_VAIN_MS_MAX = 3000
"""How long a round tries batches that stay parked, which some do for years. After that it tries
only those that wait for a lock, and the next round begins with the others."""


class Retrying:
    """Runs the rounds, and remembers the batches that the present round has yet to try."""

    def __init__(
        self, database: RucioDatabase, publisher: Publisher, commands: Commands, schedule: RetrySchedule
    ) -> None:
        self._database, self._publisher, self._commands = database, publisher, commands
        self._schedule = schedule
        self._left: list[Batch] = []
        self._locked: set[str] = set()
        self._in_vain_ms = 0.0
        self._last_name = ""
        """The batch after which the next round begins, so that each one gets its turn."""

    def begin_round(self) -> None:
        """Lists the batches of a new round. Two other checks are listed like batches: of the record
        ids that did not fit, and of the containers of kept copies, which may be needless by now."""
        with self._database.quick_read() as tx, using_indexes(tx.connection):
            batches = parked.batches(tx.session)
            self._schedule.begin_round(batches, parked.sizes_alone(tx.session) if batches else {})
            self._locked = parked.locked_batches(tx.connection) if batches else set()
            others = [Batch(RECORD_IDS)] if without_their_record_id(tx.connection) else []
            if containers.keepings(tx.connection):
                others.append(Batch(KEEPINGS))
        if batches:
            with suppress(StillLocked):
                blocked = self._blocked_batches()
                batches = [batch for batch in batches if batch.name not in blocked]
        self._left = sorted(batches + others, key=lambda batch: (batch.name <= self._last_name, batch.name))
        self._in_vain_ms = 0.0

    @lock_waits.hurried()
    @retried
    def _blocked_batches(self) -> set[str]:
        """Returns the names of the batches that a private scope still blocks. It reads Rucio's
        scopes and accounts, in a transaction that gives way to a migration of Rucio."""
        with self._database.writing_rucio() as tx:
            return private_scopes.blocked_batches(tx) if self._database.is_known(tx) else set()

    @lock_waits.hurried()
    def go_on(self, now_ms: int, ms_max: float) -> WorkReport:
        """Tries the next batches until `ms_max` is over. The report `is_behind` if more are
        left."""
        spent_ms, unparked = 0.0, 0
        mine: list[Applied] = []
        while self._left and spent_ms <= ms_max:
            batch, began_s, is_unparked = self._left.pop(0), time.monotonic(), False
            if self._in_vain_ms < IN_VAIN_MS_MAX:
                self._last_name = batch.name
            with suppress(RowsInUse, StillLocked):
                is_unparked = self._retry(batch, now_ms, mine)
            took_ms = (time.monotonic() - began_s) * 1000
            spent_ms += took_ms
            if is_unparked:
                unparked += 1
            else:
                self._in_vain_ms += took_ms
        if self._in_vain_ms >= IN_VAIN_MS_MAX:
            self._left = [batch for batch in self._left if batch.name in self._locked]
        return WorkReport(count_ops(mine), tuple(mine), spent_ms, unparked, is_behind=bool(self._left))

    @retried
    def _retry(self, batch: Batch, now_ms: int, mine: list[Applied]) -> bool:
        """Publishes the waiting changes of local users, and adds these changesets to `mine`. Then
        tries to write the batch. Tells whether it is no longer parked."""
        with self._database.writing_rucio() as tx:
            if not self._database.is_known(tx) or not self._schedule.is_due(tx, batch, now_ms):
                return False
            published, _ = self._publisher.publish_next(tx, now_ms)
        mine += published
        is_unparked = self._publisher.without_overwriting(
            lambda tx: self._commands.retry(tx, batch, now_ms), now_ms, mine
        )
        if not is_unparked and batch.name not in (KEEPINGS, RECORD_IDS):
            with self._database.writing_rucio() as tx:
                self._schedule.note_try(tx, batch, now_ms)
        return is_unparked
