"""Tests the catalogue in memory with histories of several authors: every order gives the same
state, an updated catalogue equals one that is computed anew, and the reference agrees."""

from __future__ import annotations

import random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.property.contests import contest
from tests.property.histories import COLLECTION_HISTORIES, HISTORIES
from tests.support.plugins.repetitions import seeds
from tests.support.stores.database import reference_contents
from tests.support.stores.outcomes import by_the_rules
from tests.support.stores.reference_writers import everything, in_order, play

pytestmark = pytest.mark.quick


@given(HISTORIES | COLLECTION_HISTORIES, st.randoms(use_true_random=False))
def test_any_causal_order_gives_one_state(history: Any, rng: random.Random) -> None:
    segments = everything(play(history))
    one, other = in_order(segments, rng), in_order(segments, rng)
    assert one.state.heads == other.state.heads
    assert reference_contents(one.state) == reference_contents(other.state)


@given(HISTORIES | COLLECTION_HISTORIES)
def test_incremental_catalogue_equals_recomputed(history: Any) -> None:
    for writer in play(history).values():
        catalogue, conflicts = writer.state.recomputed()
        assert writer.state.catalogue == catalogue
        assert writer.state.conflicts == conflicts


@given(HISTORIES | COLLECTION_HISTORIES)
def test_what_is_shown_and_reported_is_what_the_rules_say(history: Any) -> None:
    for writer in play(history).values():
        assert writer.state.outcome == by_the_rules(writer.state.history)


@pytest.mark.parametrize("seed", seeds(10, 200))
def test_each_round_of_a_contest_ends_as_the_rules_say(seed: int) -> None:
    for writers in contest(seed):
        for writer in writers:
            assert writer.state.outcome == by_the_rules(writer.state.history)
