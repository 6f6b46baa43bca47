"""Decides when a node may publish again: the first changes at once, and later ones together.

A changeset of one file costs each member about as much as one of twenty. So each step that
publishes takes an interval from a credit, which time fills again. While the credit is used up,
changes gather in the outbox. The changesets of others wait as long, since what users did must be
published first (R7.1).

A step also applies what the others have published, so it takes longer when more members write. The
interval grows with it. Pure: the time is passed in, in seconds of a monotonic clock.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

INTERVAL_S_MIN = 0.5
"""The shortest mean time between two changesets of all members together. Without it, a fast
node would make so many that slower ones have no time left for anything else."""
INTERVAL_S_MAX = 10.0
"""The longest interval, and so limits how long a change waits."""
STEP_TIMES = 4
"""How many times as long as a step its interval is: steps take a quarter of the time."""
CREDIT_S = 2.0
"""How far the intervals may run ahead of the clock: enough for a user who adds, fills, closes
and publishes a dataset."""
PATIENCE_S_MIN = 10.0
"""How long comparisons and inventories wait at least for a calm moment."""
PATIENCE_INTERVALS = 10
"""For how many intervals they wait. Inventories make a changeset of their own, and force one
out before it."""


class Pace:
    """Keeps the credit of one node."""

    def __init__(self) -> None:
        self._until_s = -math.inf
        """When the credit is full again."""
        self._interval_s = INTERVAL_S_MIN
        self.is_behind = False
        """Tells whether the last step has left changesets of others waiting."""
        self._is_in_steady_step = False

    @contextmanager
    def stepping(self, now_s: float) -> Iterator[None]:
        """Notes that a step runs. Under steady writes it is no calm moment, however long it
        takes."""
        self._is_in_steady_step = now_s < self._until_s
        try:
            yield
        finally:
            self._is_in_steady_step = False

    def charge(self, took_s: float, now_s: float, others: int = 0) -> None:
        """Notes a step that has just ended. It has also applied changesets of so many `others`.

        The interval begins small, and at most doubles. So one large step delays nothing. But
        when others write too, each early changeset costs them time that they need to keep up.
        """
        is_steady = now_s - took_s < self._until_s
        if not is_steady:
            longest_s = INTERVAL_S_MIN
        elif others:
            longest_s = INTERVAL_S_MAX
        else:
            longest_s = min(2 * self._interval_s, INTERVAL_S_MAX)
        wanted_s = max(took_s * STEP_TIMES, INTERVAL_S_MIN * (1 + others))
        self._interval_s = max(INTERVAL_S_MIN, min(wanted_s, longest_s))
        self._until_s = min(max(self._until_s, now_s) + self._interval_s, now_s + CREDIT_S + INTERVAL_S_MAX)

    def wait_s(self, now_s: float) -> float:
        """Returns how long the changes of users must wait; 0 if they may be published now.

        A node that is behind does not wait. Its steps apply more changesets than they make.
        """
        return 0.0 if self.is_behind else max(0.0, self._until_s - CREDIT_S - now_s)

    @property
    def patience_s(self) -> float:
        """Says after how long comparisons and inventories are made although the node is busy."""
        return max(PATIENCE_S_MIN, PATIENCE_INTERVALS * self._interval_s)

    def busy_s(self, now_s: float) -> float:
        """Returns how long comparisons and inventories must wait at least. Half of the credit is
        kept for users, and changesets that wait come first."""
        is_at_work = self.is_behind or self._is_in_steady_step
        shortest_s = INTERVAL_S_MIN if is_at_work else 0.0
        return max(shortest_s, self._until_s - CREDIT_S / 2 - now_s)
