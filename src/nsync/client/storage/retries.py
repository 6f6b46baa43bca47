"""Decides when failing storage is asked again (docs/reference/client.md). The protocols send each
request once and raise; every repetition and every wait is here.

    what has failed             what follows                                        method
    a connection                two more tries at once, from the byte reached       repeat, resume
    a storage, three times      its files go to other replicas for a while          asking
    all replicas of a file      more tries, after growing pauses                    retry

The last ends according to the failure:

    StorageBusy                             when the RSE has delivered nothing for `patience_s`
    another StorageDown, or ServerError     the same, or when the file has waited for that time
    any other                               at once

The time is counted for each RSE, so a thousand files at a dead storage wait for it only once.
Repeated tries go to an RSE one at a time. So each failure takes a thread out of the parallel work,
and each success brings one back.
"""

from __future__ import annotations

import logging
import math
import os
import random
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager
from typing import NamedTuple, Optional, TypeVar

from nsync.client.storage.failures import Interrupted, ReplicaFailed, StorageBusy, StorageDown
from nsync.common.net import HttpPolicy
from nsync.errors import ConfigError

TRIES_MAX = 3
"""Limits the tries of a request without a new byte. A server may close an idle connection at any
time."""
BUSY_WAIT_S = 0.2
"""The wait between these tries for a busy storage that names none."""

FAILURES_MAX = 3
"""Limits the reads that fail in a row before a storage is avoided. One may be its file's fault."""
PAUSE_FACTOR = 10
"""How many times longer a storage is avoided than it was waited for. So one that refuses at once
is soon tried again."""
RETRY_AFTER_S_MAX = 60
"""Limits the pause that a storage can ask for. It may have meant only one file."""

VARIABLE = "NSYNC_PATIENCE"
PATIENCE_S = 120
"""The default. It outlasts a limit of requests for each minute, and the restart of a server."""
PAUSE_S_MIN, PAUSE_S_MAX = 0.25, 10
"""Limit the pause before the next try, which doubles each time."""
FORGOTTEN_S = 300
"""After this time without a failure, the next one is a new outage. It is longer than a time-out."""
WARNING_EVERY_S = 60
"""Limits the warnings about one RSE."""

log = logging.getLogger("nsync.client")

RsePfn = tuple[str, str]
"""The RSE and the PFN of a replica."""
_T = TypeVar("_T")


class _Outage(NamedTuple):
    """The times of the first and the last failure of an RSE since it delivered data."""

    first_s: float
    last_s: float


class _Pause(NamedTuple):
    """Until when a storage is avoided, and the failure that is raised meanwhile."""

    until_s: float
    cause: StorageDown


def configured_s() -> float:
    """Returns the patience that the user's environment sets. Raises ConfigError."""
    text = os.environ.get(VARIABLE) or str(PATIENCE_S)
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not seconds >= 0:
        raise ConfigError(f"{VARIABLE} is {text!r}; it should be a number of seconds, such as {PATIENCE_S}")
    return seconds


