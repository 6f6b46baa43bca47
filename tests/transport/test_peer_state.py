"""Tests what a node knows about each peer, and whose clock is right (R3.7).

The pauses before a failed peer is tried again grow up to a limit, have random lengths, and end with
the first success.
"""

from __future__ import annotations

import random
from typing import Optional

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from nsync.core.log.heads import Head
from nsync.store.peers.peer_record import PeerRecord
from nsync.transport.peer_clocks import CLOCK_AGE_MS_MAX, SAMPLES, median_ahead_ms
from nsync.transport.peer_state import BACKOFF_MS_FIRST, BACKOFF_MS_MAX, BACKOFF_MS_MIN, CALLED_MS_MIN, Meter, PeerState

randoms = st.integers().map(random.Random)


def failing(times: int, rng: random.Random, now_ms: int = 0) -> PeerState:
    state = PeerState("p")
    for _ in range(times):
        state = state.failed(now_ms, "down", rng)
    return state


@given(st.integers(1, 5000), st.integers(0, 1 << 60), randoms)
def test_every_pause_is_bounded(times: int, now_ms: int, rng: random.Random) -> None:
    state = failing(times, rng, now_ms)
    assert state.failures == times
    assert BACKOFF_MS_MIN <= state.pause_ms(now_ms) <= min(BACKOFF_MS_MAX, BACKOFF_MS_FIRST << min(times - 1, 20))


@given(randoms)
def test_pauses_are_spread_over_the_whole_range(rng: random.Random) -> None:
    pauses = [failing(20, rng).pause_ms(0) for _ in range(200)]
    assert min(pauses) < BACKOFF_MS_MAX / 4
    assert max(pauses) > BACKOFF_MS_MAX * 3 / 4


def test_a_peer_that_is_down_for_an_hour_is_tried_some_hundred_times() -> None:
    rng, now_ms, state = random.Random(1), 0, PeerState("p")
    while now_ms < 3_600_000:
        state = state.failed(now_ms, "down", rng)
        now_ms = state.next_try_ms
    assert 90 < state.failures < 180
    assert state.since_ms == 0


@given(st.integers(1, 50), st.integers(0, 1 << 40), randoms)
def test_one_success_ends_it_and_the_next_row_begins_anew(times: int, now_ms: int, rng: random.Random) -> None:
    healthy = failing(times, rng, now_ms).answered(now_ms + 5).succeeded(now_ms + 5)
    assert healthy == PeerState("p", last_contact_ms=now_ms + 5, next_try_ms=now_ms + 5)
    assert healthy.pause_ms(now_ms + 5) == 0
    again = healthy.failed(now_ms + 9, "down again", rng)
    assert (again.failures, again.since_ms, again.reason, again.last_contact_ms) == (
        1,
        now_ms + 9,
        "down again",
        now_ms + 5,
    )
    assert again.pause_ms(now_ms + 9) <= BACKOFF_MS_FIRST


@given(st.lists(st.sampled_from(["answered", "succeeded", "failed"])), randoms)
def test_a_reason_is_there_exactly_while_it_fails(events: list[str], rng: random.Random) -> None:
    state = PeerState("p")
    for now_ms, event in enumerate(events):
        if event == "answered":
            state = state.answered(now_ms)
        elif event == "succeeded":
            state = state.succeeded(now_ms)
        else:
            state = state.failed(now_ms, "down", rng)
        assert bool(state.failures) == bool(state.reason) == (state.since_ms is not None)
        assert not (state.pause_ms(now_ms) and not state.failures)


@given(st.integers(1, 50), randoms)
def test_a_call_ends_a_pause_of_silence_now_and_then(times: int, rng: random.Random) -> None:
    silent = failing(times, rng).failed(0, "down", rng, silent=True)
    called = silent.called(5)
    assert called.pause_ms(5) == 0
    assert (called.failures, called.since_ms, called.reason) == (times + 1, 0, "down"), (
        "the history of its failures stays"
    )
    again = called.failed(6, "down", rng, silent=True)
    assert again.called(4 + CALLED_MS_MIN) is again
    assert again.called(5 + CALLED_MS_MIN).pause_ms(5 + CALLED_MS_MIN) == 0
    spoke = again.failed(7, "refused", rng)
    assert spoke.called(7 + CALLED_MS_MIN) is spoke, "the peer had answered, so its call does not end the pause"
    assert PeerState("p").called(5) == PeerState("p")


def test_a_new_peer_is_tried_at_once() -> None:
    assert PeerState("p").pause_ms(0) == 0


WALL_MS = 1_700_000_000_000
HEADS = (Head(b"a" * 16, 7, b"h" * 16), Head(b"b" * 16, 9, b"i" * 16))
FULL = PeerRecord(
    "cms", WALL_MS, WALL_MS - 5, 12, -3, HEADS, WALL_MS - 4, 100, 200, 3, WALL_MS - 9000, WALL_MS + 500, "cms is down"
)


