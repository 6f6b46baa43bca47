"""Withdraws one DID without a dialogue, for programs that also run with release 0.6.0."""

from __future__ import annotations

from nsync.core.namespace.keys import Did
from nsync.rucio_access.database import RucioDatabase
from nsync.rucio_bridge.publisher import Publisher
from nsync.rucio_bridge.withdrawal import withdrawing
from nsync.rucio_bridge.withdrawal.withdrawing import Withdrawn


def withdraw(database: RucioDatabase, publisher: Publisher, did: Did, now_ms: int) -> Withdrawn:
    """Publishes that `did` is withdrawn, and keeps it out. Raises ConfigError."""
    withdrawing.check(database, publisher, [did], is_undo=False)
    return withdrawing.withdraw(database, publisher, [did], {}, now_ms, withdrawing.LOG.info, "")[did]


def undo(database: RucioDatabase, publisher: Publisher, did: Did, now_ms: int) -> Withdrawn:
    """Lets `did` be shared like any other DID again. Raises ConfigError."""
    withdrawing.check(database, publisher, [did], is_undo=True)
    return withdrawing.undo(database, publisher, did, now_ms)
