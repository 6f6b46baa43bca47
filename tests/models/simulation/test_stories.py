"""Tests that everything is correct again after any faults: runs of the simulation with each kind of
fault, and with all of them mixed."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import lru_cache

import pytest

from nsync.errors import ConfigError
from tests.support.plugins.repetitions import sampled
from tests.support.simulator import Simulation, SimulationResult
from tests.support.simulator.faults import HOSTILE, KINDS
from tests.support.simulator.host import PLACES

SAMPLE = (3, 15, 23)
"""Seeds in which every kind of fault happens, with three, four and five instances."""
BLOCK = 5
"""How many seeds one test runs. So a long run can go on after the tests that have passed."""
BLOCKS = [SAMPLE, *(tuple(range(first, first + BLOCK)) for first in range(0, 300, BLOCK))]


# ---- everything at once


@lru_cache
def results(seeds: tuple[int, ...]) -> list[SimulationResult]:
    return [Simulation(seed).run() for seed in seeds]


@pytest.mark.parametrize("seeds", sampled([SAMPLE], BLOCKS), ids=str)
def test_after_any_faults_everything_comes_right(seeds: tuple[int, ...]) -> None:
    assert all(result.changesets for result in results(seeds))


def test_every_fault_came_to_pass() -> None:
    sample, happened = results(SAMPLE), Counter[str]()
    for result in sample:
        happened.update(result.faults)
    assert set(happened) == set(KINDS)
    assert {result.peers for result in sample} == {3, 4, 5}
    assert any(result.held for result in sample), "some segments waited for the clock"
    assert any(" of 2 segments" in line for result in sample for line in result.trace), "a batch had several segments"


@pytest.mark.long
def test_a_process_may_end_between_any_two_steps() -> None:
    ended, places = {place for result in results(SAMPLE) for place in result.places}, {*PLACES, "idle"}
    for seed in range(60):
        if not ended >= places:
            ended.update(Simulation(seed, 3, ["crash"]).run().places)
    assert ended >= places, f"nobody ended at {sorted(places - ended)}"


# ---- one kind of fault

ALONE: Mapping[str, tuple[int, Sequence[str]]] = {
    "nothing acknowledged is lost and nothing torn by crashes": (103, ("crash", "loss", "duplication")),
    "segments arrive in any order and often": (203, ("loss", "duplication", "reordering", "delay")),
    "cut links heal": (302, ("partition", "loss")),
    "what the departed gave to one all get": (404, ("departure", "partition", "loss")),
    "time releases what the clock guard held": (502, ("skew",)),
    "a restored instance gets back what it had shared": (604, ("restore", "loss")),
    "a hostile instance changes nothing for the others": (701, HOSTILE),
    "honest instances agree beside a fork": (803, ("fork", "loss", "partition")),
    "what a clone signs and what the original signs both count": (903, ("amnesia", "loss")),
    "an instance goes on with another key": (1003, ("replacement", "restore", "loss")),
    "segments without all of their ops come whole from others": (1100, ("tampering", "restore", "loss", "partition")),
}
"""The first seed, and the faults of these runs."""


@pytest.mark.long
@pytest.mark.parametrize(("first", "kinds"), ALONE.values(), ids=ALONE)
def test_beside_faults_of_one_kind(first: int, kinds: Sequence[str]) -> None:
    """If this fails too, one knows which fault is not fixed. The sample above has all of them."""
    for seed in range(first, first + 10):
        assert Simulation(seed, kinds=kinds).run().changesets


# ---- what a seed decides


@pytest.mark.long
def test_one_seed_gives_one_scenario() -> None:
    first, other, _ = results(SAMPLE)
    assert first.trace_hash != other.trace_hash
    code = f"from tests.support.simulator import Simulation; print(Simulation({first.seed}).run().trace_hash)"
    environment = {**os.environ, "PYTHONHASHSEED": "12345"}
    printed = subprocess.run(
        [sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=True
    ).stdout
    assert printed.strip() == first.trace_hash


@pytest.mark.long
def test_a_fault_that_never_happens_fails_the_scenario(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.support.simulator.faults.Dice.strike", lambda self, kind: False)
    monkeypatch.setattr("tests.support.simulator.director.BURSTS_MAX", 1)
    with pytest.raises(AssertionError, match="was to have delay, loss, and that never happened"):
        Simulation(1, kinds=["loss", "delay"]).run()


@pytest.mark.parametrize(
    ("peers", "kinds", "text"),
    [
        (3, ["flood"], "no faults called flood"),
        (3, ["garbage", "departure"], "have 4"),
        (8, ["loss"], "2 to 7 peers, not 8"),
        (1, ["loss"], "have 2"),
    ],
)
def test_a_scenario_that_cannot_be_run_says_so(peers: int, kinds: list[str], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        Simulation(1, peers, kinds).run()


@pytest.mark.long
def test_the_command_tells_seeds_and_their_rate() -> None:
    command = [sys.executable, "-m", "tests.support.simulator", "1-2", "--peers", "3", "--faults", "loss,crash"]
    run = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "2 seeds in" in run.stdout
    assert "a second; all hold" in run.stdout
    assert "  loss\n" in run.stdout
