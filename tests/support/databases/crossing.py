"""Lets a transaction of Rucio take its locks in the opposite order to a writer of nsync."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest.mock import patch

from sqlalchemy import text

from nsync.store.sql.lock_waits import Tries
from tests.support.databases.instances import Instance
from tests.support.waiting import wait_until

DEADLOCK_TIMEOUT_S = 1.0
ALL_ROWS = "; ".join(f"SELECT FROM {table} FOR UPDATE" for table in ("dids", "contents", "replicas", "rules"))


@contextmanager
def crossed(instance: Instance, first: str, then: str = ALL_ROWS) -> Iterator[None]:
    """Runs `first`. When the writer within the block waits or has given way, it runs `then` and
    rolls back. That fails if the writer keeps what `then` needs."""
    blocked = "SELECT 1 FROM pg_stat_activity WHERE :pid = ANY(pg_blocking_pids(pid))"

    def finish() -> None:
        try:
            wait_until(lambda: pause.called or instance.query(blocked, pid=pid), "the writer needs what is held")
            # A writer that goes on waiting has then made its one look for a deadlock.
            if not pause.called:
                time.sleep(DEADLOCK_TIMEOUT_S + 0.2)
            rucio.execute(text(then))
        finally:
            rucio.rollback()

    with (
        instance.engine.connect() as rucio,
        patch.object(Tries, "pause", autospec=True, side_effect=Tries.pause) as pause,
        patch("nsync.store.sql.lock_waits.LONG_WAIT_S", 15),
        ThreadPoolExecutor(1) as thread,
    ):
        pid = rucio.execute(text("SELECT pg_backend_pid()")).scalar()
        rucio.execute(text(first))
        finishing = thread.submit(finish)
        yield
        finishing.result()


@contextmanager
def never_free_together(cms, take, names=("d.f0", "d.f1")):
    """Lets two users take turns at two DIDs. Each ends when the other has begun, or cannot."""
    stop = threading.Event()

    def take_turns():
        with cms.engine.connect() as holder, cms.engine.connect() as waiter, ThreadPoolExecutor(1) as thread:
            name, other = names
            holder.execute(text(take.format(name)))
            until_s = time.monotonic() + 1
            begun.set()
            while not stop.wait(0.02):
                if cms.query("SELECT 1 FROM pg_locks WHERE NOT granted") or time.monotonic() > until_s:
                    until_s = time.monotonic() + 1
                    taking = thread.submit(waiter.execute, text(take.format(other)))
                    queued = "SELECT 1 FROM pg_locks WHERE NOT granted AND mode IN ('RowExclusiveLock', 'RowShareLock')"
                    wait_until(lambda: taking.done() or cms.query(queued), "the next user begins")  # noqa: B023
                    holder.commit()
                    taking.result()
                    holder, waiter, name, other = waiter, holder, other, name

    begun = threading.Event()
    with ThreadPoolExecutor(1) as users:
        running = users.submit(take_turns)
        assert begun.wait(30)
        try:
            yield
        finally:
            stop.set()
        running.result()
