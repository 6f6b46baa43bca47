"""Tests that sets and maps have the bytes, results, errors and pickles of release 0.6.0."""

from __future__ import annotations

import importlib
import os
import pickle
import random
import sys
from unittest.mock import patch

import pytest

import nsync
from nsync import crdt
from nsync.errors import NsyncError
from tests.support.deltas import CONTENT, sealed, variants
from tests.support.plugins.repetitions import times
from tests.support.released import RELEASES, source

KEYS = ["a", "é", b"a", 1, None, ("run", 1), 1.5]
VALUES = [None, 0, 1, "text", [1.5, {"a": b"b"}], {(1,): 2}]


@pytest.fixture(scope="module")
def modules():
    """Returns the modules of the released `nsync.crdt`, by name."""
    (commit,) = (commit for commit, version in RELEASES.items() if version == "0.6.0")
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


def history(packages, is_map, seed):
    """Yields all that can be observed of a random history, with one copy for each package."""
    rng, authors = random.Random(seed), random.Random(seed)

    def new_copy(package):
        with patch.object(os, "urandom", authors.randbytes):
            return package.LWWMap(clock=lambda: rng.randrange(4)) if is_map else package.ORSet()

    copies = [new_copy(package) for package in packages]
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
            copies[index] = new_copy(packages[index])
            yield copies[index].merge(bytes(copy.delta()))
        sent.append(bytes(copy.delta(before)))
        yield shown(copy), copy.version, sent[-1], bytes(copy.delta())


@pytest.mark.parametrize("is_map", [False, True])
def test_a_history_is_the_same_whichever_copies_run_the_release(modules, is_map):
    old = modules["nsync.crdt"]
    for seed in range(times(8, 200)):
        expected = list(history([old] * 4, is_map, seed))
        for packages in ([old, crdt] * 2, [crdt] * 4):
            assert list(history(packages, is_map, seed)) == expected, seed


def test_odd_deltas_have_the_same_results_and_errors(modules):
    for data in map(sealed, variants(CONTENT)):
        old, new = modules["nsync.crdt"].LWWMap(), crdt.LWWMap()
        assert outcome(new.merge, data) == outcome(old.merge, data)
        assert bytes(new.delta()) == bytes(old.delta())


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_pickles_of_copies_and_deltas_are_read_in_both_directions(modules, protocol):
    def samples(package):
        metadata = package.LWWMap(name="atlas")
        metadata.merge(sealed(CONTENT))
        return [metadata, metadata.delta(), package.Delta.from_bytes(sealed(CONTENT)), package.ORSet("ab")]

    old, new = samples(modules["nsync.crdt"]), samples(crdt)
    of_new = pickle.dumps(new, protocol)
    with patch.dict(sys.modules, modules):
        assert pickle.loads(of_new) == old
        of_old, of_old_map = pickle.dumps(old, protocol), pickle.dumps(old[0], protocol)
    assert pickle.loads(of_old) == pickle.loads(of_new) == new
    assert pickle.dumps(new[0], protocol) == of_old_map
