"""Tests that the order of a program's statements changes its ops only where it has a meaning."""

from __future__ import annotations

from itertools import repeat

import pytest

from nsync import attach, file, remove, remove_replica, replica, replica_state, set_metadata
from nsync.core.namespace.names import core_statement
from nsync.errors import RejectedSegment
from nsync.library import packing

D = "atlas:d"
NAMES = [f"atlas:f{number:03d}" for number in range(100)]


def ops(*said):
    return list(packing.packed(packing.flattened(said, "atlas")))


STEPS = {
    "a move": [lambda f: replica(f, "NEW"), lambda f: remove_replica(f, "OLD")],
    "another path": [lambda f: remove_replica(f, "OLD"), lambda f: replica(f, "OLD", "path")],
    "a bad replica": [lambda f: replica_state(f, "OLD", "BAD"), lambda f: remove_replica(f, "OLD")],
    "a large value": [lambda f: file(f, 1), lambda f: set_metadata(f, "key", "x" * 2000), lambda f: attach(D, f)],
    "files that are made anew": [remove, lambda f: file(f, 1), lambda f: attach(D, f)],
}


@pytest.mark.parametrize("name", STEPS)
def test_going_file_by_file_gives_the_same_ops_as_going_step_by_step(name):
    by_file = [[step(file) for step in STEPS[name]] for file in NAMES]
    assert ops(by_file) == ops(zip(*by_file))


def test_a_wrong_statement_in_a_run_is_named():
    with pytest.raises(RejectedSegment, match="replica of atlas:wrong"):
        ops([replica(name, "NEW") for name in NAMES], replica("atlas:wrong", "NEW", "a\nb"))


def test_an_endless_stream_about_one_file_yields_ops(monkeypatch):
    monkeypatch.setattr(packing, "STRETCH_STATEMENTS_MAX", 100)
    link = core_statement(attach(D, NAMES[0]))
    assert next(packing.packed(repeat(link))) == packing.encode(link)


def test_a_state_is_left_out_if_its_replica_is_removed_after_it():
    removals = [remove_replica(name, "OLD") for name in NAMES]
    assert ops([replica_state(name, "OLD", "BAD") for name in NAMES], removals) == ops(removals)
