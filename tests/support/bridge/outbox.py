"""Reads and watches the outbox that the triggers fill."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import pytest
from sqlalchemy import Engine

from nsync.rucio_bridge.capture.outbox_watch import Watch
from tests.support.databases.instances import Instance
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.programs.postgres import Server
from tests.support.waiting import until

LOOKS_MAX = 8
"""After so many jobs of its thread the watch has seen a commit, even if it had to connect again."""
LONG_S = 1.0
"""Long enough for the watch to look several times."""


class CountingExecutor(ThreadPoolExecutor):
    jobs = 0

    def submit(self, job, /, *arguments):
        self.jobs += 1
        return super().submit(job, *arguments)


class News(asyncio.Event):
    """The event that a watch sets when the node should wake."""

    def __init__(self, executor: CountingExecutor) -> None:
        super().__init__()
        self._executor = executor

    async def comes(self) -> bool:
        """Tells whether the watch sets the event within its next looks, however long they take."""
        last_job = self._executor.jobs + LOOKS_MAX
        await until(lambda: self.is_set() or self._executor.jobs > last_job, "the watch looks")
        return self.is_set()


@asynccontextmanager
async def watched(engine: Engine) -> AsyncIterator[News]:
    """Watches the outbox of a database."""
    with CountingExecutor(1) as executor:
        news = News(executor)
        task = asyncio.ensure_future(Watch(engine, executor, retry_s=0.2).run(news.set))
        try:
            yield news
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


async def in_thread(job: Callable[[], object]) -> None:
    """Runs `job` in another thread, so that the watch goes on."""
    await asyncio.get_running_loop().run_in_executor(None, job)


@pytest.fixture
def atlas(postgres_server: Server, rucio_on_postgres: str) -> Iterator[PostgresInstance]:
    with postgres_server.database(template=rucio_on_postgres) as url:
        made = PostgresInstance(url, "atlas", ["atlas"])
        made.add_scope("atlas")
        made.work()
        yield made
        made.close()


def outbox(instance: Instance) -> list[tuple[object, ...]]:
    """Returns the different rows of the outbox."""
    return sorted(set(instance.query("SELECT kind, a, b, c, d FROM nsync_outbox")), key=repr)
