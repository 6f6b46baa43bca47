"""Compares the clock here with the clocks of the peers (R3.7).

No single peer decides about the time. What follows from clocks needs more than half of all peers
(`median_ahead_ms`).
"""

from __future__ import annotations

from collections.abc import Iterable
from statistics import median_high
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
    return clock_problem(
        median_ahead_ms(record.offset_ms for record in records if now_ms - (record.contact_ms or 0) <= CLOCK_AGE_MS_MAX)
    )


def median_ahead_ms(offsets_ms: Iterable[Optional[int]]) -> Optional[int]:
    """Returns how far the clock here is ahead of the median of the peers' clocks, or None if none
    is known.

    `offsets_ms` says how far each peer's clock is ahead of the one here. An even number of peers
    has two medians; the one nearer to the clock here is taken. So if there are two peers, one of
    them cannot stop this instance from signing by reporting a wrong time.
    """
    measured = [offset for offset in offsets_ms if offset is not None]
    return -median_high(measured) if measured else None
