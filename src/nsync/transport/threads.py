"""Does long work in threads, so that the event loop stays free, and measures its CPU time.

The callback in ON_CPU_MS gets the CPU time, so that it can be charged to the request that caused
it.
"""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import Executor, Future
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Callable, Optional, TypeVar

OFFLOAD_BYTES_MIN = 1 << 16
"""The size from which work on a message is done in a thread. To compress, hash or decode less
takes below a millisecond."""

ON_CPU_MS: ContextVar[Optional[Callable[[float], None]]] = ContextVar("ON_CPU_MS", default=None)
"""The callback that gets the CPU time in milliseconds. It is called on the event loop. Each
request is a task, and so has a callback of its own."""

T = TypeVar("T")


async def offload(size: int, work: Callable[[], T]) -> T:
    """Returns what `work` returns. Runs it in a thread if it handles OFFLOAD_BYTES_MIN or more."""
    if size < OFFLOAD_BYTES_MIN:
        return work()
    return await asyncio.get_running_loop().run_in_executor(None, metered(work))


def metered(work: Callable[[], T]) -> Callable[[], T]:
    """Wraps `work` for a thread, so that the present ON_CPU_MS gets its CPU time, even if nobody
    waits for the result any more."""
    on_cpu_ms = ON_CPU_MS.get()
    if on_cpu_ms is None:
        return work
    loop = asyncio.get_running_loop()

    def run() -> T:
        begun = time.thread_time()
        try:
            return work()
        finally:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(on_cpu_ms, (time.thread_time() - begun) * 1000)

    return run


class MeteredExecutor(Executor):
    """Runs jobs on another executor and measures their CPU time. The owner of the other executor
    closes it."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        return self._executor.submit(metered(partial(fn, *args, **kwargs)))
