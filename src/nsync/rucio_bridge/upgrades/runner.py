"""Runs the steps that a database still needs, and stores their numbers.

A step is part of the transaction in which the node publishes, so it is done and recorded together,
or not at all. If it must wait, that transaction goes on without it: cms suspends a record at once,
even while a step waits for the log of atlas, or for a row that a user has locked. The later steps
go on too, so a step may rely only on those of `Moment.FIRST`.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import partial
from typing import NamedTuple, Optional

from sqlalchemy import Connection

from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.incoming.row_locks import unless_in_use
from nsync.rucio_bridge.incoming.row_writer import RowWriter
from nsync.rucio_bridge.status import twins
from nsync.rucio_bridge.status.parked import Batch
from nsync.store.sql import named_values

LOG = logging.getLogger(__name__)

PAUSE_MS = 60_000
"""How long a step that has met a lock is left alone. Each try holds the write lock."""

_DONE = "repairs done"


class Moment(Enum):
    """Says when within the transaction a step runs."""

    FIRST = auto()
    """Before anything is published or applied. Nothing goes on without such a step, so it may
    write only nsync's tables."""
    WITH_CURRENT_LOGS = auto()
    """Before the drain, once no log lags: a restored database must first learn what it had done."""
    LAST = auto()
    """After the drain, so that it overwrites no change of a user."""


class Step(NamedTuple):
    """Describes one repair."""

    number: int
    repair: Callable[[RucioTransaction], None]
    """Does the work. The rows of the facts that it adds to `Catalogue.changes` are then written."""
    moment: Moment
    marker: Optional[str] = None
    """The stored value that releases up to 0.8.0 have left when they had done it."""


class StepRunner:
    """Runs the steps for one node. Once it has seen that all are done, it reads nothing more."""

    def __init__(self, steps: Sequence[Step], writer: RowWriter, is_behind: Callable[[RucioTransaction], bool]) -> None:
        self._steps, self._writer, self._is_behind = steps, writer, is_behind
        self._paused_until_ms: dict[int, int] = {}

    def is_due(self, tx: RucioTransaction, now_ms: int) -> bool:
        """Tells whether a step can run now. It only reads."""
        # Steps are forgotten only here, since the transaction of `run` may be rolled back.
        self._steps = self._remaining(tx.connection)
        return any(self._can_run(tx, step, now_ms) for step in self._steps)

    def run(self, tx: RucioTransaction, moment: Moment, now_ms: int) -> None:
        """Runs the steps of this moment that need not wait, in their order."""
        remaining = self._remaining(tx.connection)
        if remaining and _is_new(tx):
            twins.begin(tx.connection)
            _note_done(tx.connection, remaining)
            return
        for step in remaining:
            if step.moment is not moment or not self._can_run(tx, step, now_ms):
                continue
            if moment is Moment.FIRST:
                self._run_one(tx, step, now_ms)
            elif unless_in_use(tx, partial(self._run_one, tx, step, now_ms)) is None:
                LOG.warning("repair %d of stored data waits, since rows that it needs are locked", step.number)
                self._paused_until_ms[step.number] = now_ms + PAUSE_MS

    def _remaining(self, connection: Connection) -> list[Step]:
        if not self._steps:
            return []
        done = _numbers_done(connection)
        unnumbered = [step for step in self._steps if step.number not in done]
        return [step for step in unnumbered if not step.marker or named_values.read(connection, step.marker) is None]

    def _can_run(self, tx: RucioTransaction, step: Step, now_ms: int) -> bool:
        if now_ms < self._paused_until_ms.get(step.number, 0):
            return False
        return step.moment is not Moment.WITH_CURRENT_LOGS or not self._is_behind(tx)

    def _run_one(self, tx: RucioTransaction, step: Step, now_ms: int) -> Step:
        step.repair(tx)
        if len(tx.catalogue.changes):
            self._writer.write(tx, Batch(f"repair {step.number} of stored data"), now_ms)
        _note_done(tx.connection, [step])
        return step


def _is_new(tx: RucioTransaction) -> bool:
    """Tells whether this database has neither signed nor applied anything."""
    return not any(branch.applied for branch in tx.branches.by_id.values())


def _numbers_done(connection: Connection) -> set[int]:
    return set(json.loads(named_values.read(connection, _DONE) or b"[]"))


def _note_done(connection: Connection, steps: Sequence[Step]) -> None:
    numbers = _numbers_done(connection) | {step.number for step in steps}
    named_values.write(connection, _DONE, json.dumps(sorted(numbers)).encode())
