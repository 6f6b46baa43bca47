"""Decides when a node may publish again: the first changes at once, and later ones together.

A changeset of one file costs each member about as much as one of twenty. So each step that
publishes takes an interval from a credit, which time fills again. While the credit is used up,
changes gather in the outbox. The changesets of others are applied meanwhile, as they come.

The interval grows with the number of members that write, and with the time that their changesets
take here. Pure: the time is passed in, in seconds of a monotonic clock.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from contextlib import contextmanager

INTERVAL_S_MIN = 0.5
"""The shortest mean time between two changesets of all members together. Without it, a fast
node would make so many that slower ones have no time left for anything else."""
INTERVAL_S_MAX = 10.0
"""The longest interval."""
STEP_TIMES = 4
"""How many times as long as a step its interval is: steps take a quarter of the time."""
APPLYING_TIMES = 1.5
"""The same for the steps between, which only apply. They may take two thirds of the time."""
CREDIT_S = 2.0
"""How far the intervals may run ahead of the clock: enough for a user who adds, fills, closes
and publishes a dataset."""
CATCH_UP_S_PER_PEER, CATCH_UP_S_MAX = 2.0, 15.0
"""For how long after its last changeset a node that is behind only applies. Otherwise the members
could make changesets faster than they apply them."""
PATIENCE_S_MIN = 10.0
"""How long comparisons and inventories wait at least for a calm moment."""
PATIENCE_INTERVALS = 10
"""For how many intervals they wait. Inventories make a changeset of their own, and force one
out before it."""


class Pace:
    """Keeps the credit of one node."""

    def __init__(self, peers: int = 1) -> None:
        self._catch_up_s = min(peers * CATCH_UP_S_PER_PEER, CATCH_UP_S_MAX)
        self._until_s = -math.inf
        """When the credit is full again."""
        self._published_s = -math.inf
        self._interval_s = INTERVAL_S_MIN
        self.is_behind = False
        """Whether changesets of others wait."""
        self._is_in_steady_step = False
        self._is_gathering = False
        """Whether the last step has left changes of users in the outbox."""
        self._applying_s = 0.0
        """How long the steps since the last charge have taken."""
        self._writers: set[bytes] = set()
        """The authors of the changesets that these steps have applied."""

    @contextmanager
    def stepping(self, now_s: float) -> Iterator[None]:
        """Notes that a step runs. Under steady writes it is no calm moment, however long it
        takes."""
        self._is_in_steady_step = now_s < self._until_s
        try:
            yield
        finally:
            self._is_in_steady_step = False

    def note_applying(self, took_s: float, others: Collection[bytes], is_gathering: bool) -> None:
        """Notes a step that has only applied changesets of the authors `others`."""
        self._is_gathering = is_gathering
        self._applying_s += took_s
        self._writers.update(others)

    def charge(self, took_s: float, now_s: float, others: Collection[bytes] = ()) -> None:
        """Notes a step that has just published. It has also applied changesets of `others`.

        The interval begins small, and at most doubles. So one large step delays nothing. But
        when others write too, each early changeset costs them time that they need to keep up.
        """
        writers = self._writers.union(others)
        is_steady = self._is_gathering or now_s - took_s < self._until_s
        if not is_steady:
            longest_s = INTERVAL_S_MIN
        elif writers:
            longest_s = INTERVAL_S_MAX
        else:
            longest_s = min(2 * self._interval_s, INTERVAL_S_MAX)
        wanted_s = max(took_s * STEP_TIMES + self._applying_s * APPLYING_TIMES, INTERVAL_S_MIN * (1 + len(writers)))
        self._interval_s = max(INTERVAL_S_MIN, min(wanted_s, longest_s))
        self._until_s = min(max(self._until_s, now_s) + self._interval_s, now_s + CREDIT_S + INTERVAL_S_MAX)

        self._published_s = now_s
        self._is_gathering = False
        self._applying_s = 0.0
        self._writers.clear()

    def wait_s(self, now_s: float) -> float:
        """Returns how long the changes of users must wait; 0 if they may be published now."""
        free_s = self._until_s - CREDIT_S
        if self.is_behind:
            free_s = max(free_s, self._published_s + self._catch_up_s)
        return max(0.0, free_s - now_s)

    @property
    def patience_s(self) -> float:
        """Says after how long comparisons and inventories are made although the node is busy."""
        return max(PATIENCE_S_MIN, PATIENCE_INTERVALS * self._interval_s)

    def busy_s(self, now_s: float) -> float:
        """Returns how long comparisons and inventories must wait at least. Half of the credit is
        kept for users, and changesets that wait come first."""
        is_at_work = self.is_behind or self._is_gathering or self._is_in_steady_step
        shortest_s = INTERVAL_S_MIN if is_at_work else 0.0
        return max(shortest_s, self._until_s - CREDIT_S / 2 - now_s)
