"""Compares the clock here with the clocks of the peers (R3.7).

A change that is signed with a time in the future waits at every peer until that time has come. So
atlas signs nothing while its clock is far ahead, and it finds that out from its peers:

1. Each answer of cms to the request `hello` has the wall time of cms. `PeerClock` keeps the last
   few, and takes their median, so that one slow answer changes nothing.
2. `median_ahead_ms` takes the median over all peers, so that no single peer decides about the time.
3. `clock_problem` says whether atlas is too far ahead of that.

The answers are kept as differences to the steady clock here, which never jumps, and not to the wall
clock. So when the operator of atlas corrects the wall clock, the comparison is right at once.

Pure: `now_ms` (of the steady clock) and `wall_ms` are passed in.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from statistics import median_high, median_low
from typing import Optional

from nsync.store.peers.peer_record import PeerRecord

SIGN_AHEAD_MS_MAX = 30_000
"""How far the clock here may be ahead of the median of the peers' clocks. Beyond that nothing
is signed (R3.7)."""

CLOCK_HEADER = "Nsync-Time"
"""The header of every answer that has the wall time of the server, in ms since 1970."""

SAMPLES = 5
"""How many answers the median of a peer's clock is made of. One slow or wrong answer changes
nothing."""

CLOCK_MS_MAX = 1 << 48
"""The greatest time that a peer may report. Stamps have the same limit."""

CLOCK_AGE_MS_MAX = 600_000
"""How long a peer's clock is used after its last answer."""


class PeerClock:
    """Measures the clock of one peer. A new process measures it again."""

    def __init__(self) -> None:
        self.round_trip_ms: Optional[int] = None
        """How long the last answer took."""
        self._ahead_ms: deque[int] = deque(maxlen=SAMPLES)
        """The peer's wall time minus the steady time here, for each of the last answers."""
        self._measured_ms = 0
        """When the newest of these answers came."""

    def note_answer(self, asked_ms: int, now_ms: int, peer_time: str) -> None:
        """Notes the answer to a request of `asked_ms`. `peer_time` is its CLOCK_HEADER, which may
        be any text."""
        self.round_trip_ms = now_ms - asked_ms
        if peer_time.isdecimal() and len(peer_time) <= 15 and int(peer_time) <= CLOCK_MS_MAX:
            halfway_ms = (asked_ms + now_ms) // 2  # about when the peer read its clock
            self._ahead_ms.append(int(peer_time) - halfway_ms)
            self._measured_ms = now_ms

    def offset_ms(self, now_ms: int, wall_ms: int) -> Optional[int]:
        """Returns how far the peer's clock is ahead of the wall clock here, or None if it has not
        reported its time for CLOCK_AGE_MS_MAX."""
        if not self._ahead_ms or now_ms - self._measured_ms > CLOCK_AGE_MS_MAX:
            return None
        return now_ms + median_low(self._ahead_ms) - wall_ms


def clock_problem(ahead_ms: Optional[int]) -> Optional[str]:
    """Returns why this instance signs nothing while its clock is `ahead_ms` ahead of the median of
    the peers' clocks, or None if it may sign (R3.7)."""
    if ahead_ms is None or ahead_ms <= SIGN_AHEAD_MS_MAX:
        return None
    return (
        f"the clock here is more than {SIGN_AHEAD_MS_MAX // 1000} s ahead of the median of the peers' clocks; "
        "correct it ('nsync peer list' shows each peer's clock)"
    )


def clock_problem_from(records: Iterable[PeerRecord], now_ms: int) -> Optional[str]:
    """Returns the `clock_problem` that the stored records of the last minutes show, or None."""
    recent = [record for record in records if now_ms - (record.contact_ms or 0) <= CLOCK_AGE_MS_MAX]
    return clock_problem(median_ahead_ms(record.offset_ms for record in recent))


def median_ahead_ms(offsets_ms: Iterable[Optional[int]]) -> Optional[int]:
    """Returns how far the clock here is ahead of the median of the peers' clocks, or None if none
    is known.

    `offsets_ms` says how far each peer's clock is ahead of the one here. An even number of peers
    has two medians; the one nearer to the clock here is taken. So if there are two peers, one of
    them cannot stop this instance from signing by reporting a wrong time.
    """
    measured = [offset for offset in offsets_ms if offset is not None]
    return -median_high(measured) if measured else None
