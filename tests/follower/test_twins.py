"""Tests that other members never change or publish the private part of a site that follows."""

from __future__ import annotations

import pytest

from tests.support.follower.with_twins import TwinSite, walk

HISTORIES = {
    "private file": "create c1 + put c1 d3 + publish c1, add-secret, drop-secret, hide",
    "last copy": "create d1 + create f1 + put d1 f1 + publish d1, use d1, withdraw f1, end-rules",
    "file of a grantee": "same-twin f4 + create f4 + create d2 + put d2 f4 + publish d2",
    "late twin": "create c1 + create d1 + put c1 d1 + publish c1, draft-twin d1 + set d1 + doi d1, withdraw d1",
}
ALONE = {name: {"history": history} for name, history in HISTORIES.items()}
"""The cases that tests/models/planted runs."""


@pytest.mark.parametrize("history", HISTORIES.values(), ids=HISTORIES)
def test_a_known_history_leaves_the_private_part_alone(site, history):
    TwinSite(site).play(history)


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 18))])
def test_a_random_history_leaves_the_private_part_alone(site, seed):
    walk(TwinSite(site, bulk=2 if seed % 4 == 3 else 5000), seed, steps=12 if seed else 4)
