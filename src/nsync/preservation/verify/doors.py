"""Asks for a file through one protocol: over the network, or in a mounted file system."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, Optional, Protocol

from nsync.client.storage import AccessRefused, FileAbsent, FileFacts, StorageClient, StorageDown

READ_BYTES = 1 << 20
"""Limits one read of a mounted file."""
FSTAB = Path("/etc/fstab")


class StorageDoor(Protocol):
    """Stands for one protocol of an RSE. Both methods raise ReplicaFailed."""

    def stat(self, pfn: str, algorithm: Optional[str] = None, size: int = 0) -> FileFacts:
        """Returns what the storage says of a file or a directory."""

    def read(self, pfn: str) -> Generator[bytes, None, None]:
        """Yields all bytes of a file."""


class NetworkDoor(NamedTuple):
    """Reaches an RSE by HTTP, WebDAV or XRootD."""

    client: StorageClient
    rse: str

    def stat(self, pfn: str, algorithm: Optional[str] = None, size: int = 0) -> FileFacts:
        """Returns what the storage says of a file or a directory."""
        return self.client.stat({"rse": self.rse, "pfn": pfn}, algorithm, size)

    def read(self, pfn: str) -> Generator[bytes, None, None]:
        """Yields all bytes of a file."""
        return self.client.read({"rse": self.rse, "pfn": pfn})


class FileDoor(NamedTuple):
    """Reaches an RSE that is mounted on this machine."""

    rse: str

    def stat(self, pfn: str, algorithm: Optional[str] = None, size: int = 0) -> FileFacts:
        """Returns the size of a file. A file system has no checksums."""
        with self._asking(pfn) as path:
            found = path.stat()
        return FileFacts(found.st_size if stat.S_ISREG(found.st_mode) else None, {})

    def read(self, pfn: str) -> Generator[bytes, None, None]:
        """Yields all bytes of a file: those on the disk, and not those in the kernel's cache."""
        with self._asking(pfn) as path:
            if not stat.S_ISREG(path.stat().st_mode):  # a pipe would never end
                raise StorageDown(f"{self.rse}: {path} is not a regular file")
            with path.open("rb", buffering=0) as file:
                with suppress(AttributeError, OSError):  # not every system can
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                while chunk := file.read(READ_BYTES):
                    yield chunk

    @contextmanager
    def _asking(self, pfn: str) -> Iterator[Path]:
        path = Path("/", "".join(pfn.split("/", 3)[3:]).lstrip("/"))
        try:
            try:
                yield path
            except FileNotFoundError:
                if why := why_unmounted(path, FSTAB):
                    raise StorageDown(f"{self.rse}: {why}") from None
                raise FileAbsent(f"{self.rse}: {path} does not exist") from None
        except OSError as error:
            kind = AccessRefused if isinstance(error, PermissionError) else StorageDown
            raise kind(f"{self.rse}: {path} cannot be read ({error.strerror})") from error


def why_unmounted(path: Path, fstab: Path) -> Optional[str]:
    """Returns why the file system of an absent path seems not to be mounted; None if it is."""
    there = next(one for one in (path, *path.parents) if os.path.lexists(one))
    if not there.exists():
        return f"the link {there} leads nowhere; is its file system mounted?"
    listed = _mount_points(fstab)
    for folder in (real := there.resolve(), *real.parents):
        if str(folder) in listed and not os.path.ismount(folder):
            return f"{folder} is in {fstab}, and is not mounted"
    if there == path.parent or os.path.ismount(real):
        return None
    with os.scandir(there) as entries:
        return None if any(entries) else f"{there} is empty, as if its file system were not mounted"


def _mount_points(fstab: Path) -> set[str]:
    try:
        rows = [line.split() for line in fstab.read_text(encoding="utf-8", errors="replace").splitlines()]
    except OSError:
        return set()
    whole = (row for row in rows if len(row) > 3 and row[0][0] != "#" and not re.search(r"\br?bind\b", row[3]))
    return {row[1].replace("\\040", " ").rstrip("/") for row in whole}  # `ismount` may not see a bind mount
