"""Tests the versions of a set or map, deltas that overlap, and how costs grow."""

from __future__ import annotations

import random
import sys
import tracemalloc
import zlib
from itertools import count

import msgpack
import pytest

from nsync.crdt import LWWMap, ORSet
from tests.support.call_counts import calls


def test_a_version_may_say_that_nothing_of_an_author_is_known():
    files = ORSet("ab")
    assert len(files.delta(since=dict.fromkeys(files.version, 0))) == 2


@pytest.mark.parametrize("version", [{"a": -1}, {"a": True}, {"a": 1.0}, {b"a": 1}])
def test_a_version_has_names_and_counts(version):
    with pytest.raises(TypeError, match="since"):
        ORSet().delta(since=version)


@pytest.mark.parametrize("known", [1, 2, 3])
def test_a_delta_that_overlaps_what_is_known_is_merged_once(known):
    """A change that a copy has already, or has seen replaced, must not be stored again."""
    sender, receiver = ORSet(), ORSet()
    for element in range(3):
        sender.add(element)
        if element < known:
            receiver.merge(sender)
    whole = sender.delta()
    for element in range(known):
        receiver.remove(element)
    before = receiver.copy()
    before.merge(sender)
    assert receiver.merge(whole) == set(range(known, 3))
    assert receiver.delta().to_bytes() == before.delta().to_bytes()


def test_a_delta_that_comes_again_changes_nothing():
    sender, receiver = ORSet("abc"), ORSet()
    receiver.merge(sender)
    early = sender.version
    sender.update("de")
    for _ in range(2):
        receiver.merge(sender.delta())
        for since in (None, early):
            assert receiver.delta(since).to_bytes() == sender.delta(since).to_bytes()


def test_a_delta_cannot_rewrite_changes_that_are_known():
    def adding(*elements):
        writes = [[seq, 0, seq, [element], [msgpack.packb(None)], []] for seq, element in enumerate(elements, 1)]
        body = msgpack.packb([2, "set", [["author", 0, len(writes), writes]]])
        return body + zlib.crc32(body).to_bytes(4, "big")

    files = ORSet()
    files.merge(adding("a", "b"))
    assert files.merge(adding("x", "y", "c")) == {"c"}
    assert files == {"a", "b", "c"}


def test_a_key_that_stays_is_never_missing_during_a_merge():
    """Other threads read without the lock. The delta has the removal before the value."""
    receiver, remover, writer = LWWMap({"k": 0}), LWWMap(name="a"), LWWMap({"k": 1}, name="b")
    remover.merge(receiver)
    del remover["k"]
    writer.merge(remover)
    values = set()
    sys.setprofile(lambda *_: values.add(receiver.get("k")))
    try:
        receiver.merge(writer)
    finally:
        sys.setprofile(None)
    assert values == {0, 1}


@pytest.mark.parametrize("rounds", [1, 2])
def test_a_change_costs_in_proportion_to_the_concurrent_changes_of_its_key(rounds):
    def cost(workers):
        merged = ORSet()
        for _ in range(rounds):  # in the second one, each change has seen all of the first
            copies = [merged.copy() for _ in range(workers)]
            for copy in copies:
                copy.add("calibration.db")
            for copy in copies[1:]:
                merged.merge(copy)
        return calls(lambda: merged.merge(copies[0]))

    assert cost(32) < 4.5 * cost(8)


def test_a_change_costs_the_same_among_many_keys():
    def cost(keys):
        sender = ORSet(range(keys))
        receiver = sender.copy()
        return calls(lambda: (sender.remove(0), receiver.merge(bytes(sender.delta(receiver.version)))))

    assert cost(1000) < 1.5 * cost(2)


def test_replaced_keys_take_no_memory_although_their_change_stays():
    metadata, often = LWWMap(clock=count().__next__), dict.fromkeys(range(1000), 0)
    tracemalloc.start()
    try:
        sizes = []
        for turn in range(50):
            metadata.update({**often, f"once{turn}": 0})
            sizes.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert sizes[-1] < 2 * sizes[2]


@pytest.mark.parametrize("seed", range(20))
def test_writes_that_share_a_change_merge_as_if_each_had_its_own(seed):
    """A copy that is asked for its version ends its change. The clock moves between the steps."""

    def history(one_by_one):
        rng, now_s = random.Random(seed), 0
        copies = [LWWMap(name=name, clock=lambda: now_s) for name in "abc"]
        for now_s in range(1, 60):
            copy = rng.choice(copies)
            for key in rng.choices("stuvwxyz", k=rng.randrange(5)):
                if rng.random() < 0.4:
                    copy.pop(key, None)
                else:
                    copy[key] = now_s
                if one_by_one:
                    copy.version  # noqa: B018
            receiver, sender = rng.sample(copies, 2)
            if rng.random() < 0.5:
                yield receiver.merge(bytes(sender.delta(receiver.version))), dict(receiver), len(receiver.delta())

    assert list(history(one_by_one=False)) == list(history(one_by_one=True))
