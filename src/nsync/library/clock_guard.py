"""Keeps a program from signing with a wrong clock, and tells it of stamps that are ahead (R3.7).

Only a clock that is ahead does harm: peers do not apply a segment before the time of its stamp, nor
any later one of that log. If no peer's time is known, the program may sign.
"""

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

_HOW_TO_REPLACE_KEY = "rotate_key() of a member of Namespace.join"
"""What the messages advise for an own stamp that is ahead: a new key signs those changes again.
Only a namespace from `Namespace.found` or `Namespace.join` can replace its key."""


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
        self._measured = None if ahead_ms is None else _Measured(wall_ms() - ahead_ms, _steady_s())

    def problem(self, read_peers: Callable[[], Iterable[PeerRecord]]) -> Optional[str]:
        """Returns why nothing may be signed now; None if it may."""
        if (measured := self._measured) is not None:
            age_ms = int((_steady_s() - measured.steady_s) * 1000)
            if age_ms <= CLOCK_AGE_MS_MAX:
                return clock_problem(wall_ms() - measured.peers_ms - age_ms)
        # Another process may gossip, and store what it measures. A contact in the future shows that
        # the clock here was set back since, so that record describes an error that is corrected. It
        # would count as recent until its time has come, and forbid signing for as long.
        now_ms = wall_ms()
        records = [record for record in read_peers() if (record.contact_ms or 0) <= now_ms + AHEAD_MS_MAX]
        return clock_problem_from(records, now_ms)


def _steady_s() -> float:
    """Reads a steady clock that goes on while the computer sleeps. `time.monotonic` stops then, so
    the wall clock of a laptop that wakes up would seem to have jumped ahead."""
    if not hasattr(time, "clock_gettime"):  # Windows
        return time.monotonic()
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))  # only Linux has the first


def stamp_problems(tx: Transaction, instance: str) -> list[str]:
    """Returns a message for each instance, also this one, whose changes are not applied because a
    stamp in its log is in the future."""
    problems = stamps.problems(tx.connection, tx.branches, instance, wall_ms(), _HOW_TO_REPLACE_KEY)
    return [problem.text for problem in problems]


def why_peers_wait(tx: Transaction, me: Instance) -> Optional[str]:
    """Returns why peers will not apply what `me` signs now; None if they will."""
    problems = stamps.problems(tx.connection, tx.branches, me.name, wall_ms(), _HOW_TO_REPLACE_KEY)
    return next((problem.text for problem in problems if problem.instance == me.name), None)