def answered(*clocks: int, now_ms: int = 1000) -> Meter:
    """Returns what was measured of a peer whose clock showed each of `clocks` when the steady clock
    here showed `now_ms`."""
    meter = Meter()
    for clock in clocks:
        meter.clock.note_answer(now_ms, now_ms, str(clock))
    return meter


def test_a_clock_is_compared_at_the_middle_of_the_round_trip() -> None:
    meter = Meter()
    meter.clock.note_answer(1000, 1400, str(WALL_MS + 5200))
    assert meter.clock.round_trip_ms == 400
    assert meter.clock.offset_ms(1400, WALL_MS + 400) == 5000


@pytest.mark.parametrize("clock", ["", "x", "-5", "1.5", "9" * 16, "9" * 15, "١٢٣" * 6, " 5"])
def test_what_is_no_time_is_no_clock(clock: str) -> None:
    meter = Meter()
    meter.clock.note_answer(0, 10, clock)
    assert meter.clock.offset_ms(10, WALL_MS) is None
    assert meter.clock.round_trip_ms == 10


def test_one_wrong_answer_moves_nothing() -> None:
    meter = answered(*[WALL_MS + 50] * (SAMPLES - 1), 0)
    assert meter.clock.offset_ms(1000, WALL_MS) == 50


def test_when_the_clock_here_is_put_right_it_is_right_at_once() -> None:
    meter = answered(WALL_MS)
    assert meter.clock.offset_ms(1000, WALL_MS + 60_000) == -60_000
    assert meter.clock.offset_ms(1100, WALL_MS + 100) == 0


def test_a_clock_that_was_not_measured_for_long_is_ignored() -> None:
    meter = answered(WALL_MS)
    assert meter.clock.offset_ms(1000 + CLOCK_AGE_MS_MAX, WALL_MS + CLOCK_AGE_MS_MAX) == 0
    assert meter.clock.offset_ms(1001 + CLOCK_AGE_MS_MAX, WALL_MS + 1 + CLOCK_AGE_MS_MAX) is None


@pytest.mark.parametrize(
    ("offsets", "ahead"),
    [
        ([], None),
        ([None, None], None),
        ([-31_000], 31_000),
        ([None, -31_000], 31_000),
        ([-31_000, 0], 0),
        ([-31_000, -40_000], 31_000),
        ([-31_000, 0, 5], 0),
        ([-31_000, -31_000, 5], 31_000),
        ([-(10**12), -31_000, -20_000, 4], 20_000),
    ],
)
def test_ahead_of_the_median_of_the_peers(offsets: list[Optional[int]], ahead: Optional[int]) -> None:
    assert median_ahead_ms(offsets) == ahead


@given(
    st.lists(st.integers(-1000, 1000), min_size=1, max_size=9), st.lists(st.integers(-(1 << 48), 1 << 48), max_size=8)
)
@example([0], [-(10**9)])
def test_half_of_the_peers_keep_nobody_from_signing(honest: list[int], lies: list[int]) -> None:
    ahead = median_ahead_ms([*honest, *lies[: len(honest)]])
    assert ahead is not None
    assert ahead <= 1000


def test_a_record_speaks_of_wall_time() -> None:
    meter = answered(WALL_MS + 7)
    meter.count_bytes(10, 20)
    meter.note_heads(HEADS, 900)
    state = PeerState("cms").answered(950).failed(970, "down", random.Random(1))
    record = meter.record(state, 1000, WALL_MS)
    assert (record.contact_ms, record.heads_ms, record.since_ms) == (WALL_MS - 50, WALL_MS - 100, WALL_MS - 30)
    assert (record.offset_ms, record.round_trip_ms, record.bytes_in, record.bytes_out) == (7, 0, 10, 20)
    assert record.next_try_ms == WALL_MS - 1000 + state.next_try_ms
    assert record.heads == HEADS


def test_the_next_process_goes_on_where_the_last_one_stopped() -> None:
    meter = Meter()
    state = meter.restore(FULL, 50_000, WALL_MS + 100)
    assert state == PeerState("cms", 50_000 - 105, 3, 50_000 - 9100, 50_000 + 400, "cms is down")
    assert meter.record(state, 50_000, WALL_MS + 100) == FULL._replace(written_ms=WALL_MS + 100, offset_ms=None)


@given(st.integers(0, 1 << 48), st.integers(0, 1 << 40))
def test_no_pause_outlasts_a_clock_that_jumped(wall_ms: int, now_ms: int) -> None:
    state = Meter().restore(FULL, now_ms, wall_ms)
    assert state.pause_ms(now_ms) <= BACKOFF_MS_MAX
    assert state.last_contact_ms is not None
    assert state.last_contact_ms <= now_ms
