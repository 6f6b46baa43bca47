"""Reads the clocks: the wall clock, which peers compare, and the clock of the
event loop, by which this process waits."""

from __future__ import annotations

import asyncio
import time


def wall_ms() -> int:
    """Returns the wall time in milliseconds since 1970."""
    return time.time_ns() // 1_000_000


def monotonic_ms() -> int:
    """Returns the time of the running event loop in milliseconds. It never jumps; in a simulation
    it is virtual."""
    return int(asyncio.get_running_loop().time() * 1000)


async def wait_for_event(event: asyncio.Event, s_max: float) -> bool:
    """Waits for `event`, at most `s_max` seconds, and tells whether it was set.

    Python has asyncio.wait_for, but before 3.12 it loses a cancellation that comes at the moment in
    which the event is set. Then a task that should end continues.
    """
    waiting = asyncio.ensure_future(event.wait())
    try:
        came, _ = await asyncio.wait({waiting}, timeout=s_max)
        return bool(came)
    finally:
        waiting.cancel()
