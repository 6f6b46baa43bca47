"""Collects ranges of a file from whatever a storage sends, and keeps files open between reads."""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple, Protocol

from nsync.client.storage.failures import ReplicaFailed

IDLE_FILES_MAX = 16
"""Limits the open files that nobody reads. Each holds a slot of its server, and XRootD closes them
one after the other when the process ends."""


class ByteRange(NamedTuple):
    """Names the bytes from `start` up to, but without, `end`."""

    start: int
    end: int


class WantedRanges:
    """Holds what has come of some ranges. Those that touch are joined, and each is filled from its
    beginning. Threads can share it."""

    def __init__(self, ranges: Iterable[ByteRange]) -> None:
        self.moved_bytes = 0
        """All bytes that storage has sent, also those that nobody wanted."""
        self._lock = threading.Lock()
        self._ranges = _joined(ranges)
        self._ends = [end for _, end in self._ranges]
        self._buffers = [bytearray() for _ in self._ranges]

    def add(self, offset: int, data: bytes) -> None:
        """Takes bytes that begin at `offset` in the file, and keeps those that continue a range."""
        with self._lock:
            self.moved_bytes += len(data)
            for index in range(bisect_right(self._ends, offset), len(self._ranges)):
                (start, end), buffer = self._ranges[index], self._buffers[index]
                if start >= offset + len(data):
                    break
                reached = start + len(buffer)
                if reached >= offset:
                    buffer += data[reached - offset : end - offset]

    def missing(self) -> list[ByteRange]:
        """Returns what has not come yet, in the order of the file."""
        rests = (ByteRange(start + len(buffer), end) for (start, end), buffer in zip(self._ranges, self._buffers))
        return [rest for rest in rests if rest.start < rest.end]

    def filled_bytes(self) -> int:
        """Returns how many of the wanted bytes have come."""
        return sum(map(len, self._buffers))

    def bytes_of(self, wanted: ByteRange) -> bytes:
        """Returns one of the ranges, once nothing is missing."""
        index = bisect_right(self._ends, wanted.start)
        offset = self._ranges[index].start
        return bytes(memoryview(self._buffers[index])[wanted.start - offset : wanted.end - offset])


class RemoteFile(Protocol):
    """Stands for a replica that opens itself at its first read. Threads can share it."""

    def fill(self, wanted: WantedRanges) -> None:
        """Fetches what is missing. Raises ReplicaFailed, also if the replica has the wrong size."""

    def close(self) -> None:
        """Frees what the server holds for this file."""


class OpenFiles:
    """Keeps the files that were read last. Threads can share it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._files: dict[Hashable, RemoteFile] = {}
        """The file that was used last comes last."""
        self._readers: Counter[Hashable] = Counter()

    @contextmanager
    def using(self, key: Hashable, new: RemoteFile) -> Iterator[RemoteFile]:
        """Provides the file that is cached under `key`, or else `new`. It stays open meanwhile."""
        with self._lock:
            file = self._files[key] = self._files.pop(key, new)
            self._readers[key] += 1
        try:
            yield file
        finally:
            with self._lock:
                self._readers[key] -= 1
            for idle in self._take_idle(keep=IDLE_FILES_MAX):
                threading.Thread(target=idle.close).start()  # closing takes a round trip

    def close(self) -> None:
        """Closes all files that nobody reads."""
        for idle in self._take_idle(keep=0):
            idle.close()

    def _take_idle(self, keep: int) -> list[RemoteFile]:
        with self._lock:
            newest_first = [key for key in reversed(self._files) if not self._readers[key]]
            taken = []
            for key in newest_first[keep:]:
                del self._readers[key]
                taken.append(self._files.pop(key))
            return taken


def check_size(told_size: int, size: int) -> None:
    """Raises ReplicaFailed unless a replica has the `size` of its file."""
    if told_size != size:
        raise ReplicaFailed(f"it is damaged: it has {'more' if told_size > size else 'fewer'} than {size} bytes")


def _joined(ranges: Iterable[ByteRange]) -> list[ByteRange]:
    joined: list[ByteRange] = []
    for start, end in sorted(ranges):
        if joined and start <= joined[-1].end:
            joined[-1] = ByteRange(joined[-1].start, max(end, joined[-1].end))
        else:
            joined.append(ByteRange(start, end))
    return joined
