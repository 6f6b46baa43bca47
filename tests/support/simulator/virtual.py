"""Runs asyncio on virtual time. A task that sleeps is continued at once, and the clock has moved
forward.

A program on this loop is deterministic if it is deterministic itself. Callbacks run in the order in
which they became ready, timers in the order of their times, and work for an executor is done at
once. Nothing reads a real clock. A task can only wait for timers, so a loop without timers reports
a deadlock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, Callable, Optional, TypeVar

T = TypeVar("T")

RESOLUTION_S = 1e-9
"""Timers that are closer together run at the same time, because sums of floats may differ by so
much."""


class VirtualLoop(asyncio.BaseEventLoop):
    """Runs callbacks on virtual time. Use `run`."""

    def __init__(self) -> None:
        super().__init__()
        self._now_s = 0.0
        self._clock_resolution = RESOLUTION_S
        self._selector = self

    def time(self) -> float:
        """Returns the virtual seconds since the loop was created."""
        return self._now_s

    def select(self, timeout: Optional[float]) -> list[Any]:
        """Moves the clock to the next timer, where another loop would wait for it, or for a
        socket."""
        if timeout is None:
            raise RuntimeError("a deadlock: every task waits, and no timer is set")
        self._now_s += max(0.0, timeout)
        return []

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        """Calls the function at once: a database call takes no virtual time."""
        done: asyncio.Future[T] = self.create_future()
        try:
            done.set_result(func(*args))
        except (Exception, asyncio.CancelledError) as error:
            done.set_exception(error)
        return done

    def call_soon_threadsafe(self, callback: Callable[..., Any], *args: Any, context: Any = None) -> asyncio.Handle:  # type: ignore[override]
        """Calls back soon; there is only one thread."""
        return self.call_soon(callback, *args, context=context)

    def _process_events(self, event_list: list[Any]) -> None:
        """Does nothing: there are no sockets."""

    def _write_to_self(self) -> None:
        """Does nothing: there is no other thread to wake the loop."""


def run(main: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine to its end on a new loop. Tasks that it has left running are cancelled."""
    loop = VirtualLoop()
    try:
        try:
            return loop.run_until_complete(main)
        finally:
            left = asyncio.all_tasks(loop)
            for task in left:
                task.cancel()
            if left:
                loop.run_until_complete(asyncio.wait(left))
    finally:
        loop.close()
