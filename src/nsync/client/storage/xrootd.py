"""Reads `root://` with XRootD's Python bindings, or else with the commands `xrdcp` and `xrdfs`.

XRootD looks for proxies, tokens and tickets by itself. So each address says which ways to log in
are allowed (`xrd.wantprot`). The way `unix` tells only the name of the user.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Generator
from importlib.util import find_spec
from tempfile import TemporaryFile
from typing import Any, NamedTuple, Optional

from nsync.client.storage.facts import FileFacts, X509Files, checksum_wait_s, digests_in
from nsync.client.storage.failures import AccessRefused, FileAbsent, ReplicaFailed, StorageDown, origin

SCHEMES = frozenset({"root", "roots", "xroot", "xroots"})
MISSING = "its protocol is XRootD; install it with 'pip install xrootd', or install the command xrdcp"
CHUNK_BYTES = 1 << 22
"""Limits one read. Each waits for its answer, so a far storage needs large ones."""
_PATIENCE = {"XRD_CONNECTIONWINDOW": "10", "XRD_CONNECTIONRETRY": "1", "XRD_STREAMTIMEOUT": "60"}
"""Limits the waits in seconds, unless the user has. By itself XRootD tries for ten minutes."""
_NO_ANSWER = range(100, 200)
"""Holds XRootD's codes for errors of the connection (XrdClStatus.hh)."""
_EXPIRED = 206
_NO_LOGIN = (203, 204)
_SERVER_SAYS = {3010: AccessRefused, 3011: FileAbsent, 3030: AccessRefused}
"""Gives the failure for a code of the server (XProtocol.hh)."""
_OFFLINE = 8
"""The flag of a file that is on no disk (kXR_offline)."""
ANSWER_S = 120
"""Limits the wait for the size of a file. A redirector first asks all its servers."""


class XrootdLogin(NamedTuple):
    """Says how to log in."""

    ways: str
    """Names the allowed ways, with commas between them."""
    x509: Optional[X509Files] = None

    def url(self, pfn: str) -> str:
        """Returns an address with the options for this login. Raises ReplicaFailed."""
        if "?" in pfn or not pfn.isprintable():
            raise ReplicaFailed(f"XRootD would take a part of {pfn!r} for options")
        return f"{pfn}?xrd.wantprot={self.ways}"

    def x509_variables(self) -> dict[str, str]:
        """Returns the variables in which XRootD looks for the certificate."""
        if self.x509 is None:
            return {}
        if self.x509.key == self.x509.certificate:
            return {"X509_USER_PROXY": self.x509.certificate}
        as_it_is = {"XrdSecGSICREATEPROXY": "0"}  # to make a proxy, XRootD would need a terminal
        return {"X509_USER_CERT": self.x509.certificate, "X509_USER_KEY": self.x509.key, **as_it_is}

    def environment(self) -> dict[str, str]:
        """Returns the environment for a command."""
        return {**_PATIENCE, **os.environ, **self.x509_variables(), "XrdSecPROTOCOL": self.ways}


def is_installed() -> bool:
    """Tells whether this machine has a client of XRootD."""
    return find_spec("XRootD") is not None or shutil.which("xrdcp") is not None


def read(pfn: str, login: XrootdLogin, start: int, end: Optional[int]) -> Generator[bytes, None, None]:
    """Yields a range of a file. Raises ReplicaFailed."""
    way = _with_bindings if find_spec("XRootD") else _with_command
    return way(login.url(pfn), login, start, end)


def stat(pfn: str, login: XrootdLogin, algorithm: Optional[str], size: int) -> FileFacts:
    """Returns the size of a file, and its checksum if the server has one. Raises ReplicaFailed."""
    server, path = _server_and_path(pfn, login)
    ask = _ask_bindings if find_spec("XRootD") else _ask_command
    listing = ask(server, login, path, None, ANSWER_S)
    found = re.search(r"^Size: +(\d+)$", listing, re.MULTILINE)
    told_size = int(found[1]) if found else None
    flags = re.search(r"^Flags: +(\d+)", listing, re.MULTILINE)
    if flags and int(flags[1]) & _OFFLINE:  # to compute a checksum, the server would recall the file
        return FileFacts(told_size, {}, is_offline=True)
    try:
        said = ask(server, login, path, algorithm, ANSWER_S + checksum_wait_s(size)) if algorithm else ""
    except StorageDown:
        raise
    except ReplicaFailed:  # it has no checksums, or not of this kind
        said = ""
    return FileFacts(told_size, digests_in("=".join(said.split()[:2])))


