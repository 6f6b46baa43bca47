"""Tests the estimate of the time that a node needs to catch up."""

from nsync.store.backlog import Lag, StoredBacklog


def test_the_time_left_follows_from_the_speed_so_far():
    backlog = StoredBacklog({b"author": Lag(100, 1100)}, began_ms=5000, began_ops=100)
    assert backlog.seconds_left(applied_ops=350, known_ops=1100, now_ms=15_000) == 30
    assert backlog.seconds_left(applied_ops=100, known_ops=1100, now_ms=15_000) is None
    assert StoredBacklog().seconds_left(applied_ops=350, known_ops=1100, now_ms=15_000) is None
