"""Decides when an instance passes on the segments of others.

atlas pushes its new segments to every peer that it reaches. But say that it reaches cms and not
belle2. So that belle2 gets them soon, cms has a *round* of exchanges with a few random peers after
it has stored them. Usually the author was faster, and each exchange costs one small round trip.

While members write all the time, a round for each batch would be wasted. So the pause between two
rounds follows the traffic:

    segments arrive                     the pause   the next round
    long after the last round           shortest    after a short random delay
    within two pauses of the last one   doubles     when the previous pause has passed
    while a round is scheduled          stays       is that one

At the longest pause, others *write steadily*. The rounds are then left out if anti-entropy compares
the heads at least as often.
"""

from __future__ import annotations

import asyncio
import math
import random
from typing import Callable, Optional

RELAY_S_MAX = 0.5
"""The longest random delay before a round. It gives the author time to be faster."""
RELAY_PAUSE_S_MIN = 1.0
"""The shortest time between two rounds."""
RELAY_PAUSE_S_MAX = 5.0
"""Up to which time that pause doubles: the usual interval of anti-entropy (gossip.INTERVAL_S)."""


class Relay:
    """Schedules the rounds of one `Gossip`, on its event loop."""

    def __init__(self, rng: random.Random, interval_s: float, start_round: Callable[[], None]) -> None:
        """`interval_s` is the interval of anti-entropy."""
        self._rng = rng
        self._interval_s = interval_s
        self._start_round = start_round
        self.timer: Optional[asyncio.TimerHandle] = None
        """The round that is scheduled. The gossip cancels it when it ends."""
        self._last_round_s = -math.inf
        self._pause_s = RELAY_PAUSE_S_MIN

    def schedule(self) -> None:
        """Schedules a round, because segments of others were stored."""
        if self.timer is not None:
            return
        loop = asyncio.get_running_loop()
        rest_of_pause_s = self._last_round_s + self._pause_s - loop.time()
        self.timer = loop.call_later(max(self._rng.uniform(0, RELAY_S_MAX), rest_of_pause_s), self._on_timer)
        self._pause_s = min(2 * self._pause_s, RELAY_PAUSE_S_MAX) if self._had_recent_round() else RELAY_PAUSE_S_MIN

    def others_write_steadily(self) -> bool:
        """Tells whether segments keep coming. Anti-entropy, or else the rounds, then compare the
        heads often enough."""
        return self._pause_s == RELAY_PAUSE_S_MAX and self._had_recent_round()

    def _had_recent_round(self) -> bool:
        return asyncio.get_running_loop().time() - self._last_round_s < 2 * self._pause_s

    def _on_timer(self) -> None:
        # Asked first, because this round must not count as the recent one.
        is_left_out = self.others_write_steadily() and self._interval_s <= RELAY_PAUSE_S_MAX
        self.timer, self._last_round_s = None, asyncio.get_running_loop().time()
        if not is_left_out:
            self._start_round()
