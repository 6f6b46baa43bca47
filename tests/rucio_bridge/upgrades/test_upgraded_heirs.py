"""Tests that an upgrade from 0.5.0 retracts nothing at an instance which has the rows of its
organisation only from a log: an heir, a second instance, and a restored home (R7.10)."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.models.reference.bridge import LINK, Fact, names
from tests.support import released
from tests.support.bridge.foreign_links import audit
from tests.support.databases.instances import install, settle
from tests.support.histories.acts import HOME, PEER, SCOPE, SECOND, SHARED_SCOPE, USER_ACTS, parse
from tests.support.histories.facts import rows_at
from tests.support.histories.members import Template, members, start_node
from tests.support.histories.old_node import old_node
from tests.support.histories.snapshots import Snapshots
from tests.support.histories.worlds import TWO, WORLDS

WORLD = WORLDS["second"]
PAST = (
    TWO,
    "create d9, create f9, attach d9 f9",  # only the shared scope of the first home holds these
    "create d3, attach d3 f9, attach d3 f1, close d3, publish d3, run, withdraw d3",
    "create c2, attach c1 d1, attach c1 c2, close c1, publish c1",  # 0.5.0 hides one of these links
    "reopen d1, attach d1 f2",  # and signs this late one
)


def link(parent, child):
    return Fact(LINK, f"{SCOPE}:{parent}", f"{SCOPE}:{child}")


def play(old, home, history):
    for act in map(parse, [*history.split(", "), "run"]):
        if act.verb in USER_ACTS:
            USER_ACTS[act.verb](home, *act.dids)
        else:
            old(home, act.verb, *(name for did in act.dids for name in did.names))


@pytest.mark.parametrize(
    ("role", "has_caught_up"),
    [
        ("an heir", True),
        pytest.param("a second instance", True, marks=pytest.mark.long),
        pytest.param("a restored home", True, marks=pytest.mark.long),
        pytest.param("a restored home", False, marks=pytest.mark.long),
    ],
)
def test_nothing_that_was_rightly_shared_leaves(role, has_caught_up, template_database):
    with old_node(released.RELEASE_0_5) as old, members(WORLD, Template(template_database)) as made:
        home, second, peer = made[HOME], made[SECOND], made[PEER]
        for instance in (home, second):
            released.remove_nsync(instance.engine)
            old(instance, "install")
        old(home, "share", SHARED_SCOPE)
        play(old, home, PAST[0])
        with closing(Snapshots(home.path)) as snapshots:
            backup = snapshots.save()
            for history in PAST[1:]:
                play(old, home, history)
            peer.now_ms = second.now_ms = home.now_ms
            peer.fetch(home)
            peer.work()
            if role == "a restored home":
                snapshots.restore(backup)

        upgraded = {"an heir": [second], "a second instance": [second, home], "a restored home": [home]}[role]
        upgraded[0].fetch(peer)
        if has_caught_up:
            old(upgraded[0], "run")
            peer.fetch(upgraded[0])
            peer.work()
        shared = rows_at(peer)
        assert {name.partition(":")[2] for name in names(shared)} == {"c1", "c2", "d1", "d2", "d9", "f1", "f2", "f9"}
        for instance in upgraded:
            rows = rows_at(instance)
            install(instance.path)
            start_node(instance, WORLD, instance.bridge.charter)
            settle([instance, peer])
            audit(instance)
            settle([instance, peer])
            assert rows_at(instance) == rows or (rows_at(instance) >= shared and not has_caught_up)

        # Only the rows of the first home say that the container has both types.
        both_types = {link("c1", "c2"), link("c1", "d1")} if role == "a second instance" else set()
        assert rows_at(peer) == shared | both_types
