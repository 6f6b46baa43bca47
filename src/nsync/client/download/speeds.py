"""Measures how fast each RSE sends a file, to leave a slow replica for a faster one."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence

from nsync.client.reader.shapes import Json
from nsync.client.storage import ReplicaFailed
from nsync.common.wording import size

SAMPLE_S = 5
"""How long an RSE sends for one measurement. A far connection needs seconds to reach its speed."""
FILE_BYTES_MIN = 1 << 17
"""Smaller files are not measured, since their time is that of the request."""
SLOW_BYTES_PER_S = 2_000_000
"""Below this speed, an RSE that has not been measured is worth a try."""
FASTER_FACTOR = 3
"""How much faster another RSE must be. If the reader's own line is the limit, none is."""


class ReplicaSlow(ReplicaFailed):
    """Reports a replica that was left for one that may be faster. Come back if the others fail."""


class RseSpeeds:
    """Holds the last measured speed of each RSE. Threads can share it."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s, self._lock = now_s, threading.Lock()
        self._bytes_per_s: dict[str, float] = {}
        self._unfinished: dict[str, tuple[int, float]] = {}
        """The bytes and seconds of each RSE since its last measurement."""

    def best(self, replicas: Sequence[Json]) -> Json:
        """Returns the first replica that would not be left for another one."""
        rses = [replica["rse"] for replica in replicas]
        with self._lock:
            return next(replica for replica in replicas if not self._is_slow(replica["rse"], rses))

    def add(self, rse: str, count: int, seconds: float) -> None:
        """Notes that an RSE has sent `count` bytes in some seconds."""
        with self._lock:
            count_before, seconds_before = self._unfinished.pop(rse, (0, 0.0))
            count, seconds = count + count_before, seconds + seconds_before
            if seconds > SAMPLE_S:
                self._bytes_per_s[rse] = count / seconds
            else:
                self._unfinished[rse] = (count, seconds)

    def watched(self, chunks: Iterator[bytes], bytes_left: int, rse: str, others: Sequence[str]) -> Iterator[bytes]:
        """Passes the rest of a file on. Raises ReplicaSlow if one of the `others` should go on."""
        if bytes_left < FILE_BYTES_MIN:
            yield from chunks
            return
        asked_s = self._now_s()
        for chunk in chunks:
            self.add(rse, len(chunk), self._now_s() - asked_s)
            yield chunk
            bytes_left -= len(chunk)
            if self._is_slow(rse, others) and bytes_left > SAMPLE_S * self._bytes_per_s[rse]:
                raise ReplicaSlow(f"{rse}: it sends only {size(int(self._bytes_per_s[rse]))}/s")
            asked_s = self._now_s()  # the time of the reader's own disk does not count

    def _is_slow(self, rse: str, others: Sequence[str]) -> bool:
        speed = self._bytes_per_s.get(rse)
        if speed is None:
            return False
        if speed < SLOW_BYTES_PER_S and any(other not in self._bytes_per_s for other in others):
            return True
        return any(self._bytes_per_s.get(other, 0) > FASTER_FACTOR * speed for other in others)
