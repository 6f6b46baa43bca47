"""Remembers which storages do not answer, so that none is waited for once for each file."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from nsync.client.storage.failures import StorageBusy, StorageDown

FAILURES_MAX = 3
"""Limits the reads that fail in a row before a storage is left alone. One may be its file's fault.
"""
PAUSE_FACTOR = 10
"""How many times longer a storage is left alone than it was waited for. So one that refuses at
once is soon tried again."""
RETRY_AFTER_S_MAX = 60
"""Limits the pause that a storage can ask for. It may have meant only one file."""


class _Pause(NamedTuple):
    until_s: float
    cause: StorageDown


class Outages:
    """Counts the failures of each storage since its last answer. Threads can share it."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s, self._lock = now_s, threading.Lock()
        self._failures: Counter[str] = Counter()
        self._paused: dict[str, _Pause] = {}

    @contextmanager
    def waiting_for(self, storage: str) -> Iterator[None]:
        """Surrounds one wait for a storage. Raises StorageDown at once while it is left alone."""
        began_s, pause = self._now_s(), self._paused.get(storage)
        if pause is not None and began_s < pause.until_s:
            raise type(pause.cause)(str(pause.cause))
        try:
            yield
        except StorageDown as error:
            self._note_failure(storage, error, began_s)
            raise
        with self._lock:
            self._failures.pop(storage, None)
        self.end_pause(storage)

    def end_pause(self, storage: str) -> None:
        """Lets the next read ask a storage, unless the storage itself has asked for the pause."""
        with self._lock:
            if storage in self._paused and not _retry_after_s(self._paused[storage].cause):
                del self._paused[storage]

    def _note_failure(self, storage: str, error: StorageDown, began_s: float) -> None:
        with self._lock:
            now_s = self._now_s()
            self._failures[storage] += 1
            if wait_s := _retry_after_s(error):
                self._paused[storage] = _Pause(now_s + wait_s, error)
            elif self._failures[storage] >= FAILURES_MAX:
                self._paused[storage] = _Pause(now_s + PAUSE_FACTOR * (now_s - began_s), error)


def _retry_after_s(error: StorageDown) -> float:
    return min(error.retry_after_s, RETRY_AFTER_S_MAX) if isinstance(error, StorageBusy) else 0
