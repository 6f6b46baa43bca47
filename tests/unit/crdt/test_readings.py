"""Tests that a table of slots holds the same, however often and in whatever order they come."""

from __future__ import annotations

from itertools import permutations

from nsync.crdt import Dot, Slot, SlotTable
from nsync.crdt.clock import Stamp


def slot(author, seq):
    return Slot(Dot(author, seq), Stamp(seq, 0), False, "value")


def test_a_slot_that_comes_again_is_held_once():
    for dots in permutations([(b"a", 1), (b"a", 2), (b"a", 2), (b"b", 1), (b"b", 1)]):
        table = SlotTable(lambda one, other: one.dot.author == other.dot.author and one.dot.seq > other.dot.seq)
        for dot in dots:
            table.add("key", slot(*dot))
        assert sorted(table.slots_by_key["key"]) == [slot(b"a", 2), slot(b"b", 1)]