def one_byte(pfn: str, login: XrootdLogin, size: int) -> bytes:
    """Returns the last byte of a file. Raises ReplicaFailed."""
    if find_spec("XRootD"):
        return b"".join(read(pfn, login, size - 1, size))
    server, path = _server_and_path(pfn, login)
    return _xrdfs(server, login, ["tail", "-c", "1", path], ANSWER_S)


def _server_and_path(pfn: str, login: XrootdLogin) -> tuple[str, str]:
    login.url(pfn)  # refuses a path with options
    return f"{origin(pfn)}/", "/" + "".join(pfn.split("/", 3)[3:]).lstrip("/")


# ---- with the bindings


def _bindings(login: XrootdLogin) -> Any:
    for name, value in {**_PATIENCE, **login.x509_variables()}.items():
        os.environ.setdefault(name, value)  # read once, when the library starts
    from XRootD import client  # type: ignore[import-not-found,import-untyped,unused-ignore]

    return client


def _checked(url: str, status: Any, result: Any) -> Any:
    if status.ok:
        return result
    kind = AccessRefused if status.code in _NO_LOGIN else _SERVER_SAYS.get(status.errno, ReplicaFailed)
    is_down = status.code in _NO_ANSWER or status.code == _EXPIRED
    raise (StorageDown if is_down else kind)(f"{origin(url)}: {status.message.strip()}")


def _ask_bindings(server: str, login: XrootdLogin, path: str, algorithm: Optional[str], wait_s: int) -> str:
    """Returns what `xrdfs` would print."""
    client, wait_s = _bindings(login), min(wait_s, 0xFFFF)
    files = client.FileSystem(login.url(server))
    if algorithm is None:
        found = _checked(server, *files.stat(path, timeout=wait_s))
        return f"Size: {found.size}\nFlags: {found.flags}"
    answer = files.query(client.flags.QueryCode.CHECKSUM, f"{path}?cks.type={algorithm}", timeout=wait_s)
    return str(_checked(server, *answer).rstrip(b"\0").decode(errors="replace"))


def _with_bindings(url: str, login: XrootdLogin, start: int, end: Optional[int]) -> Generator[bytes, None, None]:
    with _bindings(login).File() as file:
        _checked(url, *file.open(url))
        while end is None or start < end:
            chunk = _checked(url, *file.read(start, CHUNK_BYTES if end is None else min(CHUNK_BYTES, end - start)))
            if not chunk:
                return
            start += len(chunk)
            yield chunk


# ---- with the commands


def _failure(url: str, code: int, errors: bytes) -> ReplicaFailed:
    """Returns the failure of a command. Its exit code is that of Status::GetShellCode."""
    said = " ".join(errors[:1000].decode(errors="replace").split()) or f"XRootD's command ends with {code}"
    if answer := re.search(r"Server responded with an error: \[(\d+)\]", said):
        kind = _SERVER_SAYS.get(int(answer[1]), ReplicaFailed)
    elif code == _NO_ANSWER.start // 100 + 50 or "expired" in said:
        kind = StorageDown
    else:
        kind = AccessRefused if re.search("(Auth|Login) failed", said) else ReplicaFailed
    return kind(f"{origin(url)}: {said}")


def _ask_command(server: str, login: XrootdLogin, path: str, algorithm: Optional[str], wait_s: int) -> str:
    question = ["query", "checksum", f"{path}?cks.type={algorithm}"] if algorithm else ["stat", path]
    return _xrdfs(server, login, question, wait_s).decode(errors="replace")


def _xrdfs(server: str, login: XrootdLogin, question: list[str], wait_s: int) -> bytes:
    command, environment = ["xrdfs", login.url(server), *question], login.environment()
    try:
        done = subprocess.run(command, env=environment, input=b"", capture_output=True, timeout=wait_s)  # noqa: S603
    except subprocess.TimeoutExpired:
        raise StorageDown(f"{origin(server)} does not answer within {wait_s} s") from None
    except FileNotFoundError:
        raise ReplicaFailed("the command xrdfs is missing; install XRootD's client") from None
    if done.returncode:
        raise _failure(server, done.returncode, done.stderr)
    return done.stdout


def _with_command(url: str, login: XrootdLogin, start: int, end: Optional[int]) -> Generator[bytes, None, None]:
    """Reads from the beginning of the file, since `xrdcp` knows no ranges."""
    command, at = ["xrdcp", "--nopbar", url, "-"], 0
    with (
        TemporaryFile() as errors,
        subprocess.Popen(  # noqa: S603 - the address begins with its scheme, so it is no option
            command, env=login.environment(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors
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
                raise _failure(url, code, errors.read(1000))
        finally:
            process.kill()
