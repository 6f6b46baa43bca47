"""Tests that short histories end as the model of the bridge says (R7.2, R7.10).

A failure prints the command that replays its shortest history. Add that history to
tests/support/histories/replays.py.
"""

from __future__ import annotations

import pytest

from tests.support.histories.acts import parse
from tests.support.histories.members import template_for
from tests.support.histories.replays import REPLAYS
from tests.support.histories.search import Search
from tests.support.histories.situations import SITUATIONS
from tests.support.histories.verdicts import LONG, require_none
from tests.support.histories.worlds import OF_GRANTEES, STARTS, WALKED, WORLDS
from tests.support.plugins.repetitions import times

EACH_ENCODING = pytest.mark.parametrize("is_bulk", [False, True], ids=["singly", "bulk"])
WALKS = times(1, 14)
"""How many walks visit each world, with each encoding."""
WAITING_CONTENT = {
    "container": ["suspend c1, run, set f1, run, reopen c1, attach c1 d2"],
    "limit": ["reopen c1, attach c1 d2, close c1"],
}
"""Histories in which only the content of a record waits: for a peer, a close, or the operator."""
ALONE = {
    **{world: {"world": world, "is_bulk": False} for world in REPLAYS},
    "taking-back to depth 2": {"world": "taking-back", "depth": 2, "is_bulk": True},
    "two to depth 2": {"world": "two", "depth": 2, "is_bulk": False},
    "reports": {"world": "container"},
}
"""The cases that tests/models/planted runs."""


def search_in(world, request, is_bulk=False):
    return Search(world, template_for(WORLDS[world], request), is_bulk)


def verbs_of(*worlds):
    return {parse(act).verb for world in worlds for act in WORLDS[world].all_acts}


@EACH_ENCODING
@pytest.mark.parametrize("world", REPLAYS)
@pytest.mark.sample("singly", "dataset-bulk", "container-bulk", "grantee-bulk", "limit-bulk", "parts-bulk")
def test_the_known_histories_end_as_the_model_says(world, is_bulk, request):
    with search_in(world, request, is_bulk) as search:
        require_none(map(search.replay, REPLAYS[world].values()))


def walked_worlds():
    """Yields each world with each encoding. The system tier has every fourth world and those of
    grantees, with one."""
    for number, world in enumerate([*STARTS, *WALKED]):
        is_sampled = number % 8 == 0 or world in OF_GRANTEES
        yield pytest.param(world, False, id=f"{world}-singly", marks=() if number % 8 == 4 else LONG)
        yield pytest.param(world, True, id=f"{world}-bulk", marks=() if is_sampled else LONG)


@pytest.mark.parametrize(("world", "is_bulk"), list(walked_worlds()))
def test_random_walks_end_as_the_model_says(world, is_bulk, request):
    first_seed = WALKS if is_bulk else 0
    with search_in(world, request, is_bulk) as search:
        require_none(map(search.walk, range(first_seed, first_seed + WALKS)))


@pytest.mark.parametrize(
    "world",
    [pytest.param(world, marks=() if world in ("container", "limit") else LONG) for world in (*STARTS, *WALKED)],
)
def test_what_is_reported_as_in_effect_is_in_the_rows_of_the_peer(world, request):
    with search_in(world, request, is_bulk=len(world) % 2 == 1) as search:
        search.checks_reports = True
        require_none([search.walk(0), *map(search.replay, WAITING_CONTENT.get(world, ()))])


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("world", "depth", "is_bulk"),
    [
        ("taking-back", 2, True),
        pytest.param("container", 2, True, marks=LONG),
        pytest.param("two", 2, False, marks=LONG),
        pytest.param("container", 2, False, marks=LONG),
        pytest.param("two", 2, True, marks=LONG),
        *(
            pytest.param(world, 2, is_bulk, marks=LONG)
            for world in ("private", "dataset", "shared-container", "shared-two")
            for is_bulk in (False, True)
        ),
        pytest.param("shape", 3, False, marks=LONG),
        pytest.param("taking-back", 3, True, marks=LONG),
        pytest.param("moving", 4, False, marks=LONG),
    ],
)
def test_all_short_histories_end_as_the_model_says(world, depth, is_bulk, request):
    with search_in(world, request, is_bulk) as search:
        require_none(search.explore(depth))
        assert search.histories > 100


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_the_walks_reach_each_act_and_each_situation(request):
    """Each world reaches the acts that it adds. The common acts are reached in any of them."""
    verbs, situations = set(), set()
    for world in (*STARTS, *WALKED):
        added = verbs_of(world) - verbs_of(*STARTS)
        with search_in(world, request) as search:
            for seed in range(1000, 1100):
                require_none([search.walk(seed)])
                if search.histories >= 4 and search.verbs >= added:
                    break
            assert added - search.verbs == set(), world
            verbs |= search.verbs
            situations |= search.situations
    assert verbs_of(*WORLDS) - verbs == set()
    assert situations == set(SITUATIONS)
