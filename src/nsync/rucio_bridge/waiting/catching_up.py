"""Stores which logs lag, and writes the PUBLIC states that have waited for them (R7.21)."""

from __future__ import annotations

import math

from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.materialise.collections import evaluate_attached
from nsync.rucio_bridge.row_writer import RowWriter
from nsync.rucio_bridge.waiting import outdated, waiting_rules, waiting_states
from nsync.rucio_bridge.waiting.parked import Batch
from nsync.store import backlog
from nsync.store.lag_watch import LagWatch

RELEASED_MAX = 500
"""How many states one transaction writes, so that no suspension waits long behind them."""
BATCH = "states that have waited"


class CatchingUp(LagWatch):
    """Maintains the backlog for one node. `begin` and `end` enclose the changesets of a
    transaction."""

    def __init__(self, writer: RowWriter) -> None:
        super().__init__()
        self._writer = writer
        self.can_release = False
        """Whether the last transaction has left states that need not wait any more."""
        self._due_ms = math.inf
        self._is_known = False
        """Whether `_due_ms` is that of the stored backlog."""

    def due_ms(self, tx: RucioTransaction) -> float:
        """Returns when a transaction is needed even if no segment arrives."""
        if not self._is_known:
            self._due_ms = math.inf if tx.backlog.is_empty else 0
            self._is_known = True
        return self._due_ms

    def is_behind(self, tx: RucioTransaction) -> bool:
        """Tells whether a log lags, also before a transaction has noted that."""
        return bool(self.lags_now(tx.branches) or tx.backlog.lags)

    def begin(self, tx: RucioTransaction, now_ms: int, is_failing: bool = False) -> None:
        """Notes the logs that lag now. That is stored only if they still do at the end."""
        self._is_known = False  # until `committed`
        tx.backlog = self.lags_before(tx.backlog, tx.branches, now_ms, is_failing)

    def end(self, tx: RucioTransaction, now_ms: int, is_busy: bool) -> None:
        """Stores the logs that still lag. `is_busy`: more can be applied at once."""
        tx.backlog = self.lags_after(tx.backlog, tx.branches, now_ms, is_busy)
        backlog.save(tx.connection, tx.backlog)
        outdated.end_replayed(tx)
        self._due_ms = self.patient_until_ms
        self.can_release = bool(tx.backlog.free_scopes(tx.catalogue))

    def release(self, tx: RucioTransaction, now_ms: int) -> None:
        """Writes some of the states that need not wait any more, in a transaction of its own."""
        self._is_known = False  # so that the next step looks whether more are left
        changes, finished = tx.catalogue.changes, set()
        for scope in sorted(tx.backlog.free_scopes(tx.catalogue)):
            changes.add(waiting_states.release(tx.connection, scope, RELEASED_MAX - len(changes)))
            if len(changes) == RELEASED_MAX:
                break
            finished.add(scope)
        evaluate_attached(tx.session, waiting_rules.release(tx.connection, finished))
        tx.backlog = tx.backlog._replace(waiting_scopes=tx.backlog.waiting_scopes - finished)
        backlog.save(tx.connection, tx.backlog)
        self._writer.write(tx, Batch(BATCH), now_ms)

    def committed(self) -> None:
        """Notes that the transaction has been committed."""
        super().committed()
        self._is_known = True
