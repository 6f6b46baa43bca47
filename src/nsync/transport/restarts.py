"""Waits for a peer that may be restarting, as each node does when it adopts new documents."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Optional, TypeVar

from nsync.errors import TransportError

RESTART_S_MAX = 30.0
"""How long a command waits if it cannot go on without the peer. A busy host starts a node in it."""
SHORT_WAIT_S = 4.0
"""How long it waits if it is urgent, and the least time that it waits."""
FIRST_PAUSE_S, PAUSE_S_MAX = 0.25, 2.0
QUIET_FAILURES = 3
"""How many attempts may fail before the user is told. Most restarts are over by then."""

T = TypeVar("T")


class RestartWait:
    """Makes growing pauses between attempts, for `wait_s` seconds after the first failure."""

    def __init__(self, wait_s: float) -> None:
        self._wait_s = wait_s
        self._pause_s = FIRST_PAUSE_S
        self._end_s: Optional[float] = None

    async def pause(self) -> bool:
        """Sleeps until the next attempt is due. Returns False at once if the time is over."""
        if self._end_s is None:
            self._end_s = time.monotonic() + self._wait_s
        left_s = self._end_s - time.monotonic()
        if left_s <= 0:
            return False
        await asyncio.sleep(min(self._pause_s, left_s))
        self._pause_s = min(2 * self._pause_s, PAUSE_S_MAX)
        return True


async def ask(request: Callable[[], Awaitable[T]], wait_s: float, tell: Callable[[str], None]) -> T:
    """Repeats a request while it raises TransportError. If the pauses grow long, it tells the user
    once why it waits. Raises the last error after `wait_s`."""
    waiting, failures = RestartWait(wait_s), 0
    while True:
        try:
            return await request()
        except TransportError as error:
            failures += 1
            if failures == QUIET_FAILURES + 1 and wait_s > SHORT_WAIT_S:
                tell(f"{error}. It may be restarting; nsync asks again for up to {wait_s:.0f} s.")
            if not await waiting.pause():
                raise
