"""Makes stamps of hybrid logical time. They order readings, and are used for nothing else (R3.7).

A stamp is greater than every stamp that its author has seen. It follows the wall clock while that
clock runs forward. The time is always an argument (`now_ms`), so no test needs to patch a clock.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

AHEAD_MS_MAX = 60_000
"""How far ahead of local time the stamp of a segment may be. A segment beyond it waits until
local time catches up (R3.7)."""


STAMP_MAX = 1 << 48
"""The greatest value of each part of a stamp: the year 10889, and more statements than fit
into a millisecond."""


class Stamp(NamedTuple):
    """A point of hybrid time: the wall clock in milliseconds since 1970, and a counter within
    the millisecond."""

    ms: int
    logical: int


ZERO = Stamp(0, 0)


def next_stamp(now_ms: int, seen: Iterable[Stamp]) -> Stamp:
    """Returns the least stamp that is at least `now_ms` and greater than every stamp in `seen`."""
    return Stamp(*stamp_after(now_ms, max(seen, default=ZERO)))


def stamp_after(now_ms: int, last: tuple[int, int]) -> tuple[int, int]:
    """Returns the parts of the least stamp that is at least `now_ms` and greater than `last`.

    After its maximum, the counter continues in the next millisecond. Otherwise one author who signs
    with the maximum could keep everybody who sees it from signing.
    """
    ms, logical = last
    if now_ms > ms:
        return (now_ms, 0)
    return (ms, logical + 1) if logical < STAMP_MAX else (ms + 1, 0)
