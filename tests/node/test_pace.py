"""Tests the pace of a node on a clock that the tests move."""

from __future__ import annotations

import pytest

from nsync.node.pace import (
    CATCH_UP_S_MAX,
    CATCH_UP_S_PER_PEER,
    CREDIT_S,
    INTERVAL_S_MAX,
    INTERVAL_S_MIN,
    PATIENCE_INTERVALS,
    PATIENCE_S_MIN,
    Pace,
)

REPLICAS_S = 10.0


def new_pace(peers: int = 1) -> Pace:
    return Pace(peers, REPLICAS_S)


def steady(pace: Pace, step_s: float, count: int, writers: int = 0) -> list[float]:
    """Publishes as often as `pace` allows, beside other `writers`. Returns when each step ended."""
    now_s, ends = 0.0, []
    for _ in range(count):
        now_s += pace.wait_s(now_s) + step_s
        pace.note_applying([bytes([number]) for number in range(writers)])
        pace.charge(step_s, now_s)
        ends.append(now_s)
    return ends


def test_the_first_replicas_leave_at_once_and_further_ones_wait() -> None:
    pace = new_pace()
    assert not pace.gathers_replicas(100)
    pace.note_replicas(100)
    assert pace.gathers_replicas(100 + REPLICAS_S - 0.01)
    assert not pace.gathers_replicas(100 + REPLICAS_S)


def test_replicas_delay_neither_other_changes_nor_comparisons() -> None:
    pace = new_pace()
    for _ in range(100):
        pace.note_replicas(100)
    assert pace.wait_s(100) == pace.busy_s(100) == 0
    pace.is_behind = True
    assert pace.wait_s(100) == 0


def test_other_changes_make_no_replicas_gather() -> None:
    pace = new_pace()
    assert not pace.gathers_replicas(steady(pace, 0.01, 3)[-1])


def test_the_first_changes_wait_for_nothing() -> None:
    assert steady(new_pace(), 0.01, 5) == pytest.approx([0.01, 0.02, 0.03, 0.04, 0.05])


@pytest.mark.parametrize(
    ("step_s", "writers", "interval_s"),
    [(0.01, 0, INTERVAL_S_MIN), (0.3, 0, 1.2), (1.0, 0, CREDIT_S), (0.01, 7, 4.0), (0.01, 49, INTERVAL_S_MAX)],
)
def test_the_interval_grows_with_the_step_and_the_writers(step_s: float, writers: int, interval_s: float) -> None:
    *_, before, last = steady(new_pace(), step_s, 30, writers)
    assert last - before == pytest.approx(interval_s)


@pytest.mark.parametrize(("applying_s", "interval_s"), [(4, 6), (60, INTERVAL_S_MAX)])
def test_a_node_that_is_slow_to_apply_publishes_less_often(applying_s: float, interval_s: float) -> None:
    pace = new_pace()
    pace.is_waiting = True
    pace.note_applying([b"cms"], applying_s)
    pace.charge(0, 100)
    assert pace.wait_s(100) == pytest.approx(interval_s - CREDIT_S)


def test_one_large_step_delays_nothing() -> None:
    pace = new_pace()
    pace.charge(0.01, 100)
    pace.charge(60, 160.1)
    assert pace.wait_s(160.1) == 0


def test_who_wrote_before_a_calm_time_delays_nothing() -> None:
    pace = new_pace()
    pace.note_applying([bytes([number]) for number in range(29)])
    assert steady(pace, 0.01, 4) == pytest.approx([0.01, 0.02, 0.03, 0.04])


def test_comparisons_leave_half_of_the_credit_to_users() -> None:
    pace = new_pace()
    now_s = steady(pace, 0.01, 3)[-1]
    assert pace.wait_s(now_s) == 0 < pace.busy_s(now_s)


@pytest.mark.parametrize(("peers", "catch_up_s"), [(1, CATCH_UP_S_PER_PEER), (30, CATCH_UP_S_MAX)])
def test_a_node_that_is_behind_publishes_seldom(peers: int, catch_up_s: float) -> None:
    pace = new_pace(peers)
    pace.is_behind = True
    assert pace.wait_s(100) == 0
    pace.charge(0.01, 100)
    assert pace.wait_s(100) == catch_up_s
    assert pace.busy_s(160) > 0
    pace.is_behind = False
    assert pace.wait_s(101) == 0


def test_comparisons_wait_longer_among_many_writers() -> None:
    pace = new_pace()
    assert pace.patience_s == PATIENCE_S_MIN
    steady(pace, 0.01, 10, writers=7)
    assert pace.patience_s == PATIENCE_INTERVALS * 8 * INTERVAL_S_MIN


def test_no_change_waits_longer_than_the_longest_interval() -> None:
    pace = new_pace()
    for now_s in range(1000):
        pace.charge(1, now_s)
    assert pace.wait_s(999) == INTERVAL_S_MAX
