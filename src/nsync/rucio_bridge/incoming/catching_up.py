"""Stores which logs lag, and writes the PUBLIC states that have waited for them (R7.21)."""

from __future__ import annotations

import logging
import math

from nsync.core.catalogue.entries import DidEntry
from nsync.core.charter.charter import Charter
from nsync.core.namespace.keys import Did
from nsync.rucio_access import failures
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.incoming import waiting_rules
from nsync.rucio_bridge.incoming.collections import evaluate_attached
from nsync.rucio_bridge.incoming.row_writer import RowWriter
from nsync.rucio_bridge.status import outdated, waiting_states
from nsync.rucio_bridge.status.parked import Batch, batch_of_state
from nsync.store import backlog, restores
from nsync.store.lag_watch import LagWatch

LOG = logging.getLogger(__name__)

POSTPONED_WRITTEN_MAX = 500
"""How many states one transaction writes, so that no suspension waits long behind them."""
BATCH = "states that have waited"


class CatchingUp(LagWatch):
    """Maintains the backlog for one node. `begin` and `end` enclose the changesets of a
    transaction."""

    def __init__(self, writer: RowWriter) -> None:
        super().__init__()
        self._writer = writer
        self.can_write_postponed = False
        """Whether the last transaction has left states that need not wait any more."""
        self._most = POSTPONED_WRITTEN_MAX
        """How many states the next transaction tries to write."""
        self._due_ms = math.inf
        self._is_known = False
        """Whether `_due_ms` is that of the stored backlog."""
        self._lost_logs = self._lost_after_commit = frozenset[bytes]()
        """After a restore, the logs that have not been current since."""
        self._suspicion = restores.Finding()

    def note_restore(self, charter: Charter, suspicion: restores.Finding) -> None:
        """Notes that the database may be restored. Call it when the peers have announced their
        heads. The stamp is renewed when each log has once been current (R7.30)."""
        if not self._lost_logs or suspicion != self._suspicion:
            self._suspicion = suspicion
            LOG.warning("this database may have been restored; readers and mirrors wait until the node has caught up")
            authors = frozenset(key.author for instance in charter.instances for key in instance.keys)
            self._lost_logs = self._lost_after_commit = authors
            self._is_starting = True  # so that the targets of the backup move on
        self._due_ms, self._is_known = 0, True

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
        self._lost_after_commit = self._lost_logs.intersection(tx.backlog.lags)
        # After another failover, the peers must be asked again.
        if self._lost_logs and not self._lost_after_commit and restores.examine(tx.connection) == self._suspicion:
            restores.stamp(tx.connection)
        self._due_ms = self.patient_until_ms
        self.can_write_postponed = bool(tx.backlog.free_scopes(tx.catalogue))

    def write_postponed(self, tx: RucioTransaction, now_ms: int) -> None:
        """Writes some of the states that need not wait any more, in a transaction of its own.

        They come from unrelated changesets, so none may be parked for another. If they cannot all
        be written, half as many are tried, until the one that does not fit is alone.
        """
        self._is_known = False  # so that the next step looks whether more are left
        while self._most > 1 and not self._write_together(tx, now_ms):
            self._most //= 2
        if self._most == 1:
            self._write_one(tx, now_ms)
        self._most = (
            min(2 * self._most, POSTPONED_WRITTEN_MAX)
            if tx.backlog.free_scopes(tx.catalogue)
            else POSTPONED_WRITTEN_MAX
        )

    def _write_together(self, tx: RucioTransaction, now_ms: int) -> bool:
        """Writes the next states, or changes nothing and returns False."""
        before = tx.backlog
        try:
            with tx.session.begin_nested():
                tx.session.connection()  # only this sends the SAVEPOINT
                self._end_next_waits(tx)
                self._writer.write_net(tx, Batch(BATCH), now_ms)
        except Exception as error:
            if failures.is_passing(error) and not failures.is_in_use(error):
                raise
            tx.forget()
            tx.backlog = before
            return False
        return True

    def _write_one(self, tx: RucioTransaction, now_ms: int) -> None:
        """Writes the next state, or parks it in a batch of which its origin is told."""
        batch = Batch(BATCH)
        for did, entry in tx.catalogue.entries(self._end_next_waits(tx)).items():
            assert isinstance(did, Did) and isinstance(entry, DidEntry)
            batch = batch_of_state(did, entry.origin)
        self._writer.write(tx, batch, now_ms)

    def _end_next_waits(self, tx: RucioTransaction) -> list[Did]:
        """Ends the wait of the next DIDs, adds them to the changes, and returns them."""
        dids, finished = list[Did](), set()
        for scope in sorted(tx.backlog.free_scopes(tx.catalogue)):
            dids += waiting_states.end_wait(tx.connection, scope, self._most - len(dids))
            if len(dids) == self._most:
                break
            finished.add(scope)
        tx.catalogue.changes.add(dids)
        evaluate_attached(tx.session, waiting_rules.end_wait(tx.connection, finished))
        tx.backlog = tx.backlog._replace(waiting_scopes=tx.backlog.waiting_scopes - finished)
        backlog.save(tx.connection, tx.backlog)
        return dids

    def committed(self) -> None:
        """Notes that the transaction has been committed."""
        super().committed()
        self._lost_logs = self._lost_after_commit
        self._is_known = True
