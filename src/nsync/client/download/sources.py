"""Offers the ways to a replica that need no account."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from functools import partial
from pathlib import Path
from typing import Optional, Union

from nsync.client.download.disk import has_checksum
from nsync.client.download.results import FileResult
from nsync.client.reader.shapes import Json
from nsync.client.storage import StorageClient, why_unreadable
from nsync.client.storage.failures import NO_CHECKSUM
from nsync.records.pfn import XROOTD_SCHEMES, scheme_of

ReplicaWay = Callable[[int], Union[Generator[bytes, None, None], Path]]
"""Stands for one way to read a replica. It yields the bytes after an offset, or returns a
temporary file with all of them. It raises ReplicaFailed."""


def of_file(replica: Json, file: Json) -> Json:
    """Returns a replica with its `file`, and with `needs_tls` if nothing else vouches for the
    bytes."""
    return {**replica, "file": file, "needs_tls": file["bytes"] > 0 and not has_checksum(file)}


def why_refused(replica: Json) -> Optional[str]:
    """Returns why a replica is not read, if its address alone shows that it lacks the TLS that it
    needs. A mounted disk needs none, and a server of root:// may have it."""
    scheme = scheme_of(replica["pfn"])
    if replica["needs_tls"] and scheme not in ("https", "davs", "file", *XROOTD_SCHEMES):
        return f"{replica['rse']}: {NO_CHECKSUM}, and its protocol is {scheme}"
    return None


class ReplicaSources:
    """Reads replicas with `StorageClient` alone. Threads can share it."""

    def __init__(self, storage: StorageClient) -> None:
        self.storage = storage

    def replicas(self, file: Json) -> Sequence[Json]:
        """Returns the replicas of a file in the order in which they are tried."""
        return [of_file(replica, file) for replica in file["replicas"]]

    def why_unreadable(self, replica: Json) -> Optional[str]:
        """Returns why this machine has no way to a replica; None if it has one."""
        return why_unreadable(replica["pfn"])

    def ways(self, replica: Json, size: Optional[int] = None) -> Sequence[ReplicaWay]:
        """Returns the ways to a replica of `size` bytes. The next is tried if storage refuses
        one."""
        return [partial(self.storage.read, replica, size=size)]

    def report(self, result: FileResult, collection: Optional[str], replica: Optional[Json], began_s: float) -> None:
        """Tells the server of a download. A reader tells nobody."""

    def close(self) -> None:
        """Closes the connections."""
        self.storage.close()
