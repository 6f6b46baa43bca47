"""Tests that `nsync copies` is true after random histories on real storages, and that no right copy
is lost. tests/support/preservation/histories.py has the steps and the checks."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.preservation import wrong_clocks
from tests.support.preservation.histories import EACH_ACT, FIRST_STEPS, History, choose, name_of
from tests.support.preservation.twins import fail_over, twin_beside, twin_kept, twin_voided
from tests.support.preservation.world import World, three_instances
from tests.support.testbeds import rucio

pytestmark = [pytest.mark.servers, pytest.mark.timeout(900)]

ON_POSTGRESQL = pytest.param("postgresql", marks=[pytest.mark.postgres])
ON_SQLITE = pytest.param("sqlite", marks=[pytest.mark.long])


@pytest.fixture(scope="module", params=[ON_POSTGRESQL, ON_SQLITE])
def shared_world(request: pytest.FixtureRequest) -> Iterator[World]:
    with three_instances(request.param) as made:
        made.configure("heard_within", "5")
        yield made


def play(world: World, seed: int, choices: int) -> None:
    history = History(world, seed)
    done = history.play(choose(seed, choices))
    print(*history.steps, sep="\n")
    assert done["damage"] + done["delete"], "this seed loses no file"


@pytest.mark.postgres
@pytest.mark.long
@pytest.mark.parametrize("end", ["leave", "inherit"])
def test_no_count_is_too_high_and_no_last_copy_goes_with_all_features_together(end: str) -> None:
    with three_instances("postgresql") as world:  # of its own, since atlas ends
        world.configure("heard_within", "5")
        history = History(world, 9)
        done = history.play([*EACH_ACT, end])
        print(*history.steps, sep="\n")
    assert set(done) == {*map(name_of, EACH_ACT), end}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100, 102))
def test_copies_is_true_after_a_long_history(world: World, seed: int) -> None:
    play(world, seed if world.bed.db == "postgresql" else seed + 100, 20)


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.timeout(2400)
def test_all_agree_with_production_after_test_systems_and_failovers() -> None:
    with three_instances("postgresql") as world:
        world.configure("heard_within", "5")
        history = History(world, 1)
        accidents = (twin_beside, twin_voided, fail_over, "count", twin_kept, fail_over)
        history.play(["publish", "mirror_everywhere", *accidents, "check"])
        print(*history.steps, sep="\n")


@pytest.mark.long
def test_a_wrong_count_and_a_lost_file_are_noticed(world: World) -> None:
    """Makes each promise false, by things that the history does not know of."""
    history = History(world, 0)
    history.play([*FIRST_STEPS, "check"])
    (data,), ((mirror, *_),) = history.datasets, history.mirrors.values()
    file = min(data.files)

    world.revoke(world.atlas, data.scope, mirror)
    others = [one for one in world.instances if one != mirror]
    world.wait_for_copies(data, world.atlas, at=others)
    assert {one.name for one in others} <= {line.split()[0] for line in history.miscounted()}
    history.revoked.add((data.scope, mirror))
    world.wait(lambda: not history.miscounted(), history.miscounted)

    data.damage(mirror, file)
    assert [line.split()[0] for line in history.miscounted()] == [mirror.name]
    assert [(copy.at, copy.file) for copy in history.owed()] == [(mirror, file)]
    with pytest.raises(AssertionError, match="right copies are gone"):
        history.check_nothing_is_lost()

    alone = world.publish(world.atlas, 2)
    # A lock that the judge makes later would turn the BAD replica into one that is being copied.
    world.wait(lambda: all(locks for _, _, _, locks, *_ in world.rows(world.atlas, alone)))
    history = History(world, 0)
    history.datasets.append(alone)
    address = (
        f"{world.atlas.urls['storage']}/{alone.path(world.atlas, min(alone.files)).relative_to(world.atlas.storage)}"
    )
    rucio(world.atlas, "replica", "state", "update", "bad", "--reason", "a careless check", address)
    world.wait(lambda: len(alone.stored(world.atlas)) == 1)  # the necromancer, and then the reaper
    with pytest.raises(AssertionError, match="has lost a file at atlas"):
        history.check_nothing_is_lost()


@pytest.mark.long
@pytest.mark.postgres
def test_all_agree_after_wrong_clocks_at_a_home_and_at_a_mirror() -> None:
    acts = (wrong_clocks.clock_ahead, wrong_clocks.clock_behind, wrong_clocks.wrong_stamp_at_a_mirror)
    steps = ["publish", "mirror_everywhere", "back_up", *acts, "count", wrong_clocks.wrong_stamp_at_a_home]
    with three_instances("postgresql") as world:
        history = History(world, 9)
        done = history.play([*steps, "restore", "check"])
        print(*history.steps, sep="\n")
    assert set(done) >= set(map(name_of, steps))
