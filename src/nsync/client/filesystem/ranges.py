"""Reads a file from its replicas. When one fails, the next one goes on at the same byte.

No checksum covers a part of a file. So a replica must have the right size before a part of it is
read. What is read whole is compared with its checksum.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import zlib
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from typing import IO

from nsync.client.filesystem.lookup import KnownFile
from nsync.client.reader import printable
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
                for chunk in self._chunks(place, start, end):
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
        with suppress(TransportError):
            yield from self._again(file).replicas

    def _check_size(self, file: KnownFile, place: RsePfn) -> None:
        if not self._works.get(place):
            if (last := sum(map(len, self._chunks(place, file.size - 1, file.size + 1)))) != 1:
                raise _wrong_size(file, place, is_longer=last > 1)
            self._note(place, True)

    def _copy(self, file: KnownFile, place: RsePfn, target: IO[bytes], report: Callable[[int], object]) -> None:
        count, adler32, md5 = 0, zlib.adler32(b""), hashlib.md5(usedforsecurity=False)
        for chunk in self._chunks(place, 0, file.size + 1):
            target.write(chunk)
            report(count := count + len(chunk))
            if file.adler32:
                adler32 = zlib.adler32(chunk, adler32)
            else:
                md5.update(chunk)
        if count != file.size:
            raise _wrong_size(file, place, is_longer=count > file.size)
        found, right = (f"{adler32:08x}", file.adler32.zfill(8)) if file.adler32 else (md5.hexdigest(), file.md5)
        if right and found != right.lower():
            raise ReplicaFailed(f"{place[0]}: it is damaged: its checksum is {found}, and should be {right}")

    def _chunks(self, place: RsePfn, start: int, end: int) -> Iterator[bytes]:
        with closing(self._storage.read({"rse": place[0], "pfn": place[1]}, start, end)) as chunks:
            yield from chunks

    def _note(self, place: RsePfn, works: bool) -> None:
        if len(self._works) >= NOTES_MAX:
            self._works = {}
        self._works[place] = works


def _wrong_size(file: KnownFile, place: RsePfn, is_longer: bool) -> ReplicaFailed:
    return ReplicaFailed(f"{place[0]}: it is damaged: it has {'more' if is_longer else 'fewer'} than {file.size} bytes")


def _unreadable(file: KnownFile, failures: dict[RsePfn, str]) -> OSError:
    return OSError(errno.EIO, printable(f"{file.did} cannot be read: {'; '.join(failures.values()) or file.problem}"))
