"""Lets a test end the process at named points, as a power cut would.

`NSYNC_FAILPOINT=name` kills the process with SIGKILL when it reaches the point `name`. `name:k`
kills it when it reaches the point for the k-th time. `name:k:stop` stops it with SIGSTOP instead,
until somebody sends SIGCONT.

Within `watched`, a test in the same process gets the name of each point that is reached, and can
end the step there by raising an error. Without a test, a point costs two comparisons.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Callable, Optional

_WANTED, _COUNT, _HOW = (*os.environ.get("NSYNC_FAILPOINT", "").split(":", 2), "", "")[:3]
_left = int(_COUNT or "1")
_watch: Optional[Callable[[str], None]] = None


def failpoint(name: str) -> None:
    """Ends the process here, if a test chose this point and this time."""
    global _left
    if _watch is not None:
        _watch(name)
    if name == _WANTED:
        _left -= 1
        if _left == 0:
            os.kill(os.getpid(), signal.SIGSTOP if _HOW == "stop" else signal.SIGKILL)


@contextmanager
def watched(watch: Callable[[str], None]) -> Iterator[None]:
    """Calls `watch` at each point that is reached within the block. An error that `watch` raises
    comes out of that point. Works for one thread."""
    global _watch
    before, _watch = _watch, watch
    try:
        yield
    finally:
        _watch = before
