"""Tests how fast a new segment reaches all instances: within about log2(N) rounds of anti-entropy
alone, and within a second if peers are told about it."""

from __future__ import annotations

import math
import statistics

import pytest

from tests.support.plugins.repetitions import times
from tests.support.simulator.convergence import rounds, seconds, spread
from tests.support.simulator.host import INTERVAL_S

SEEDS = range(times(1, 10))
ROUNDS_BEYOND_MAX = 4.0


@pytest.mark.parametrize("peers", [2, 3, 8, *(pytest.param(many, marks=pytest.mark.long) for many in (20, 50))])
def test_anti_entropy_alone_takes_logarithmically_many_rounds(peers: int) -> None:
    found = [rounds(peers, seed) for seed in SEEDS]
    assert max(found) <= math.log2(peers) + ROUNDS_BEYOND_MAX, f"{peers} instances: {found} rounds"


@pytest.mark.parametrize("peers", [2, 10, pytest.param(50, marks=pytest.mark.long)])
def test_what_is_new_is_everywhere_within_a_second(peers: int) -> None:
    found = [seconds(peers, seed) for seed in SEEDS]
    assert max(found) < 1.0, f"{peers} instances: {found} s"


def test_each_of_thirty_far_members_gets_one_push_over_an_open_connection() -> None:
    found = spread(30, seed=0)
    assert found.requests["push"] == 29
    assert found.handshakes == 0
    assert found.requests["tell"] == found.requests["pull"] == 0


@pytest.mark.parametrize("peers", [12, pytest.param(30, marks=pytest.mark.long)])
def test_a_change_is_forwarded_if_its_author_reaches_only_one_member(peers: int) -> None:
    for seed in SEEDS:
        found = spread(peers, seed, reached=1)
        assert found.seconds < 2 * INTERVAL_S, "in virtual time"


@pytest.mark.long
def test_the_rounds_hardly_grow_with_the_number_of_instances() -> None:
    few, many = (statistics.mean(rounds(peers, seed) for seed in SEEDS) for peers in (8, 50))
    assert many - few <= math.log2(50 / 8), f"{few:.1f} rounds among 8, {many:.1f} among 50"
