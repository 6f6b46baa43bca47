"""Tests the catalogue in memory with histories of several authors: an updated catalogue equals one
that is computed anew, and the reference agrees."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given

from tests.property.contests import contest
from tests.property.histories import COLLECTION_HISTORIES, HISTORIES
from tests.support.plugins.repetitions import seeds
from tests.support.stores.outcomes import by_the_rules
from tests.support.stores.reference_writers import play

pytestmark = pytest.mark.quick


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
