"""Reads the clocks: the wall clock, which peers compare, and the clock of the
event loop, by which this process waits, also for other threads."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import TypeVar

T = TypeVar("T")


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


async def outcome_of(future: Future[T]) -> T:
    """Waits for the future of another thread. To cancel this does not cancel the future."""
    loop, done = asyncio.get_running_loop(), asyncio.Event()

    def wake(_: object) -> None:
        with suppress(RuntimeError):  # nobody waits any more, and the loop is closed
            loop.call_soon_threadsafe(done.set)

    future.add_done_callback(wake)
    await done.wait()
    return future.result()


async def in_thread(
    work: Callable[[], T], stop: Callable[[], object], discard: Callable[[T], object] = lambda _: None
) -> T:
    """Calls `work` in a thread of its own. A cancellation calls `stop`, waits until `work` has
    ended, and gives its result to `discard`."""
    executor = ThreadPoolExecutor(1, "nsync")
    working = executor.submit(work)
    executor.shutdown(wait=False)
    try:
        return await outcome_of(working)
    except asyncio.CancelledError:
        stop()
        with suppress(Exception):  # nobody asks for the outcome any more
            discard(await outcome_of(working))
        raise
