"""Tests that a stamp is later than all that its author has seen (R3.7)."""

from __future__ import annotations

import pytest

from nsync.crdt.clock import AHEAD_MS_MAX, STAMP_MAX, Stamp, next_stamp


@pytest.mark.parametrize(
    ("now_ms", "seen", "expected"),
    [
        (0, [], (0, 1)),
        (7, [], (7, 0)),
        (7, [(6, 4)], (7, 0)),
        (7, [(7, 4)], (7, 5)),
        (7, [(9, 3), (8, 6)], (9, 4)),
        (7, [(9, STAMP_MAX - 1)], (9, STAMP_MAX)),
        (7, [(9, STAMP_MAX)], (10, 0)),
        (7, [(10, (1 << 48) + 1)], (11, 0)),
    ],
)
def test_the_next_stamp_is_the_least_one_after_the_clock_and_all_that_was_seen(now_ms, seen, expected):
    assert next_stamp(now_ms, map(Stamp._make, seen)) == expected


def test_the_limits_are_those_of_the_protocol():
    """Peers of all releases must accept the same stamps."""
    assert (STAMP_MAX, AHEAD_MS_MAX) == (2**48, 60_000)
