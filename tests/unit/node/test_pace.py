"""Tests the pace of a node on a clock that the tests move."""

from __future__ import annotations

import pytest

from nsync.node.pace import (
    APPLYING_TIMES,
    CATCH_UP_S_MAX,
    CREDIT_S,
    INTERVAL_S_MAX,
    INTERVAL_S_MIN,
    PATIENCE_INTERVALS,
    PATIENCE_S_MIN,
    STEP_TIMES,
    Pace,
)

SEVEN = [bytes([number]) for number in range(7)]


def steady(pace: Pace, step_s: float, count: int) -> list[float]:
    """Returns when the steps end, while the outbox is never empty."""
    now_s, ends = 0.0, []
    for _ in range(count):
        now_s += pace.wait_s(now_s) + step_s
        pace.charge(step_s, now_s)
        ends.append(now_s)
    return ends


def test_the_first_changes_do_not_wait() -> None:
    assert steady(Pace(), 0.01, 5) == pytest.approx([0.01, 0.02, 0.03, 0.04, 0.05])


@pytest.mark.parametrize(
    ("step_s", "interval_s"), [(0.01, INTERVAL_S_MIN), (0.4, 0.4 * STEP_TIMES), (3.0, INTERVAL_S_MAX + 3.0 - CREDIT_S)]
)
def test_steady_writes_get_an_interval_by_what_a_step_costs(step_s: float, interval_s: float) -> None:
    *_, before, last = steady(Pace(), step_s, 30)
    assert last - before == pytest.approx(interval_s)


def test_the_interval_grows_at_once_when_others_write_too() -> None:
    waits = []
    for others in ([], SEVEN[:1]):
        pace = Pace()
        pace.charge(0.1, 100)
        pace.charge(1.5, 101.6, others)
        waits.append(pace.wait_s(101.6))
    assert waits == pytest.approx([0, 1.5 * STEP_TIMES - CREDIT_S])


def test_a_fast_node_takes_only_its_share_of_the_changesets_of_all() -> None:
    pace = Pace()
    pace.charge(0.01, 100, SEVEN)
    assert pace.wait_s(100) == 0, "the first changes do not wait"
    pace.charge(0.01, 100.1, SEVEN)
    assert pace.wait_s(100.5) == pytest.approx(8 * INTERVAL_S_MIN - CREDIT_S)


def test_one_large_step_delays_nothing() -> None:
    pace = Pace()
    pace.charge(60, 100)
    assert (pace.wait_s(100), pace.busy_s(100)) == (0, 0)


def test_inventories_wait_before_the_changes_of_users_do() -> None:
    pace = Pace()
    now_s = steady(pace, 0.01, 3)[-1]
    assert pace.wait_s(now_s) == 0 < pace.busy_s(now_s)


@pytest.mark.parametrize(("peers", "catch_up_s"), [(1, 2), (30, CATCH_UP_S_MAX)])
def test_a_node_that_is_behind_publishes_once_and_then_catches_up_for_a_while(peers: int, catch_up_s: float) -> None:
    pace = Pace(peers)
    pace.is_behind = True
    assert pace.wait_s(100) == 0
    pace.charge(0.01, 100)
    assert pace.wait_s(100) == catch_up_s
    assert pace.busy_s(160) > 0
    pace.is_behind = False
    assert pace.wait_s(101) == 0


@pytest.mark.parametrize(("applying_s", "interval_s"), [(1, 8 * INTERVAL_S_MIN), (4, 4 * APPLYING_TIMES)])
def test_the_steps_that_only_apply_count_for_the_next_interval(applying_s: float, interval_s: float) -> None:
    pace = Pace()
    pace.charge(0, 100)
    for author in SEVEN:
        pace.note_applying(applying_s / 7, [author], is_gathering=True)
    pace.charge(0, 100 + applying_s)
    assert pace.wait_s(100 + applying_s) == pytest.approx(interval_s - CREDIT_S)


def test_a_long_step_under_steady_writes_is_no_moment_to_compare() -> None:
    pace = Pace()
    with pace.stepping(0):
        assert pace.busy_s(0) == 0
    now_s = steady(pace, 1.0, 10)[-1]
    now_s += pace.wait_s(now_s)
    with pace.stepping(now_s):
        assert pace.busy_s(now_s + 5) > 0
    assert pace.busy_s(now_s + 5) == 0


def test_inventories_are_as_seldom_among_long_steps_as_among_short_ones() -> None:
    pace = Pace()
    assert pace.patience_s == PATIENCE_S_MIN
    steady(pace, 1.0, 10)
    assert pace.patience_s == PATIENCE_INTERVALS * STEP_TIMES


def test_steps_that_could_not_wait_leave_no_lasting_debt() -> None:
    pace = Pace()
    for now_s in range(1000):
        pace.charge(1, now_s)
    assert pace.wait_s(999) == INTERVAL_S_MAX
    calm_s = 999 + INTERVAL_S_MAX + CREDIT_S + 1
    pace.charge(1, calm_s)
    assert pace.wait_s(calm_s) == 0
