"""Reads and replaces files: those that people keep too, and those that only nsync keeps."""

from __future__ import annotations

import errno
import os
import secrets
import shutil
from contextlib import suppress
from pathlib import Path

from nsync.core.charter.saved_text import decoded
from nsync.errors import ConfigError

_NOT_REPLACEABLE = (errno.EACCES, errno.EPERM, errno.EBUSY, errno.EROFS)
"""The directory is closed, the file is of another user, or it is mounted by itself."""


def read_text(path: Path) -> str:
    """Returns the text of a file, in whichever form of Unicode it was saved. Raises ConfigError."""
    try:
        return decoded(path.read_bytes())
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}; check the path, and its permissions") from error
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path} is not valid UTF-8 or UTF-16 (at byte {error.start}); save it as UTF-8") from error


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
    fresh = path.with_name(f"{path.name}.{secrets.token_hex(4)}.new")
    try:
        write_new(fresh, text.encode(), mode)
        fresh.replace(path)
    finally:
        fresh.unlink(missing_ok=True)


def write_new(path: Path, data: bytes, mode: int) -> None:
    """Makes a file, and never follows a link. Raises OSError, also if it exists."""
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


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