class Retries:
    """Remembers the failures of storage, and repeats what may succeed. Threads can share it.

    `patience_s` limits `retry`; None takes it from the environment. Without `backs_off`, no storage
    is ever avoided, and a busy one is asked again like one whose connection broke. That suits a
    caller who needs the answer of this very storage.
    """

    def __init__(
        self,
        patience_s: Optional[float] = None,
        now_s: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], object] = time.sleep,
        backs_off: bool = True,
    ) -> None:
        self.patience_s = configured_s() if patience_s is None else patience_s
        self._now_s, self._sleep, self._backs_off = now_s, sleep, backs_off
        self._lock = threading.Lock()
        # By storage, which is one protocol at one server:
        self._failures_in_a_row: Counter[str] = Counter()
        self._pauses: dict[str, _Pause] = {}
        # By RSE:
        self._storages: dict[str, set[str]] = defaultdict(set)
        self._outages: dict[str, _Outage] = {}
        self._turns: dict[str, threading.Lock] = {}
        self._warned_s: dict[str, float] = {}

    # ---- one request

    def repeat(self, request: Callable[[], _T], progress: Callable[[], int] = int) -> _T:
        """Returns the result of `request`, which is repeated after a broken connection. A try
        during which `progress` grows does not count. Raises ReplicaFailed."""
        tries = 0
        while True:
            before = progress()
            try:
                return request()
            except (Interrupted, StorageBusy) as failure:
                tries = 0 if progress() > before else tries + 1
                self._allow_next_try(failure, tries)

    def resume(
        self, read_from: Callable[[int], Generator[bytes, None, None]], start: int, end: Optional[int]
    ) -> Generator[bytes, None, None]:
        """Yields the bytes from `start` to `end`. After a broken connection it calls `read_from`
        again, with the offset that was reached. Raises ReplicaFailed."""
        tries = 0
        while end is None or start < end:
            try:
                with closing(read_from(start)) as chunks:
                    for chunk in chunks:
                        start += len(chunk)
                        tries = 0
                        yield chunk
                return
            except (Interrupted, StorageBusy) as failure:
                tries += 1
                self._allow_next_try(failure, tries)

    def _allow_next_try(self, failure: StorageDown, tries: int) -> None:
        """Returns when a request may be sent again, and raises if it may not."""
        if isinstance(failure, StorageBusy):
            if self._backs_off or tries >= TRIES_MAX:  # a client that backs off goes to another replica
                raise failure
            self._sleep(min(failure.retry_after_s or BUSY_WAIT_S, HttpPolicy.STORAGE.wait_s_max))
        elif tries >= TRIES_MAX:
            raise StorageDown(str(failure)) from failure  # no longer Interrupted, so no caller repeats it

    # ---- one storage

    @contextmanager
    def asking(self, rse: str, storage: str) -> Iterator[None]:
        """Surrounds one wait for a storage of an RSE, and counts its failure. While the storage is
        avoided, it raises the last failure at once, so that not each file waits for it."""
        if not self._backs_off:
            yield
            return
        began_s = self._now_s()
        with self._lock:
            self._storages[rse].add(storage)
            pause = self._pauses.get(storage)
        if pause is not None and began_s < pause.until_s:
            raise type(pause.cause)(str(pause.cause))
        try:
            yield
        except StorageDown as failure:
            self._count_failure(storage, failure, began_s)
            raise
        with self._lock:
            self._failures_in_a_row.pop(storage, None)
            self._end_pause(storage)

    def end_pauses(self, rse: str) -> None:
        """Lets the next read ask the storages of an RSE, except those that asked for a pause."""
        with self._lock:
            for storage in self._storages[rse]:
                self._end_pause(storage)

    def _end_pause(self, storage: str) -> None:
        if storage in self._pauses and not _retry_after_s(self._pauses[storage].cause):
            del self._pauses[storage]

    def _count_failure(self, storage: str, failure: StorageDown, began_s: float) -> None:
        with self._lock:
            now_s = self._now_s()
            self._failures_in_a_row[storage] += 1
            if wait_s := _retry_after_s(failure):
                self._pauses[storage] = _Pause(now_s + wait_s, failure)
            elif self._failures_in_a_row[storage] >= FAILURES_MAX:
                self._pauses[storage] = _Pause(now_s + PAUSE_FACTOR * (now_s - began_s), failure)

    # ---- one file

    def note_delivery(self, rse: str) -> None:
        """Notes that an RSE has delivered data, so that its time begins anew."""
        with self._lock:
            self._outages.pop(rse, None)

    def retry(
        self,
        failures: dict[RsePfn, ReplicaFailed],
        read: Callable[[RsePfn], _T],
        progress: Callable[[], int] = int,
    ) -> _T:
        """Calls `read` for the failed replicas of a file until it succeeds. `progress` tells how
        far the file has come. Raises ReplicaFailed; then `failures` has the last causes."""
        for (rse, _), failure in failures.items():
            self._extend_outage(rse, failure)
        pause_s, waited_s, reached = PAUSE_S_MIN, 0.0, progress()
        while replicas := self._worth_a_try(failures, waited_s):
            for rse, pfn in replicas:
                self._warn(rse, failures[rse, pfn])
            jittered_s = pause_s * random.uniform(0.75, 1)  # noqa: S311 - no secret
            self._sleep(jittered_s)
            for rse, pfn in replicas:
                with self._turns.setdefault(rse, threading.Lock()):
                    if self._is_given_up(rse):  # by a thread that had its turn before
                        continue
                    self.end_pauses(rse)  # a pause sends a file to other replicas, and this has none
                    try:
                        result = read((rse, pfn))
                    except ReplicaFailed as failure:
                        failures[rse, pfn] = failure
                        self._extend_outage(rse, failure)
                    else:
                        self.note_delivery(rse)
                        return result
            if progress() > reached:
                pause_s, waited_s, reached = PAUSE_S_MIN, 0.0, progress()
            else:
                pause_s, waited_s = min(2 * pause_s, PAUSE_S_MAX), waited_s + jittered_s
        raise ReplicaFailed("no replica can be read")

    def _worth_a_try(self, failures: dict[RsePfn, ReplicaFailed], waited_s: float) -> list[RsePfn]:
        """Returns the replicas whose retries have not ended, by the table in the header."""
        replicas = []
        for (rse, pfn), failure in failures.items():
            if not self.patience_s or not failure.is_transient or self._is_given_up(rse):
                continue
            if isinstance(failure, StorageBusy) or waited_s < self.patience_s:
                replicas.append((rse, pfn))
        return replicas

    def _is_given_up(self, rse: str) -> bool:
        outage = self._outages.get(rse)
        return outage is not None and outage.last_s - outage.first_s >= self.patience_s

    def _extend_outage(self, rse: str, failure: ReplicaFailed) -> None:
        if not failure.is_transient:
            return
        with self._lock:
            now_s = self._now_s()
            outage = self._outages.get(rse)
            if outage is None or now_s - outage.last_s > FORGOTTEN_S:
                self._outages[rse] = _Outage(now_s, now_s)
            else:
                self._outages[rse] = _Outage(outage.first_s, now_s)

    def _warn(self, rse: str, failure: ReplicaFailed) -> None:
        with self._lock:
            if self._now_s() - self._warned_s.get(rse, -math.inf) < WARNING_EVERY_S:
                return
            self._warned_s[rse] = self._now_s()
        log.warning(f"{failure}; trying again for up to {self.patience_s:g} s ({VARIABLE})")


def _retry_after_s(failure: StorageDown) -> float:
    """Returns the pause that a storage has asked for, or 0."""
    return min(failure.retry_after_s, RETRY_AFTER_S_MAX) if isinstance(failure, StorageBusy) else 0
