"""Keeps a program from signing with a wrong clock, and tells it of stamps that are ahead (R3.7)."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import NamedTuple, Optional

from nsync.common.clocks import wall_ms
from nsync.core.charter.charter import Instance
from nsync.crdt.clock import AHEAD_MS_MAX
from nsync.store.logs import stamps
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.transaction import Transaction
from nsync.transport.peer_clocks import CLOCK_AGE_MS_MAX, clock_problem, clock_problem_from

_CURE = "rotate_key() of a member of Namespace.join"


class _Measured(NamedTuple):
    peers_ms: int
    steady_s: float
    """When that was the peers' time, by a clock that never jumps."""


class ClockGuard:
    """Remembers the peers' time, also after the gossip that has measured it."""

    def __init__(self) -> None:
        self._measured: Optional[_Measured] = None

    def note(self, ahead_ms: Optional[int]) -> None:
        """Notes how far the clock here is ahead of the median of the peers' clocks."""
        self._measured = None if ahead_ms is None else _Measured(wall_ms() - ahead_ms, time.monotonic())

    def problem(self, read_peers: Callable[[], Iterable[PeerRecord]]) -> Optional[str]:
        """Returns why nothing may be signed now; None if it may."""
        if (measured := self._measured) is not None:
            age_ms = int((time.monotonic() - measured.steady_s) * 1000)
            if age_ms <= CLOCK_AGE_MS_MAX:
                return clock_problem(wall_ms() - measured.peers_ms - age_ms)
        # Another process may gossip. A record from the future is about a clock that was set since.
        now_ms, records = wall_ms(), read_peers()
        return clock_problem_from((one for one in records if (one.contact_ms or 0) <= now_ms + AHEAD_MS_MAX), now_ms)


def stamp_problems(tx: Transaction, instance: str) -> list[str]:
    """Returns what waits for its time: in the own log, and in those of others."""
    return [problem.text for problem in stamps.problems(tx.connection, tx.branches, instance, wall_ms(), _CURE)]


def why_peers_wait(tx: Transaction, me: Instance) -> Optional[str]:
    """Returns why peers will not apply what `me` signs now; None if they will."""
    problems = stamps.problems(tx.connection, tx.branches, me.name, wall_ms(), _CURE)
    return next((problem.text for problem in problems if problem.instance == me.name), None)
