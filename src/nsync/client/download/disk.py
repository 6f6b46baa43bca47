"""Compares local files with their checksums, and writes new ones only within one folder."""

from __future__ import annotations

import errno
import filecmp
import os
import shutil
import sys
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import count
from pathlib import Path
from typing import BinaryIO, Optional

from nsync.client.download.results import NotFetched
from nsync.client.local_names import FILE_BYTES_MAX
from nsync.client.reader.shapes import Json
from nsync.client.storage.checksums import ExpectedFile, RunningChecksum

READ_BYTES = 1 << 20
"""Limits one read of a local file."""
LARGE_BYTES = 1 << 24
"""From which size on a second thread writes and sums up a file while more of it is received.
That takes a third less time."""
WAITING_CHUNKS_MAX = 8
"""Limits the chunks that wait for this thread."""
FULL = (errno.ENOSPC, errno.EDQUOT)
"""The errors after which no other file would fit either."""

OnBytes = Callable[[int], None]
"""Stands for a function that is told how many bytes of a file are here. It may raise to stop."""


def has_checksum(listed: Json) -> bool:
    """Tells whether the bytes of a file can be verified. Those of an empty one always can."""
    return listed["bytes"] == 0 or bool(_checksum(listed).expected.checksums)


def chunks_of(path: Path) -> Iterator[bytes]:
    """Yields the bytes of a local file."""
    with path.open("rb") as file:
        yield from iter(partial(file.read, READ_BYTES), b"")


def difference(path: Path, listed: Json, on_bytes: OnBytes) -> Optional[str]:
    """Returns how a local file differs from the listed one; None if it does not."""
    checksum = _checksum(listed)
    if (size := path.stat().st_size) != listed["bytes"]:
        checksum.size = size
    else:
        for chunk in chunks_of(path):
            checksum.add(chunk)
            on_bytes(checksum.size)
    return checksum.difference()


def make_room(folder: Path, path: Path) -> None:
    """Makes the folders for a file. Raises NotFetched if a link leads them out of `folder`."""
    if not Path(os.path.realpath(path.parent)).is_relative_to(os.path.realpath(folder)):
        raise NotFetched("local", f"a symbolic link leads {path.parent} out of {folder}; remove it, or use --dir")
    if path.is_dir():
        raise NotFetched("local", f"{path} is a folder; move it away")
    path.parent.mkdir(parents=True, exist_ok=True)


def install(source: Path, path: Path) -> Optional[Path]:
    """Gives a complete file its name. What had this name may be the user's own work, so it is
    renamed, and its new path is returned, unless it has the same bytes."""
    backup = None
    if path.is_file() and filecmp.cmp(source, path, shallow=False):
        path.unlink()
    elif os.path.lexists(path):
        stem = os.fsencode(path.name)[: FILE_BYTES_MAX - len(".old")].decode(errors="ignore")
        names = (path.with_name(f"{stem}.old{number or ''}") for number in count())
        backup = next(name for name in names if not os.path.lexists(name))
        path.rename(backup)
    if source.parent == path.parent:
        source.rename(path)  # `move` would copy a file that Windows refuses to rename
    else:
        shutil.move(source, path)
    return backup


class PartFile:
    """Collects the bytes of a file, and goes on after those of an earlier download. It is locked,
    so two downloads into one folder do not mix their bytes."""

    def __init__(self, path: Path, listed: Json, on_bytes: OnBytes) -> None:
        self.path, self._listed, self._on_bytes = path, listed, on_bytes
        self.checksum = _checksum(listed)

    def __enter__(self) -> PartFile:
        self._file = _locked(self.path)
        try:
            if has_checksum(self._listed) and os.fstat(self._file.fileno()).st_size <= self._listed["bytes"]:
                for chunk in iter(partial(self._file.read, READ_BYTES), b""):
                    self._count(chunk)
            else:
                self.clear()
        except BaseException:
            self._file.close()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        with closing(self._file):
            if not self.checksum.size and not self._file.closed and _is_at(self._file, self.path):
                self._allow_moving()
                self.path.unlink()

    def install(self, path: Path) -> Optional[Path]:
        """Gives the complete part its name, as `install` does."""
        os.close(os.dup(self._file.fileno()))  # a network file system keeps errors back until a close
        self._allow_moving()
        return install(self.path, path)

    def _allow_moving(self) -> None:
        """Closes the file on Windows, which renames and removes no open file. For the same reason,
        it cannot be taken from another download that opens it meanwhile."""
        if sys.platform == "win32":
            self._file.close()

    def extend(self, chunks: Iterator[bytes]) -> None:
        """Writes the next bytes, until they end or are more than the file has. What was received
        before an error is written too."""
        chunks = _until_beyond(chunks, self._listed["bytes"] - self.checksum.size)
        if self._listed["bytes"] < LARGE_BYTES:  # a second thread would not pay
            for chunk in chunks:
                self.append(chunk)
            return
        waiting: deque[Future[None]] = deque()
        with ThreadPoolExecutor(1) as writer:
            try:
                for chunk in chunks:
                    waiting.append(writer.submit(self._append_after, waiting[-1] if waiting else None, chunk))
                    if len(waiting) > WAITING_CHUNKS_MAX:
                        waiting.popleft().result()
            finally:
                if waiting:
                    waiting[-1].result()

    def _append_after(self, before: Optional[Future[None]], chunk: bytes) -> None:
        if before is not None:
            before.result()  # nothing is written behind a gap
        self.append(chunk)

    def append(self, chunk: bytes) -> None:
        """Writes the next bytes."""
        rest = memoryview(chunk)
        while rest:
            rest = rest[self._file.write(rest) :]
        self._count(chunk)

    def clear(self) -> None:
        """Drops all bytes."""
        self._file.seek(0)
        self._file.truncate()
        self.checksum = _checksum(self._listed)

    def _count(self, chunk: bytes) -> None:
        self.checksum.add(chunk)
        self._on_bytes(self.checksum.size)


def _checksum(listed: Json) -> RunningChecksum:
    return RunningChecksum(ExpectedFile.of(listed["bytes"], listed["adler32"], listed["md5"]))


def _until_beyond(chunks: Iterator[bytes], count: int) -> Iterator[bytes]:
    """Yields chunks until they have more than `count` bytes. Storage could send without an end."""
    for chunk in chunks:
        yield chunk
        if (count := count - len(chunk)) < 0:
            return


def _locked(path: Path) -> BinaryIO:
    """Opens or makes a part file, and locks it. Raises NotFetched if it is a link, or another
    download has it."""
    if path.is_symlink() or (path.exists() and (not path.is_file() or path.stat().st_nlink > 1)):
        raise NotFetched("local", f"{path} is a link or not a regular file; move it away")
    flags = os.O_RDWR | os.O_CREAT | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0)
    file = os.fdopen(os.open(path, flags, 0o666), "r+b", buffering=0)
    # Checked after the lock: the download that held it may have renamed the file meanwhile.
    if not (_try_lock(file) and _is_at(file, path)):
        file.close()
        raise NotFetched("local", f"another download is writing {path}; wait for it")
    return file


def _try_lock(file: BinaryIO) -> bool:
    """Locks a file until it is closed. Returns False if somebody else has locked it."""
    try:
        if sys.platform == "win32":
            import msvcrt

            msvcrt.locking(file.fileno(), msvcrt.LK_NBLCK, 1)
        else:
            import fcntl

            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return error.errno not in (errno.EAGAIN, errno.EACCES)  # some cluster file systems have no locks
    return True


def _is_at(file: BinaryIO, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.lstat())
    except FileNotFoundError:
        return False
