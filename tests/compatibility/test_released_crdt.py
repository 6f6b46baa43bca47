"""Tests that sets and maps read the bytes and pickles of all releases, and have their results."""

from __future__ import annotations

import importlib
import os
import pickle
import random
import sys
import time
from contextlib import suppress
from unittest.mock import patch

import pytest

import nsync
from nsync import crdt
from nsync.errors import NsyncError, ProtocolError
from tests.support.deltas import FORMAT_1, sealed, variants
from tests.support.plugins.repetitions import times
from tests.support.released import RELEASE_0_4, RELEASE_0_6, RELEASE_0_9, source

KEYS = ["a", "é", b"a", 1, None, ("run", 1), 1.5]
VALUES = [None, 0, 1, "text", [1.5, {"a": b"b"}], {(1,): 2}]


# The releases before 0.4.0 have no sets and maps. 0.5.0 has the code of 0.6.0, and 0.7.0 and 0.8.0
# have that of 0.9.0.
@pytest.fixture(scope="module", params=[RELEASE_0_4, RELEASE_0_6, RELEASE_0_9])
def modules(request):
    """Returns the modules of the released `nsync.crdt`, by name."""
    commit = request.param
    names = [name for name in sys.modules if name.startswith("nsync.crdt")]
    with patch.dict(sys.modules), patch.multiple(nsync, __path__=[str(source(commit) / "src/nsync")], crdt=None):
        for name in names:
            del sys.modules[name]
        assert importlib.import_module("nsync.crdt").__file__ != crdt.__file__
        return {name: module for name, module in sys.modules.items() if name.startswith("nsync.crdt")}


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except (NsyncError, TypeError, KeyError) as error:
        return type(error).__name__, str(error)


def shown(copy):
    return dict(copy) if hasattr(copy, "keys") else set(copy)


def history(package, is_map, seed):
    """Yields all that can be observed of a random history of four copies, with the bytes as the
    present code reads them."""
    rng, authors = random.Random(seed), random.Random(seed)

    def new_copy():
        with patch.object(os, "urandom", authors.randbytes):
            return package.LWWMap(clock=lambda: rng.randrange(4)) if is_map else package.ORSet()

    copies = [new_copy() for _ in range(4)]
    sent = [bytes(copies[0].delta())]
    for _ in range(150):
        index, key = rng.randrange(len(copies)), rng.choice(KEYS)
        copy, before = copies[index], copies[index].version
        (action,) = rng.choices(["write", "remove", "pull", "overhear", "restart"], [6, 3, 4, 4, 1])
        if action == "write":
            yield outcome(copy.__setitem__, key, rng.choice(VALUES)) if is_map else outcome(copy.add, key)
        elif action == "remove":
            yield outcome(copy.pop if is_map else copy.remove, key)
        elif action == "pull":
            yield copy.merge(bytes(rng.choice(copies).delta(before)))
        elif action == "overhear":
            yield outcome(copy.merge, rng.choice(sent[-20:]))
        else:
            copies[index] = new_copy()
            yield copies[index].merge(bytes(copy.delta()))
        sent.append(bytes(copy.delta(before)))
        yield shown(copy), copy.version, crdt.Delta.from_bytes(sent[-1]), crdt.Delta.from_bytes(bytes(copy.delta()))


@pytest.mark.parametrize("is_map", [False, True])
def test_a_history_has_the_results_and_the_deltas_of_the_release(modules, is_map):
    for seed in range(times(4, 200)):
        with patch.object(time, "time", lambda: 0):  # the released sets have no clock
            assert list(history(crdt, is_map, seed)) == list(history(modules["nsync.crdt"], is_map, seed)), seed


def test_odd_deltas_are_read_or_refused_as_by_the_release(modules):
    for data in map(sealed, variants(FORMAT_1)):
        old, new = modules["nsync.crdt"].LWWMap(), crdt.LWWMap()
        for copy in (old, new):
            with suppress(ProtocolError):
                copy.merge(data)
        assert (dict(new), new.version) == (dict(old), old.version)
        assert new.delta() == crdt.Delta.from_bytes(bytes(old.delta()))


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_released_pickles_of_copies_and_deltas_are_read(modules, protocol):
    old = modules["nsync.crdt"]
    released = old.LWWMap({"k": "text", "runs": [1], "old": 0}, name="atlas")
    released.merge(sealed(FORMAT_1))
    released["k"] = 1.5
    del released["old"]
    with patch.dict(sys.modules, modules):
        stored = pickle.dumps([released, released.delta(), old.ORSet("ab")], protocol)

    metadata, delta, files = pickle.loads(stored)
    assert repr(files) == "ORSet(['a', 'b'])"
    assert metadata == {"k": 1.5, "runs": [1]}
    assert metadata.version == released.version
    assert metadata.delta() == delta == pickle.loads(pickle.dumps(delta, protocol))
    metadata["runs"] = [2]
    assert metadata.merge(bytes(released.delta())) == set()


def test_a_release_refuses_the_present_format_by_name(modules):
    with pytest.raises(ProtocolError, match="only format 1"):
        modules["nsync.crdt"].ORSet().merge(bytes(crdt.ORSet("a").delta()))
