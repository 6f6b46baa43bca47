"""Tests that Ctrl-C, at whatever line it comes, leaves a set or map as it was."""

from __future__ import annotations

import sys
from itertools import count

import pytest

from nsync.crdt import LWWMap

pytestmark = pytest.mark.quick


def interrupted(call, line):
    """Raises KeyboardInterrupt at a line of nsync.crdt. Tells whether the call got so far."""
    lines = count(1)

    def trace(frame, event, _):
        if event == "line" and frame.f_globals["__name__"].startswith("nsync.crdt") and next(lines) == line:
            raise KeyboardInterrupt
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    except KeyboardInterrupt:
        return True
    finally:
        sys.settrace(before)
    return False


def state(copy):
    return dict(copy), copy.version, copy.delta().to_bytes()


@pytest.mark.parametrize("action", ["merge", "write"])
def test_an_interrupted_change_is_undone(action):
    start = LWWMap({"replaced": 0, "removed": 0, "concurrent": 0})
    source = start.copy()
    source.update(replaced=1, concurrent=1, new=1)
    del source["removed"]
    start["concurrent"] = 2
    delta = source.delta(since=start.version)

    def change(copy):
        return copy.merge(delta) if action == "merge" else copy.update(replaced=3)

    changed_keys, undone = change(wanted := start.copy()), 0
    for line in count(1):
        copy = start.copy()
        if not interrupted(lambda: change(copy), line):  # noqa: B023
            break
        if copy._lock.locked():  # only a trace function can raise between a block and its `__exit__`
            copy._lock.release()
        if state(copy) == state(start):
            undone += 1
            assert change(copy) == changed_keys
        assert copy == wanted == copy.copy()
    assert undone >= line - 3 > 20
