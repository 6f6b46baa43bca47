"""Decides when a node may publish again: the first changes at once, and later ones together.

A changeset of one file costs each member about as much as one of twenty, and a member that joins
later pays for it again. Changes therefore gather in the outbox:

    it holds only replicas    until `replicas_s` after the last changeset of replicas. Transfers
                              end one by one, for weeks, and nobody waits for a single one
    it holds anything else    while the credit is used up. Each such changeset takes an interval
                              from the credit, which time fills again

Changesets of replicas take no credit, so they delay no other change. The changesets of others are
applied meanwhile, as they come. Pure: the time is passed in, in seconds of a monotonic clock.
"""

from __future__ import annotations

import math
from collections.abc import Collection

INTERVAL_S_MIN = 0.5
"""The shortest mean time between two changesets of all members together. Without it, a fast
node would make so many that slower ones have no time left for anything else."""
INTERVAL_S_MAX = 10.0
"""The longest interval."""
STEP_TIMES = 4
"""How many times as long as a step its interval is, up to CREDIT_S."""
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
    """Remembers what one node has published lately."""

    def __init__(self, peers: int, replicas_s: float) -> None:
        self._catch_up_s = min(peers * CATCH_UP_S_PER_PEER, CATCH_UP_S_MAX)
        self._replicas_s = replicas_s
        self._replicas_until_s = -math.inf
        self._until_s = -math.inf
        """When the credit is full again."""
        self._published_s = -math.inf
        self._interval_s = INTERVAL_S_MIN
        self.is_behind = False
        """Whether changesets of others wait."""
        self.is_waiting = False
        """Whether the last step has left more than replicas in the outbox."""
        self._applying_s = 0.0
        """How long the steps since the last charge have taken."""
        self._writers: set[bytes] = set()
        """The authors of the changesets that were applied since the last charge."""

    # ---- replicas

    def note_replicas(self, now_s: float) -> None:
        """Notes a step that has just published nothing but replicas."""
        self._replicas_until_s = now_s + self._replicas_s

    def gathers_replicas(self, now_s: float) -> bool:
        """Tells whether replicas must wait, as long as the outbox holds nothing else."""
        return now_s < self._replicas_until_s

    # ---- all other changes

    def note_applying(self, authors: Collection[bytes], took_s: float = 0.0) -> None:
        """Notes that changesets of these other `authors` were applied. `took_s` is the duration of
        a step that did nothing else."""
        self._applying_s += took_s
        self._writers.update(authors)

    def charge(self, took_s: float, now_s: float) -> None:
        """Notes a step that has just published. Under steady writes the interval grows with the
        number of members that write, and with the time that the changesets take here."""
        began_s = now_s - took_s
        are_writes_steady = self.is_waiting or began_s < self._until_s
        if are_writes_steady:
            by_writers_s = INTERVAL_S_MIN * (1 + len(self._writers))
            by_work_s = min(took_s * STEP_TIMES, CREDIT_S) + self._applying_s * APPLYING_TIMES
            self._interval_s = min(max(by_writers_s, by_work_s), INTERVAL_S_MAX)
        else:
            self._interval_s = INTERVAL_S_MIN
        self._until_s = min(max(self._until_s, now_s) + self._interval_s, now_s + CREDIT_S + INTERVAL_S_MAX)

        self._published_s = now_s
        self._applying_s = 0.0
        self._writers.clear()

    def wait_s(self, now_s: float) -> float:
        """Returns how long the changes of users must wait; 0 if they may be published now."""
        free_s = self._until_s - CREDIT_S
        if self.is_behind:
            free_s = max(free_s, self._published_s + self._catch_up_s)
        return max(0.0, free_s - now_s)

    # ---- comparisons and inventories

    @property
    def patience_s(self) -> float:
        """Says after how long comparisons and inventories are made although the node is busy."""
        return max(PATIENCE_S_MIN, PATIENCE_INTERVALS * self._interval_s)

    def busy_s(self, now_s: float) -> float:
        """Returns how long comparisons and inventories must wait at least. Half of the credit is
        reserved for users, and changesets that wait come first."""
        shortest_s = INTERVAL_S_MIN if self.is_behind or self.is_waiting else 0.0
        return max(shortest_s, self._until_s - CREDIT_S / 2 - now_s)
