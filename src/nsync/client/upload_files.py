"""Finds the files of an upload, and gives each its name (docs/user/uploading.md).

A file that is named gets its own name. A file in a folder gets the name of the folder, and its path
from there: `/data/run1` gives `run1/raw/a.root`.
"""

# A Path takes ten times the memory of a text, and `resolve` would follow links.
# ruff: noqa: PTH100, PTH110, PTH114, PTH116, PTH118, PTH119, PTH123, PTH208

from __future__ import annotations

import errno
import hashlib
import os
import stat
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Callable, NamedTuple, Optional, Union

from rucio.common.exception import InvalidObject

from nsync.errors import NsyncError, some_of

FILES_MAX = 100_000
"""Limits the files of an upload. The server registers them in one transaction."""
READ_BYTES = 1 << 20
"""How much of a file is in memory at a time."""

OnSkipped = Callable[[str, str], object]
"""A function that gets the path and the kind of what an upload leaves out."""


class UploadRefused(NsyncError, InvalidObject):  # type: ignore[misc]  # Rucio has no types
    """Reports files that cannot be uploaded as they are."""

    def __str__(self) -> str:
        return str(self.args[0])


class FileToUpload(NamedTuple):
    """Holds a file as it was found."""

    name: str
    path: str
    bytes: int
    changed_ns: int

    def checksums(self) -> dict[str, Any]:
        """Returns the checksums that Rucio keeps. Reads the whole file, once."""
        adler32, md5 = zlib.adler32(b""), hashlib.md5(usedforsecurity=False)
        with open(self.path, "rb") as file:
            while chunk := file.read(READ_BYTES):
                adler32 = zlib.adler32(chunk, adler32)
                md5.update(chunk)
        self.check_unchanged()
        return {"adler32": f"{adler32:08x}", "md5": md5.hexdigest()}

    def check_unchanged(self) -> None:
        """Raises UploadRefused if the file was written since it was found."""
        now = os.stat(self.path)
        if (now.st_size, now.st_mtime_ns) != (self.bytes, self.changed_ns):
            raise UploadRefused(f"{self.path!r} has changed during the upload; run it again when the file is complete")


def find(paths: Iterable[Union[str, Path]], on_skipped: Optional[OnSkipped]) -> list[FileToUpload]:
    """Returns the files, ordered by name. Reads none of them. Raises UploadRefused or OSError.

    `on_skipped` gets the path and the kind of what Rucio cannot store. Without it, that is refused.
    """
    by_name: dict[str, FileToUpload] = {}
    unfit: list[tuple[str, str]] = []
    for path in map(str, paths):
        os.stat(path)  # what is named must exist
        for file in _walk(path, unfit):
            if (other := by_name.setdefault(file.name, file)) is not file:
                raise UploadRefused(
                    f"{other.path!r} and {file.path!r} would both be named {file.name!r}; upload a folder above them"
                )
            if len(by_name) > FILES_MAX:
                raise UploadRefused(f"these are more than {FILES_MAX} files; split them into several uploads")
    if on_skipped is not None:
        for entry in unfit:
            on_skipped(*entry)
    elif unfit:
        examples = some_of([f"{path!r} ({kind})" for path, kind in unfit])
        raise UploadRefused(f"Rucio cannot store {examples}; --skip uploads the rest")
    if not by_name:
        raise UploadRefused("there is no file to upload")
    return sorted(by_name.values())


def name_of(path: Union[str, Path]) -> str:
    """Returns the name that a named file or folder has in Rucio."""
    return os.path.basename(os.path.abspath(path))


def _walk(top: str, unfit: list[tuple[str, str]]) -> Iterator[FileToUpload]:
    """Yields the files at and below a path, and adds all else to `unfit`."""
    waiting = [(top, name_of(top))]
    while waiting:
        path, name = waiting.pop()
        is_link = os.path.islink(path)
        if is_link and not os.path.exists(path):
            unfit.append((path, "broken link"))
        elif stat.S_ISREG((status := os.stat(path)).st_mode):
            if not os.access(path, os.R_OK):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
            yield FileToUpload(name, path, status.st_size, status.st_mtime_ns)
        elif not stat.S_ISDIR(status.st_mode):
            unfit.append((path, "special file"))
        elif is_link and path != top:  # it may lead in a circle, or to a whole other disk
            unfit.append((path, "link to a folder"))
        elif inner := sorted(os.listdir(path), reverse=True):
            waiting += [(os.path.join(path, child), f"{name}/{child}") for child in inner]
        else:
            unfit.append((path, "empty folder"))
