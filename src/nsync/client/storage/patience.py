"""Tries replicas again when all replicas of a file have failed (docs/user/downloading.md).

    the failure                             is tried again until
    StorageBusy                             the RSE has delivered nothing for the time of patience
    another StorageDown, or ServerError     the same, or the file has waited for that time
    any other                               never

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
from collections.abc import Callable
from typing import NamedTuple, Optional, TypeVar

from nsync.client.storage.failures import ReplicaFailed, StorageBusy
from nsync.errors import ConfigError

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
"""Stands for the RSE and the PFN of a replica."""
_T = TypeVar("_T")


class _Failing(NamedTuple):
    """Holds the times of the first and the last failure of an RSE since it delivered data."""

    first_s: float
    last_s: float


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


class Patience:
    """Waits for failing storage for `seconds`. Threads can share it."""

    def __init__(
        self,
        seconds: Optional[float] = None,
        now_s: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], object] = time.sleep,
    ) -> None:
        self.seconds = configured_s() if seconds is None else seconds
        self._now_s, self._sleep = now_s, sleep
        self._lock = threading.Lock()
        self._failing: dict[str, _Failing] = {}
        self._turns: dict[str, threading.Lock] = {}
        self._warned_s: dict[str, float] = {}

    def note_delivery(self, rse: str) -> None:
        """Notes that an RSE has delivered data, so that its time begins anew."""
        with self._lock:
            self._failing.pop(rse, None)

    def retry(
        self,
        failures: dict[RsePfn, ReplicaFailed],
        read: Callable[[RsePfn], _T],
        position: Callable[[], int] = int,
    ) -> _T:
        """Calls `read` for the failed replicas of a file until it succeeds. `position` tells how
        far the file has come. Raises ReplicaFailed; then `failures` has the last causes."""
        for (rse, _), failure in failures.items():
            self._note_failure(rse, failure)
        pause_s, waited_s, reached = PAUSE_S_MIN, 0.0, position()
        while places := [place for place in failures if self._has_hope(place, failures[place], waited_s)]:
            for place in places:
                self._warn(place, failures[place])
            jittered_s = pause_s * random.uniform(0.75, 1)  # noqa: S311 - no secret
            self._sleep(jittered_s)
            for place in places:
                rse, _ = place
                with self._turns.setdefault(rse, threading.Lock()):
                    if self._is_given_up(rse):  # by a thread that had its turn before
                        continue
                    try:
                        result = read(place)
                    except ReplicaFailed as error:
                        failures[place] = error
                        self._note_failure(rse, error)
                    else:
                        self.note_delivery(rse)
                        return result
            if position() > reached:
                pause_s, waited_s, reached = PAUSE_S_MIN, 0.0, position()
            else:
                pause_s, waited_s = min(2 * pause_s, PAUSE_S_MAX), waited_s + jittered_s
        raise ReplicaFailed("no replica can be read")

    def _has_hope(self, place: RsePfn, failure: ReplicaFailed, waited_s: float) -> bool:
        rse, _ = place
        if not self.seconds or not failure.is_transient or self._is_given_up(rse):
            return False
        return isinstance(failure, StorageBusy) or waited_s < self.seconds

    def _is_given_up(self, rse: str) -> bool:
        failing = self._failing.get(rse)
        return failing is not None and failing.last_s - failing.first_s >= self.seconds

    def _note_failure(self, rse: str, failure: ReplicaFailed) -> None:
        if not failure.is_transient:
            return
        with self._lock:
            now_s = self._now_s()
            before = self._failing.get(rse)
            if before is None or now_s - before.last_s > FORGOTTEN_S:
                self._failing[rse] = _Failing(now_s, now_s)
            else:
                self._failing[rse] = _Failing(before.first_s, now_s)

    def _warn(self, place: RsePfn, failure: ReplicaFailed) -> None:
        rse, _ = place
        with self._lock:
            if self._now_s() - self._warned_s.get(rse, -math.inf) < WARNING_EVERY_S:
                return
            self._warned_s[rse] = self._now_s()
        log.warning(f"{failure}; trying again for up to {self.seconds:g} s ({VARIABLE})")
