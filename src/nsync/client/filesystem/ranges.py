"""Reads a file from its replicas. When one fails, the next one goes on at the same byte.

No checksum covers a part of a file. So a replica must have the right size before a part of it is
read. What is read whole is compared with its checksums.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from typing import IO, Optional

from nsync.client.filesystem.lookup import KnownFile
from nsync.client.reader import DataNotFound, printable
from nsync.client.storage import ReplicaFailed, StorageClient
from nsync.errors import TransportError

NOTES_MAX = 10_000
"""Limits the replicas of which it is remembered that they have the right size, or have failed."""

log = logging.getLogger("nsync.client")

RsePfn = tuple[str, str]
"""Stands for the RSE and the PFN of a replica."""


class RangeReader:
    """Reads files. `again` asks for the replicas of a file anew. Threads can share it."""

    def __init__(self, storage: StorageClient, again: Callable[[KnownFile], KnownFile]) -> None:
        self._storage, self._again = storage, again
        self._works: dict[RsePfn, bool] = {}

    def part(self, file: KnownFile, start: int, end: int) -> bytes:
        """Returns a range that lies within a file. Raises OSError if no replica gives it."""
        failures: dict[RsePfn, str] = {}
        chunks = []
        for place in self._places(file, failures):
            try:
                self._check_size(file, place)
                for chunk in self._chunks(place, start, end, file.size):
                    chunks.append(chunk)
                    start += len(chunk)
                if start < end:
                    raise ReplicaFailed(f"{place[0]}: it ends at byte {start} of {file.size}")
                return b"".join(chunks)
            except ReplicaFailed as error:
                failures[place] = str(error)
        raise _unreadable(file, failures)

    def whole(self, file: KnownFile, target: IO[bytes], report: Callable[[int], object] = lambda count: None) -> None:
        """Writes a file into an empty `target`, which can seek. `report` gets its size so far.
        Raises OSError if no replica has the right bytes."""
        failures: dict[RsePfn, str] = {}
        for place in self._places(file, failures):
            try:
                return self._copy(file, place, target, report)
            except ReplicaFailed as error:
                failures[place] = str(error)
                target.seek(0)
                target.truncate()
        raise _unreadable(file, failures)

    def damaged(self, file: KnownFile, difference: str) -> OSError:
        """Returns the error for parts that do not add up to their file. The replica that is in use
        comes last from now on."""
        used = next((place for place in file.replicas if self._works.get(place)), None)
        if used is not None:
            self._note(used, False)
        advice = "discard it, also from a cache, and use get() or simplecache, which try each replica"
        return OSError(errno.EIO, printable(f"what was read of {file.did} is damaged: {difference}; {advice}"))

    def _places(self, file: KnownFile, failures: dict[RsePfn, str]) -> Iterator[RsePfn]:
        """Yields the replicas until none is left, then those that the file has got meanwhile. One
        that has failed before comes last."""
        for place in self._candidates(file):
            if place in failures:
                continue
            if failures:
                log.warning(printable(f"{file.did}: {[*failures.values()][-1]}; going on at {place[0]}"))
            yield place
            self._note(place, False)

    def _candidates(self, file: KnownFile) -> Iterator[RsePfn]:
        yield from sorted(file.replicas, key=lambda place: not self._works.get(place, True))
        with suppress(TransportError, DataNotFound):  # the file was listed, so the replicas are the cause
            yield from self._again(file).replicas

    def _check_size(self, file: KnownFile, place: RsePfn) -> None:
        if not self._works.get(place):
            if (last := sum(map(len, self._chunks(place, file.size - 1, file.size + 1)))) != 1:
                raise ReplicaFailed(
                    f"{place[0]}: it is damaged: it has {'more' if last else 'fewer'} than {file.size} bytes"
                )
            self._note(place, True)

    def _copy(self, file: KnownFile, place: RsePfn, target: IO[bytes], report: Callable[[int], object]) -> None:
        checksum = file.checksum()
        for chunk in self._chunks(place, 0, file.size + 1):
            target.write(chunk)
            checksum.add(chunk)
            report(checksum.size)
        if difference := checksum.difference():
            raise ReplicaFailed(f"{place[0]}: it is damaged: {difference}")

    def _chunks(self, place: RsePfn, start: int, end: int, size: Optional[int] = None) -> Iterator[bytes]:
        with closing(self._storage.read({"rse": place[0], "pfn": place[1]}, start, end, size)) as chunks:
            yield from chunks

    def _note(self, place: RsePfn, works: bool) -> None:
        if len(self._works) >= NOTES_MAX:
            self._works = {}
        self._works[place] = works


def _unreadable(file: KnownFile, failures: dict[RsePfn, str]) -> OSError:
    return OSError(errno.EIO, printable(f"{file.did} cannot be read: {'; '.join(failures.values()) or file.problem}"))
