"""Tests how ranges are collected, and which files stay open."""

from __future__ import annotations

from unittest.mock import Mock

from hypothesis import given
from hypothesis import strategies as st

from nsync.client.storage.ranges import IDLE_FILES_MAX, ByteRange, OpenFiles, WantedRanges
from tests.support.waiting import wait_until

DATA = bytes(range(60))
RANGES = st.lists(st.builds(lambda at, length: ByteRange(at, at + length), st.integers(0, 40), st.integers(1, 20)))


@given(RANGES, RANGES)
def test_ranges_are_right_whatever_pieces_come_first(asked, pieces):
    wanted = WantedRanges(asked)
    for start, end in pieces:
        wanted.add(start, DATA[start:end])
    for start, end in wanted.missing():
        wanted.add(start, DATA[start:end])
    assert wanted.missing() == []
    assert list(map(wanted.bytes_of, asked)) == [DATA[start:end] for start, end in asked]


def test_the_oldest_idle_file_is_closed_and_none_that_is_read():
    files, idle = OpenFiles(), [Mock() for _ in range(IDLE_FILES_MAX + 1)]
    with files.using("read", Mock()) as read:
        for key, file in enumerate(idle):
            with files.using(key, file):
                pass
        wait_until(lambda: idle[0].close.called, lambda: "the oldest file stays open")
        assert not any(file.close.called for file in idle[1:])
        files.close()
        assert not read.close.called
        assert all(file.close.call_count == 1 for file in idle)
