"""Tests that every order in which three instances publish and receive four changesets leads to the
same state, and that this state is correct."""

from __future__ import annotations

import random

import pytest

from nsync.core.namespace import keys
from nsync.core.namespace.keys import Attachment, Attribute, Did, Identity
from nsync.core.namespace.ops import ACKNOWLEDGE, Assert, Retract, Statement, encode_op
from tests.support.plugins.repetitions import times
from tests.support.simulator.interleavings import Explored, Explorer, ScriptedChangeset
from tests.support.simulator.workload import Workload

DATASET, FILE = Did("atlas.shared", "d1"), Did("atlas.shared", "f1")
INNER, OUTER = Did("atlas.shared", "c1"), Did("atlas.shared", "c2")
EDGE = Attachment(DATASET, FILE)
CLOSED, STATE, DOI = (Attribute(DATASET, field) for field in (keys.CLOSED, keys.OPENDATA, keys.DOI))
A_DATASET, A_CONTAINER = Identity(keys.DATASET), Identity(keys.CONTAINER)


def content(size: int) -> Identity:
    return Identity(keys.FILE, size, bytes([size] * 4), None)


def says(author: str, at_ms: int, *statements: Statement) -> ScriptedChangeset:
    """Returns a changeset of `author` with an op for each statement. Without statements, it is an
    acknowledgement."""
    return ScriptedChangeset(author, tuple(encode_op([statement]) for statement in statements) or (ACKNOWLEDGE,), at_ms)


SCRIPTS = {
    "attached, detached by a grantee and the home, attached again": [
        says("atlas", 0, Assert(DATASET, A_DATASET), Assert(FILE, content(1)), Assert(EDGE, True)),
        says("cms", 1000, Assert(EDGE, True), Retract(EDGE)),
        says("belle2", 2000, Assert(EDGE, True)),
        says("atlas", 3000, Retract(EDGE)),
    ],
    "closed by the home, reopened and filled by grantees": [
        says("atlas", 0, Assert(DATASET, A_DATASET), Assert(FILE, content(1))),
        says("atlas", 500, Assert(CLOSED, True)),
        says("cms", 1000, Assert(EDGE, True)),
        says("belle2", 2000, Assert(CLOSED, False)),
    ],
    "two contents of one name, and clocks that lie": [
        says("cms", 5000, Assert(FILE, content(1))),
        says("belle2", -60_000, Assert(FILE, content(2))),
        says("atlas", 0),
        says("atlas", 1000, Retract(FILE)),
    ],
    "published by a grantee, suspended by another, acknowledged": [
        says("cms", 0, Assert(DATASET, A_DATASET), Assert(STATE, keys.PUBLIC)),
        says("belle2", 1000, Assert(STATE, keys.SUSPENDED)),
        says("atlas", 2000),
        says("cms", 3000, Assert(STATE, keys.PUBLIC)),
    ],
    "a cycle of containers": [
        says("atlas", 0, Assert(INNER, A_CONTAINER), Assert(OUTER, A_CONTAINER)),
        says("cms", 1000, Assert(Attachment(OUTER, INNER), True)),
        says("belle2", 500, Assert(Attachment(INNER, OUTER), True)),
        says("atlas", 2000, Retract(Attachment(OUTER, INNER))),
    ],
    "one DOI for two": [
        says("atlas", 0, Assert(DATASET, A_DATASET), Assert(INNER, A_CONTAINER)),
        says("cms", 1000, Assert(DOI, "10.5072/ATLAS.1")),
        says("belle2", 900, Assert(Attribute(INNER, keys.DOI), "10.5072/ATLAS.1")),
        says("atlas", 2000),
    ],
}


@pytest.mark.long
@pytest.mark.parametrize("script", list(SCRIPTS.values()), ids=list(SCRIPTS))
def test_every_order_gives_one_state(script: list[ScriptedChangeset]) -> None:
    assert Explorer(script).run() == Explored(orders=1_182_720, states=2994, transitions=625)


def test_what_a_grantee_takes_back_stays_taken_back_in_every_order() -> None:
    """cms detaches the file, which waits for the home, and attaches it again. Then the home
    acknowledges both, or only the first."""
    script = [
        says("cms", 0, Assert(DATASET, A_DATASET), Assert(FILE, content(1)), Assert(EDGE, True)),
        says("cms", 1000, Retract(EDGE)),
        says("cms", 2000, Assert(EDGE, True)),
        says("atlas", 1500),
    ]
    assert Explorer(script).run().orders == 84_480


@pytest.mark.parametrize(
    "authors",
    [
        ("atlas", "atlas", "cms"),
        pytest.param(("atlas", "cms", "belle2"), marks=pytest.mark.long),
        ("cms", "cms", "belle2"),
    ],
)
def test_every_order_of_anything_gives_one_state(authors: tuple[str, ...]) -> None:
    for seed in range(times(1, 20)):
        rng = random.Random(seed)
        workload = Workload(rng, ("atlas", "cms", "belle2"))
        script = [
            ScriptedChangeset(author, tuple(workload.changeset(author)), rng.randint(-5000, 5000)) for author in authors
        ]
        assert Explorer(script).run().orders > 1000
