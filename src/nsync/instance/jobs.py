"""Runs the background jobs of a node.

A job is one round of work, which the node repeats until it stops:

    step ──> rest ──> wait until it is woken, or its time has come ──> settle ──> step …

The capability writes the step, and the step returns the pause that follows it. The loop, the
handling of errors and the threads are here. `Node._jobs` in node/node.py lists all jobs.

A step runs on the event loop, so it gives each call of the database to `JobThreads`. It reads
without a lock, and then stores its result in a short transaction.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any, NamedTuple, Optional, TypeVar

from sqlalchemy.exc import DBAPIError

from nsync.common.clocks import wait_for_event
from nsync.errors import CharterChanged, ConfigError
from nsync.rucio_access.failures import RowsInUse

LOG = logging.getLogger(__name__)

THREADS_MAX = 16
"""More than there are jobs, so that none waits for a thread. Threads are made only on demand."""

_EXPECTED = (DBAPIError, RowsInUse, ConfigError)
"""The errors that are no sign of a bug, and so need no traceback."""

T = TypeVar("T")


class Pause(NamedTuple):
    """The time between two steps, in the order of its parts."""

    rest_s: float = 0.0
    """Nothing shortens this part."""
    wait_s: float = 0.0
    """This part ends when the job is woken."""
    settle_s: float = 0.0
    """This part lets changes gather, since more often follow the one that woke the job."""


class ErrorPolicy(NamedTuple):
    """What happens when a step fails. The job goes on, and so do all others. Only CharterChanged
    ends it, since the whole node must then restart."""

    text: str
    """Tells the operator what is not done. The error follows it in the log."""
    pause: Pause
    level: int = logging.WARNING
    """An ERROR is logged each time. A lower level is logged once, until a step has worked again."""
    note: Optional[Callable[[Exception], None]] = None
    """Lets the job take back what it can no longer vouch for."""

    def handle(self, error: Exception, has_failed_before: bool = False) -> None:
        """Logs and notes an error. Call it in the `except` block: `OutageLog` looks at that."""
        if isinstance(error, CharterChanged):
            raise error
        if self.level >= logging.ERROR:
            LOG.log(self.level, "%s: %s", self.text, error, exc_info=not isinstance(error, _EXPECTED))
        elif not has_failed_before:
            LOG.log(self.level, "%s: %s", self.text, error)
        if self.note is not None:
            self.note(error)


class Job(NamedTuple):
    """One kind of background work."""

    step: Callable[[], Awaitable[Pause]]
    on_error: ErrorPolicy
    woken: Optional[asyncio.Event] = None
    """Ends `Pause.wait_s`. The step must clear it, before it reads what has changed. On Python 3.9,
    an event must be made in the running loop."""
    begins_after: Optional[Callable[[], Awaitable[object]]] = None
    """What the first step waits for."""
    once: Optional[Callable[[], Awaitable[object]]] = None
    """What `--run-once` does instead of the steps, after its last exchange with the peers."""
    repeats_in_run_once: bool = False
    """Whether the steps are repeated during `--run-once` too."""


async def repeat(job: Job) -> None:
    """Repeats the step of a job until it is cancelled. Raises CharterChanged."""
    if job.begins_after is not None:
        await job.begins_after()
    woken = job.woken or asyncio.Event()
    has_failed = False
    while True:
        try:
            pause = await job.step()
            has_failed = False
        except Exception as error:  # Rucio wraps only some errors of its database
            job.on_error.handle(error, has_failed)
            pause = job.on_error.pause
            has_failed = True
        await asyncio.sleep(pause.rest_s)
        if pause.wait_s:
            await wait_for_event(woken, pause.wait_s)
        if pause.settle_s:
            await asyncio.sleep(pause.settle_s)


async def run_once(jobs: Iterable[Job]) -> None:
    """Does the work of each job once, in their order. An error is raised, since nothing tries
    again."""
    for job in jobs:
        if job.once is not None:
            await job.once()


@asynccontextmanager
async def in_background(work: Iterable[Awaitable[T]]) -> AsyncIterator[list[asyncio.Task[T]]]:
    """Runs coroutines as tasks. The end of the block cancels them, and waits for their end."""
    tasks = [asyncio.ensure_future(coroutine) for coroutine in work]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class JobThreads:
    """Runs the blocking calls of all jobs."""

    def __init__(self, prepare_writer: Optional[Callable[[], object]] = None) -> None:
        """`prepare_writer` is called first in the thread that writes."""
        self.writer = ThreadPoolExecutor(1, "nsync-write", prepare_writer)
        self._others = ThreadPoolExecutor(THREADS_MAX, "nsync-job")

    async def run(self, call: Callable[..., T], *arguments: Any) -> T:
        """Runs a call that needs no write lock. However long it takes, it blocks no other job."""
        return await asyncio.get_running_loop().run_in_executor(self._others, call, *arguments)

    async def write(self, call: Callable[..., T], *arguments: Any) -> T:
        """Runs a transaction in the one thread that writes. Changesets wait for it: keep it
        short."""
        return await asyncio.get_running_loop().run_in_executor(self.writer, call, *arguments)

    def close(self) -> None:
        """Waits for the calls that are running. Others do not begin."""
        self._others.shutdown(cancel_futures=True)
        self.writer.shutdown(cancel_futures=True)
