"""Lists the kinds of faults, and decides when they happen.

Each kind that belongs to a run happens at least once. For each kind a time is drawn, and after it
the first opportunity is used. If a kind never happens, the run fails, because it has shown nothing
about it.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Collection
from typing import Callable

KINDS = {
    "loss": "a request or its answer never arrives, or the connection breaks in the middle of an answer",
    "duplication": "a request arrives twice, the second time up to 40 s later",
    "reordering": "the segments of a batch arrive in another order",
    "delay": "a request or its answer takes up to 20 s",
    "partition": "some links are cut, in one direction or both",
    "crash": "a process ends between any two steps, what is not committed is lost, and it starts again",
    "restore": "a database is replaced by an older copy of itself",
    "amnesia": "the same, and the instance signs before it hears from others, like a clone of a machine",
    "replacement": "a manifest closes the key of an instance, which signs with another; peers learn it one by one",
    "departure": "an instance and its database are gone forever",
    "skew": "a clock jumps by a second to a year, forwards or backwards",
    "backdating": "an author stamps a segment before what it has seen",
    "wrong-deps": "an author names deps that no honest author names",
    "tampering": "an instance leaves out, cuts or alters ops of the segments that it passes on",
    "forgery": "an instance sends segments in the name of another one",
    "fork": "an author signs two histories, and shows each one to other peers",
    "lying-heads": "an instance announces more or less than it has",
    "withholding": "an instance does not pass on some segments",
    "garbage": "an instance sends bytes that are no segment, or no message",
}
"""The faults that everything must survive."""

ATTACKS = ("backdating", "wrong-deps", "forgery", "garbage", "fork", "tampering")
"""The faults that a hostile instance causes by itself. It causes some of them also in its
answers."""

HOSTILE = (*ATTACKS, "lying-heads", "withholding")
"""The faults that only a hostile instance causes. It has a valid key, and continues after the
network is healed."""

RATES = {
    **{"loss": 0.04, "duplication": 0.06, "reordering": 0.2, "delay": 0.04},
    **{"lying-heads": 0.2, "withholding": 0.3, "garbage": 0.1, "tampering": 0.2},
}
"""How often a fault happens that has many opportunities."""

KEPT = 0.6
"""The share of all kinds that one run has, if none are given. With fewer kinds, each one has more
effect."""


def draw(rng: random.Random) -> frozenset[str]:
    """Draws the kinds of one run, at least three."""
    kinds = sorted(KINDS)
    kept = [kind for kind in kinds if rng.random() < KEPT]
    return frozenset(kept) | frozenset(rng.sample(kinds, 3))


class Dice:
    """Decides which random events happen, and counts them."""

    def __init__(self, kinds: Collection[str], rng: random.Random, due_s: float, now_s: Callable[[], float]) -> None:
        """For each kind, the first opportunity after a time up to `due_s` is used."""
        self.kinds = frozenset(kinds)
        self.counts: Counter[str] = Counter()
        self.is_healed = False
        """Whether the network and the honest instances have no more faults. Hostile instances
        continue."""
        self._rng = rng
        self._now_s = now_s
        self._due_s = {kind: rng.uniform(0, due_s) for kind in sorted(kinds)}

    def strike(self, kind: str) -> bool:
        """Tells whether the fault `kind` happens now, and counts it."""
        if kind not in self.kinds or (self.is_healed and kind not in HOSTILE):
            return False
        overdue = not self.counts[kind] and self._now_s() >= self._due_s[kind]
        if overdue or self._rng.random() < RATES[kind]:
            self.counts[kind] += 1
            return True
        return False

    def never_happened(self) -> list[str]:
        """Returns the kinds of this run that have not happened yet."""
        return sorted(kind for kind in self.kinds if not self.counts[kind])
