"""Tests which statements count for an instance."""

from __future__ import annotations

from types import SimpleNamespace

from nsync.crdt import Dot, Slot, earliest_per_instance, latest_per_instance
from nsync.crdt.clock import ZERO


def test_only_a_statement_of_the_same_instance_displaces_another():
    def same(slot, other):
        return slot.dot.author == other.dot.author

    past = SimpleNamespace(saw=lambda later, earlier: earlier.seq < later.seq)
    slots = [Slot(dot, ZERO, False, "value") for dot in (Dot(b"a", 1), Dot(b"b", 2), Dot(b"a", 3))]
    first, foreign, last = slots
    assert earliest_per_instance(slots, past, same) == [first, foreign]
    assert latest_per_instance(slots, past, same) == [foreign, last]
