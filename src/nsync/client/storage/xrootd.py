"""Reads `root://` with XRootD's Python bindings, or else with the command `xrdcp`.

XRootD looks for proxies, tokens and tickets by itself. So each address says which ways to log in
are allowed (`xrd.wantprot`). The way `unix` tells only the name of the user.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Generator
from importlib.util import find_spec
from tempfile import TemporaryFile
from typing import Any, Optional

from nsync.client.storage.failures import ReplicaFailed, StorageDown, origin

SCHEMES = frozenset({"root", "roots", "xroot", "xroots"})
MISSING = "its protocol is XRootD; install it with 'pip install xrootd', or install the command xrdcp"
CHUNK_BYTES = 1 << 22
"""Limits one read. Each waits for its answer, so a far storage needs large ones."""
_PATIENCE = {"XRD_CONNECTIONWINDOW": "10", "XRD_CONNECTIONRETRY": "1", "XRD_STREAMTIMEOUT": "60"}
"""Limits the waits in seconds, unless the user has. By itself XRootD tries for ten minutes."""
_NO_ANSWER = range(100, 200)
"""Holds XRootD's codes for errors of the connection (XrdClStatus.hh)."""
_EXPIRED = 206


def is_installed() -> bool:
    """Tells whether this machine has a client of XRootD."""
    return find_spec("XRootD") is not None or shutil.which("xrdcp") is not None


def read(pfn: str, logins: str, start: int, end: Optional[int]) -> Generator[bytes, None, None]:
    """Yields a range of a file. Raises ReplicaFailed."""
    if "?" in pfn or not pfn.isprintable():
        raise ReplicaFailed(f"XRootD would take a part of {pfn!r} for options")
    way = _with_bindings if find_spec("XRootD") else _with_command
    return way(f"{pfn}?xrd.wantprot={logins}", logins, start, end)


def _with_bindings(url: str, logins: str, start: int, end: Optional[int]) -> Generator[bytes, None, None]:
    for name, value in _PATIENCE.items():
        os.environ.setdefault(name, value)  # read once, when the library starts
    from XRootD import client  # type: ignore[import-not-found,import-untyped,unused-ignore]

    def checked(status: Any, result: Any) -> Any:
        if not status.ok:
            kind = StorageDown if status.code in _NO_ANSWER or status.code == _EXPIRED else ReplicaFailed
            raise kind(f"{origin(url)}: {status.message.strip()}")
        return result

    with client.File() as file:
        checked(*file.open(url))
        while end is None or start < end:
            chunk = checked(*file.read(start, CHUNK_BYTES if end is None else min(CHUNK_BYTES, end - start)))
            if not chunk:
                return
            start += len(chunk)
            yield chunk


def _with_command(url: str, logins: str, start: int, end: Optional[int]) -> Generator[bytes, None, None]:
    """Reads from the beginning of the file, since `xrdcp` knows no ranges."""
    command, at = ["xrdcp", "--nopbar", url, "-"], 0
    environment = {**_PATIENCE, **os.environ, "XrdSecPROTOCOL": logins}
    with (
        TemporaryFile() as errors,
        subprocess.Popen(  # noqa: S603 - the address begins with its scheme, so it is no option
            command, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors
        ) as process,
    ):
        assert process.stdout
        try:
            while chunk := process.stdout.read(CHUNK_BYTES):
                if wanted := chunk[max(start - at, 0) : None if end is None else end - at]:
                    yield wanted
                at += len(chunk)
                if end is not None and at >= end:
                    return
            if code := process.wait():
                errors.seek(0)
                said = " ".join(errors.read(1000).decode(errors="replace").split())
                is_down = code == _NO_ANSWER.start // 100 + 50 or "expired" in said  # Status::GetShellCode
                raise (StorageDown if is_down else ReplicaFailed)(f"{origin(url)}: {said or f'xrdcp ends with {code}'}")
        finally:
            process.kill()
