"""Defines the replicated sets and maps that the shared namespace is made of. Read it from top to
bottom.

Each author makes numbered statements about keys: `Assert(key, value)` or `Retract(key)`. Only the
author's own last statement about a key matters. So two copies are merged by keeping, for each key
and author, the statement with the greater number: in any order, any number of times, with the same
result. What a key shows is then a *reading* of these statements:

    standing    a set: what one author adds while another one removes it stays
    maximal     a register: a value stays until a later statement has seen it
    newest      a map: the causally last value shows, and of two concurrent values the one with
                the greater stamp

atlas and cms each set a title, and neither has seen the other's. Both statements are maximal, and
the map shows the one with the greater stamp. Then atlas, which has seen both, sets a third title.
Only that one is maximal, whatever its stamp is.

A reading asks only one question: had this statement seen that one? `Past` answers it. This module
knows nothing of Rucio, signatures or networks.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Callable, NamedTuple, Optional, Protocol

from nsync.crdt.clock import Stamp


class Dot(NamedTuple):
    """Names a statement by its position: number `seq`, from 1, in the log of `author`, on one of
    its branches (R4.5)."""

    author: bytes
    seq: int
    branch: int = 0
    """Tells branches of one log apart. The number has a meaning only in the store that the dot was
    read from."""


class Past(Protocol):
    """Tells which statements a statement had seen: its own log before it, and all that this log
    names as seen (R3.2).

    Along a branch, pasts only grow. So a store records the steps by which they grow, and no slot
    needs a version vector of its own.
    """

    def saw(self, later: Dot, earlier: Dot) -> bool:
        """Tells whether `earlier` is in the past of `later`."""
        ...


class Slot(NamedTuple):
    """The statement of one author about one key: it asserts `value`, or is a Retract if
    `retract` is set (R3.3). The readings take the slots of one key."""

    dot: Dot
    stamp: Stamp
    retract: bool
    value: Any
    segment: bytes = b""
    """The hash of the segment, where the log has another branch at this position. Two clones
    can sign with the same stamp, author and number, and the hash then decides their order."""

    @property
    def order(self) -> tuple[Stamp, bytes, int, bytes]:
        """Returns the sort key of any two statements: stamp, author, number, segment (R3.5)."""
        return (self.stamp, self.dot.author, self.dot.seq, self.segment)


# ---- readings

Silences = Callable[[Slot, Slot], bool]
"""Tells for (retract, assert) whether the author of the retract may silence the assert."""


def silence_all(retract: Slot, asserted: Slot) -> bool:
    """Lets every retract silence every assert that it had seen, as in a plain observed-remove
    set."""
    return True


def standing(slots: Sequence[Slot], past: Past, silences: Silences = silence_all) -> list[Slot]:
    """Returns the asserts that no retract silences. A key is in the set if one of them is left
    (R3.4)."""
    retracts = [slot for slot in slots if slot.retract]
    return [
        slot
        for slot in slots
        if not slot.retract
        and not any(past.saw(retract.dot, slot.dot) and silences(retract, slot) for retract in retracts)
    ]


def maximal(slots: Sequence[Slot], past: Past) -> list[Slot]:
    """Returns the statements that no other one of `slots` had seen (R3.3).

    Every reading uses only these. So slots give the same answer as the whole log, even where stamps
    are wrong.
    """
    return [slot for slot in slots if not any(past.saw(other.dot, slot.dot) for other in slots)]


def newest(standing: Sequence[Slot], past: Past) -> Optional[Slot]:
    """Returns the statement whose value a map shows: the maximal one that is greatest in
    `Slot.order` (R3.5)."""
    return max(maximal(standing, past), key=lambda slot: slot.order, default=None)


# ---- one instance with several branches

SameInstance = Callable[[Slot, Slot], bool]
"""Tells for two statements whether the same instance made them."""


def latest_per_instance(slots: Sequence[Slot], past: Past, same: SameInstance) -> list[Slot]:
    """Returns the last statement of each instance. There are several if the log of the instance has
    branches.

    After a fork, the order of arrival decides which branch continues the old log, and so which
    slots there are. The result of this function does not depend on it.
    """
    return [slot for slot in slots if not any(same(other, slot) and past.saw(other.dot, slot.dot) for other in slots)]


def earliest_per_instance(slots: Sequence[Slot], past: Past, same: SameInstance) -> list[Slot]:
    """Returns the first statement of each instance. There are several if the log of the instance
    has branches. The identity of a DID is chosen among these (R3.6)."""
    return [slot for slot in slots if not any(same(other, slot) and past.saw(slot.dot, other.dot) for other in slots)]
