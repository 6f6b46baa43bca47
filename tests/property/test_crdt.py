"""Tests that the public set and map show what an obvious oracle shows.

The oracle keeps every change, with the set of all changes that its copy knew. The readings of the
namespace must show the same of these changes. The laws of merging are in test_convergence.py.
"""

from __future__ import annotations

from typing import NamedTuple, Optional

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nsync.crdt import Dot, LWWMap, MissingChanges, ORSet, Slot, maximal, newest, standing
from nsync.crdt.clock import Stamp, next_stamp
from tests.support.plugins.repetitions import times

COPY = st.integers(0, 2)
WRITE = st.tuples(st.just("write"), COPY, st.sampled_from("xy"), st.none() | st.integers(0, 9), st.integers(0, 5))
PULL = st.tuples(st.just("pull"), COPY, COPY)
STEPS = st.lists(WRITE | PULL) | st.lists(WRITE | PULL, min_size=25, max_size=40)

pytestmark = [pytest.mark.quick, pytest.mark.parametrize("kind", [ORSet, LWWMap])]
often = settings(max_examples=times(30, 200))


class Change(NamedTuple):
    stamp: Stamp
    writer: int
    key: str
    value: Optional[int]
    knew: frozenset[int]


class Story:
    """Plays steps on three copies, whose clocks jump, and compares each with the oracle."""

    def __init__(self, kind, steps):
        self.kind = kind
        self.now_s = 0
        options = {"clock": lambda: self.now_s} if kind is LWWMap else {}
        self.copies = [kind(name=name, **options) for name in "abc"]
        self.changes = []
        self.known = [set() for _ in self.copies]
        self.deltas = []
        for action, index, *arguments in steps:
            copy = self.copies[index]
            before = copy.version
            getattr(self, action)(index, *arguments)
            self.deltas.append((copy.delta(since=before).to_bytes(), set(self.known[index])))
            assert shown(copy) == self.expected(self.known[index]) == self.read(self.known[index])
            remaining = [slot for key in "xy" for slot in maximal(self.slots(key, self.known[index]), self)]
            assert len(copy.delta()) == len(remaining)

    def write(self, index, key, value, now_s):
        copy, known = self.copies[index], self.known[index]
        self.now_s = now_s
        if value is None and key not in copy:
            return
        if value is None:
            remove = copy.remove if self.kind is ORSet else copy.pop
            remove(key)
        elif self.kind is ORSet:
            copy.add(key)
            value = True
        else:
            copy[key] = value
        stamp = next_stamp(now_s * 1000, [self.changes[number].stamp for number in known])
        self.changes.append(Change(stamp, index, key, value, frozenset(known)))
        known.add(len(self.changes) - 1)

    def pull(self, index, sender):
        before = shown(self.copies[index])
        changed = self.copies[index].merge(self.copies[sender])
        assert changed == {key for key, _ in before.items() ^ shown(self.copies[index]).items()}
        self.known[index] |= self.known[sender]

    def expected(self, known):
        """A value stays until a change of its key has known it. The greatest stamp shows."""
        changes = {number: self.changes[number] for number in known}
        left = [
            change
            for number, change in changes.items()
            if not any(later.key == change.key and number in later.knew for later in changes.values())
        ]
        return {change.key: change.value for change in sorted(left) if change.value is not None}

    def read(self, known):
        """Returns what `crdt.readings` shows of the whole history, of which nothing is dropped."""
        winners = {key: newest(standing(self.slots(key, known), self), self) for key in "xy"}
        return {key: winner.value for key, winner in winners.items() if winner}

    def slots(self, key, known):
        return [
            Slot(Dot(bytes([change.writer]), number), change.stamp, change.value is None, change.value)
            for number, change in enumerate(self.changes)
            if number in known and change.key == key
        ]

    def saw(self, later, earlier):
        return earlier.seq in self.changes[later.seq].knew


def shown(copy):
    return dict.fromkeys(copy, True) if isinstance(copy, ORSet) else dict(copy)


def state(copy):
    return copy.delta().to_bytes(), shown(copy)


def join(first, *others):
    joined = first.copy()
    for other in others:
        joined.merge(other.delta())
    return joined


@often
@given(steps=STEPS)
def test_an_addition_wins_over_all_that_had_not_seen_it(kind, steps):
    story = Story(kind, steps)
    assert shown(join(*story.copies)) == story.expected(range(len(story.changes)))


@often
@given(steps=STEPS, rng=st.randoms(use_true_random=True))
def test_repeated_and_reordered_deltas_are_merged_rightly_or_refused(kind, steps, rng):
    story = Story(kind, steps)
    receiver, known = kind(), set()
    shuffled = story.deltas * 3
    rng.shuffle(shuffled)
    for data, known_to_sender in shuffled + story.deltas:
        before = state(receiver)
        try:
            receiver.merge(data)
            known |= known_to_sender
        except MissingChanges:
            assert state(receiver) == before
        assert shown(receiver) == story.expected(known)
    assert state(receiver) == state(join(*story.copies))
