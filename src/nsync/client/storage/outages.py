"""Remembers which storages do not answer, so that none is waited for once for each file."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from nsync.client.storage.failures import StorageDown

FAILURES_MAX = 3
"""Limits the reads that fail in a row before a storage is left alone. One may be its file's fault.
"""
PAUSE_FACTOR = 10
"""How many times longer a storage is left alone than it was waited for. So one that refuses at
once is soon tried again."""


class Outages:
    """Counts the failures of each storage since its last answer. Threads can share it."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s, self._lock = now_s, threading.Lock()
        self._failures: Counter[str] = Counter()
        self._paused: dict[str, tuple[float, str]] = {}

    @contextmanager
    def waiting_for(self, storage: str) -> Iterator[None]:
        """Surrounds one wait for a storage. Raises StorageDown at once while it is left alone."""
        until_s, why = self._paused.get(storage, (0.0, ""))
        if (began_s := self._now_s()) < until_s:
            raise StorageDown(why)
        try:
            yield
        except StorageDown as error:
            with self._lock:
                self._failures[storage] += 1
                if self._failures[storage] >= FAILURES_MAX:
                    now_s = self._now_s()
                    self._paused[storage] = (now_s + PAUSE_FACTOR * (now_s - began_s), str(error))
            raise
        with self._lock:
            self._failures.pop(storage, None)
            self._paused.pop(storage, None)
