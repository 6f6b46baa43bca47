"""Tests that a peer never sees part of an imported dataset, never loses what the source still has,
and ends equal to it, whatever happens between the source and the import."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.importing.flaky_proxy import Mishap
from tests.support.importing.histories import Weather, history
from tests.support.released import RELEASE_0_7

pytestmark = [pytest.mark.postgres, pytest.mark.timeout(900)]


@pytest.fixture
def new_history(postgres_server, rucio_on_postgres, tmp_path):
    return partial(history, postgres_server, rucio_on_postgres, tmp_path)


@pytest.mark.long
def test_a_short_history_keeps_the_promises(new_history):
    with new_history("open-data", 0) as played:
        played.play(rounds=3)
        assert played.oracle.peer
        assert played.oracle.lost


@pytest.mark.long
@pytest.mark.parametrize(("seed", "select"), list(enumerate(["open-data", "scope", "rse", "no-states", "scope"], 1)))
def test_any_history_keeps_the_promises(new_history, seed, select):
    with new_history(select, seed) as played:
        played.play(rounds=8)


@pytest.mark.long
def test_an_import_after_one_of_0_7_0_signs_nothing(new_history):
    with new_history("scope", 0) as played:
        played.curator.publish(None)
        played.curator.collect("PUBLIC")
        played.curator.publish("PUBLIC")
        played.curator.publish(None)
        played.round_of(RELEASE_0_7)
        played.upgrade()
        before = played.ops()
        assert played.round(Weather())
        assert played.ops() == before


@pytest.mark.long
def test_an_import_publishes_again_what_0_7_0_has_suspended_for_its_container(new_history):
    with new_history("scope", 0) as played:
        played.curator.publish(None)
        played.round_of(RELEASE_0_7)
        played.curator.collect("PUBLIC")
        played.round_of(RELEASE_0_7)
        assert played.oracle.peer["d1"].state == "SUSPENDED"
        played.upgrade()
        assert played.round(Weather())
        assert played.oracle.peer["d1"].state == "PUBLIC"


PLANTED = {
    "not whole": ("reading._is_sealed = lambda *_: True", ("/bulkfiles", Mishap("short-at-line", 0.9))),
    "not kept": ("calls.RucioCalls.is_gone = lambda *_: True", ("/bulkmeta", Mishap("empty"))),
    "not true": ("calls.RucioCalls.json_keys = lambda *_: {'title': 'made up'}", None),
    "not equal": ("plan.Planner._has_scope = lambda self, did: did in self._imported", None),
}
"""Holds for each promise a fault of the import, and a mishap with which it breaks the promise."""


@pytest.mark.long
@pytest.mark.parametrize("broken", PLANTED)
def test_the_oracle_finds_a_planted_fault(new_history, broken):
    with new_history("open-data", 0) as played:
        played.curator.publish("PUBLIC")
        assert played.round(Weather())
        played.curator.publish("PUBLIC")
        played.planted, spell = PLANTED[broken]
        with pytest.raises(AssertionError, match=f"^{broken}"):
            played.round(Weather(spell=spell))


@pytest.mark.long
def test_the_oracle_finds_a_dataset_that_its_container_suspends(new_history):
    with new_history("scope", 0) as played:
        played.curator.publish(None)
        assert played.round(Weather())
        played.curator.collect("PUBLIC")
        played.planted = "plan.Planner._states_only_here = lambda *_: ({}, set())"
        with pytest.raises(AssertionError, match=r"^not kept"):
            played.round(Weather())


@pytest.mark.long
def test_the_oracle_finds_a_correction_that_waits(new_history):
    with new_history("open-data", 0) as played:
        played.curator.publish("PUBLIC")
        assert played.round(Weather())
        played.curator.lose_replicas()
        played.curator.describe()
        played.planted = "from nsync.importing.remote.corrections import Corrections; Corrections.write = lambda *_: {}"
        with pytest.raises(AssertionError, match=r"^not corrected"):
            played.round(Weather(is_strict=True))
