"""Tests the one way to wait, and that no test has a deadline of its own."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest

from tests.support.waiting import TimedOut, until, wait_until

_DEADLINE = re.compile(r"(?:assert|and) time\.monotonic\(\)(?: - \w+)? <")


@pytest.mark.parametrize("wait", [wait_until, lambda *arguments: asyncio.run(until(*arguments))])
def test_a_wait_returns_the_result_or_times_out(wait):
    assert wait(["found", None].pop, "a result") == "found"
    with pytest.raises(TimedOut, match="not within 0 s: the log") as raised:
        wait(lambda: False, lambda: "the log", 0)
    assert not isinstance(raised.value, AssertionError)


def test_no_test_bounds_the_wall_time():
    """If this fails, use tests.support.waiting, or count events in place of seconds."""
    paths = Path(__file__).parents[1].rglob("*.py")
    assert [path for path in paths if _DEADLINE.search(path.read_text(encoding="utf-8"))] == []
