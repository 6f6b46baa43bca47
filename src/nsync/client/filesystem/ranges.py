"""Reads a file from its replicas. When one fails, the next one goes on at the same byte.

No checksum covers a part of a file. So a replica must have the right size before a part of it is
read. What is read whole is compared with its checksums.

uproot asks for hundreds of ranges at once, and nsync requests them together itself. fsspec-xrootd
0.5 raises `OSError` for every failure, which is too vague for a failover, and drops TLS from
`roots://`. fsspec's HTTP file system repeats the redirect for each range, and lacks nsync's rules
for tokens and certificates. Files of a storage without ranges are not cached, since that could fill
the disk; a warning suggests `simplecache::`.
"""

from __future__ import annotations

import errno
import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from typing import IO

from nsync.client.filesystem.lookup import KnownFile
from nsync.client.reader import DataNotFound
from nsync.client.storage import ReplicaFailed, StorageClient
from nsync.client.storage.ranges import ByteRange, WantedRanges
from nsync.client.storage.retries import RsePfn
from nsync.common.wording import printable
from nsync.errors import TransportError

NOTES_MAX = 10_000
"""Limits the replicas and the files of which something is remembered."""
WARNING_BYTES_MIN = 1 << 20
"""Sets how many bytes of a file are moved without a warning, however small the file is."""

log = logging.getLogger("nsync.client")


class RangeReader:
    """Reads files. `again` asks for the replicas of a file anew. Threads can share it."""

    def __init__(self, storage: StorageClient, again: Callable[[KnownFile], KnownFile]) -> None:
        self._storage, self._again = storage, again
        self._lock = threading.Lock()
        self._works: dict[RsePfn, bool] = {}
        self._moved_bytes: dict[str, int] = {}

    def parts(self, file: KnownFile, ranges: Sequence[ByteRange]) -> list[bytes]:
        """Returns ranges that lie within a file, and are not empty. Raises OSError if the replicas
        do not give them."""
        wanted = WantedRanges(ranges)

        def fetch(replica: RsePfn) -> None:
            self._storage.read_ranges(_as_json(replica, file), wanted, file.size)

        self._from_any_replica(file, fetch, wanted.filled_bytes)
        self._count_moved(file, wanted.moved_bytes)
        return list(map(wanted.bytes_of, ranges))

    def whole(self, file: KnownFile, target: IO[bytes], report: Callable[[int], object] = lambda count: None) -> None:
        """Writes a file into `target`, which can seek. `report` gets its size so far. Raises
        OSError if no replica has the right bytes."""
        self._from_any_replica(file, lambda replica: self._copy(file, replica, target, report))

    def damaged(self, file: KnownFile, difference: str) -> OSError:
        """Returns the error for parts that do not add up to their file. The replica that is in use
        comes last from now on."""
        used = next((replica for replica in file.replicas if self._works.get(replica)), None)
        if used is not None:
            self._note(used, False)
        advice = "discard them, also from a cache, and use get() or simplecache, which try each replica"
        return OSError(errno.EIO, printable(f"the data read from {file.did} are damaged: {difference}; {advice}"))

    def _from_any_replica(
        self, file: KnownFile, read: Callable[[RsePfn], None], progress: Callable[[], int] = int
    ) -> None:
        """Calls `read` for one replica after the other, until it succeeds. Only when all have
        failed does it wait and try them again. Raises OSError."""
        failures: dict[RsePfn, ReplicaFailed] = {}

        def read_and_note(replica: RsePfn) -> None:
            read(replica)
            self._note(replica, True)
            rse, _ = replica
            self._storage.retries.note_delivery(rse)

        for replica in self._candidates(file):
            if replica in failures:
                continue
            if failures:
                rse, _ = replica
                last_failure = next(reversed(failures.values()))
                log.warning(printable(f"{file.did}: {last_failure}; continuing at {rse}"))
            try:
                return read_and_note(replica)
            except ReplicaFailed as error:
                failures[replica] = error
                self._note(replica, False)
        try:
            self._storage.retries.retry(failures, read_and_note, progress)
        except ReplicaFailed:
            causes = "; ".join(map(str, failures.values())) or file.problem
            raise OSError(errno.EIO, printable(f"{file.did} cannot be read: {causes}")) from None

    def _candidates(self, file: KnownFile) -> Iterator[RsePfn]:
        """Yields the replicas, those that have failed before last. Then it asks for new ones."""
        yield from sorted(file.replicas, key=lambda replica: not self._works.get(replica, True))
        with suppress(TransportError, DataNotFound):  # the file was listed, so the replicas are the cause
            yield from self._again(file).replicas

    def _copy(self, file: KnownFile, replica: RsePfn, target: IO[bytes], report: Callable[[int], object]) -> None:
        target.seek(0)
        target.truncate()
        checksum = file.checksum()
        with closing(self._storage.read(_as_json(replica, file), 0, file.size + 1, file.size)) as chunks:
            for chunk in chunks:
                target.write(chunk)
                checksum.add(chunk)
                report(checksum.size)
        if difference := checksum.difference():
            rse, _ = replica
            raise ReplicaFailed(f"{rse}: it is damaged: {difference}")

    def _count_moved(self, file: KnownFile, moved_bytes: int) -> None:
        """Warns once when the parts of a file have cost more than two copies of it."""
        with self._lock:
            if len(self._moved_bytes) >= NOTES_MAX:
                self._moved_bytes = {}
            before = self._moved_bytes.get(file.did, 0)
            self._moved_bytes[file.did] = before + moved_bytes
        if before <= max(2 * file.size, WARNING_BYTES_MIN) < before + moved_bytes:
            log.warning(
                f"reading parts of {printable(file.did)} has transferred more than twice its size: they are read"
                " repeatedly, its storage does not support range requests, or root:// is read without 'pip install"
                " xrootd'. To fetch it once, write simplecache:: before nsync://"
            )

    def _note(self, replica: RsePfn, works: bool) -> None:
        if len(self._works) >= NOTES_MAX:
            self._works = {}
        self._works[replica] = works


def _as_json(replica: RsePfn, file: KnownFile) -> dict[str, object]:
    rse, pfn = replica
    return {"rse": rse, "pfn": pfn, "needs_tls": file.size > 0 and not file.checksum().expected.checksums}
