"""Reads and replaces files: those that people keep too, and those that only nsync keeps."""

from __future__ import annotations

import errno
import json
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from nsync.errors import ConfigError

_NOT_REPLACEABLE = (errno.EACCES, errno.EPERM, errno.EBUSY, errno.EROFS)
"""The directory is closed, the file is of another user, or it is mounted by itself."""
_NO_LINKS = (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS)
"""The file system has no hard links, as on a memory stick."""
TEXT_BYTES_MAX = 100 << 20
"""The size of the largest text file. It is read whole, and its JSON takes five times as much."""


class UnreadableText(ConfigError):
    """Reports a file that gives no text. `problem` is what the message says after the path."""

    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(path, problem)
        self.path, self.problem = path, problem

    def __str__(self) -> str:
        return f"{self.path} {self.problem}"


def read_text(path: Path) -> str:
    """Returns the text of a file that a person may have saved: in UTF-8, UTF-16 or UTF-32, with or
    without a byte order mark. Raises UnreadableText."""
    try:
        with path.open("rb") as file:
            data = file.read(TEXT_BYTES_MAX + 1)
        if len(data) > TEXT_BYTES_MAX:
            raise UnreadableText(path, f"has more than {TEXT_BYTES_MAX >> 20} MiB; give a smaller file")
        return data.decode(json.detect_encoding(data))
    except OSError as error:
        raise UnreadableText(path, f"cannot be read: {error.strerror}; check the path, and its permissions") from error
    except UnicodeDecodeError as error:
        problem = f"is not valid {error.encoding.upper()} (at byte {error.start}); save it as UTF-8"
        raise UnreadableText(path, problem) from error


def behind_links(path: Path) -> Path:
    """Returns the absolute path of the file to which `path` leads. It need not exist."""
    return Path(os.path.realpath(path))


def replace(path: Path, data: bytes) -> None:
    """Gives a file other content, or makes it. Links to it, its owner and its mode stay. Raises
    ConfigError.

    A new file takes its place, so that it is written as a whole or not at all. Where a new file
    could not be all that the old one is, the old one is written.
    """
    target = behind_links(path)
    try:
        if path.exists() and not path.is_file():
            raise ConfigError(f"{path} cannot be written: it is not a regular file")
        is_shared = target.exists() and target.stat().st_nlink > 1
        if is_shared or not _replaced(target, data):
            with target.open("r+b") as file:
                file.write(data)
                file.truncate()
                os.fsync(file.fileno())
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error.strerror}") from error


def _replaced(target: Path, data: bytes) -> bool:
    """Writes a new file and renames it to `target`. Returns False, with nothing changed, if
    `target` exists and can only be overwritten."""
    fresh, exists = target.with_name(f"{target.name}.new"), target.exists()
    try:
        fresh.unlink(missing_ok=True)
        write_new(fresh, data, 0o600 if exists else 0o666)  # rucio.cfg has a password
        take_place(fresh, target)
    except OSError as error:
        with suppress(OSError):
            fresh.unlink()
        if not exists or fresh.exists() or error.errno not in _NOT_REPLACEABLE:
            raise
        return False
    return True


def write_atomically(path: Path, text: str, mode: int = 0o666) -> None:
    """Writes a file that only nsync keeps, in one step: a reader, or another writer, finds the old
    content or the new one. Raises OSError."""
    with _draft(path, text.encode(), mode) as draft:
        draft.replace(path)


@contextmanager
def replacing(path: Path) -> Iterator[BinaryIO]:
    """Opens a file that gets the name `path` when the block ends well. It is for data that can be
    fetched again, so nothing waits for the disk. Raises OSError."""
    with _name_beside(path) as draft:
        with draft.open("xb") as file:
            yield file
        draft.replace(path)


def write_new(path: Path, data: bytes, mode: int) -> None:
    """Makes a file that is whole or absent, also after a power cut, and never follows a link.
    Raises OSError, also if it exists."""
    if os.path.lexists(path):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))
    with _draft(path, data, mode) as draft:
        try:
            os.link(draft, path)  # unlike a rename, it fails if another process was faster
        except OSError as error:
            if error.errno not in _NO_LINKS:
                raise
            draft.rename(path)


def write_key(path: Path, data: bytes, mode: int = 0o600) -> None:
    """Makes the file of a key. Only `take_place` replaces one. Raises ConfigError."""
    try:
        write_new(path, data, mode)
    except FileExistsError as error:
        raise ConfigError(f"key file {path} exists already; a key is never overwritten") from error
    except OSError as error:
        raise ConfigError(f"key file {path} cannot be written: {error.strerror}") from error


def with_home(folder: Path, state: str = "") -> Path:
    """Expands the `~` of a folder. It stays a name if a folder of that name exists, with the
    file `state`."""
    if (folder / state).exists():
        return folder
    return Path(os.path.expanduser(folder))  # noqa: PTH111 - that of Path raises for an unknown user


def make_private_folder(folder: Path) -> None:
    """Makes a missing folder for keys, so that it outlasts a power cut too. Raises OSError."""
    missing = [path for path in (folder, *folder.parents) if not path.exists()]
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for path in missing:
        _flush_folder(path.parent)


@contextmanager
def _draft(path: Path, data: bytes, mode: int) -> Iterator[Path]:
    """Provides a flushed file beside `path`, to be put in its place. Then flushes the folder."""
    with _name_beside(path) as draft:
        descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(descriptor)
        yield draft
    _flush_folder(path.parent)


@contextmanager
def _name_beside(path: Path) -> Iterator[Path]:
    """Provides an unused name in the folder of `path`, and removes what is left under it."""
    draft = path.with_name(f".{secrets.token_hex(8)}.new")
    try:
        yield draft
    finally:
        draft.unlink(missing_ok=True)


def _flush_folder(folder: Path) -> None:
    try:
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EINVAL, errno.EOPNOTSUPP):  # not all systems can do it
            raise


def take_place(fresh: Path, target: Path) -> None:
    """Renames `fresh` to `target`, with the owner, mode and access lists of that. Raises
    OSError."""
    if target.exists():
        old, new = target.stat(), fresh.stat()
        if (old.st_uid, old.st_gid) != (new.st_uid, new.st_gid):
            os.chown(fresh, old.st_uid, old.st_gid)
        shutil.copystat(target, fresh)
        os.utime(fresh)  # the node notices a new key by this time
    fresh.replace(target)
    _flush_folder(target.parent)
