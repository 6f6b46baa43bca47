"""Reads `root://` with XRootD's Python bindings, or else with the commands `xrdcp` and `xrdfs`.

XRootD looks for proxies, tokens and tickets by itself. So each address says which ways to log in
are allowed (`xrd.wantprot`). The way `unix` tells only the name of the user. The way `ztn` sends a
token, and XRootD allows it only over TLS that it has verified.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import threading
import time
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import lru_cache, partial
from importlib.util import find_spec
from tempfile import TemporaryFile
from typing import IO, Any, NamedTuple, Optional

from nsync.client.storage.facts import FileFacts, X509Files, checksum_wait_s, digests_in
from nsync.client.storage.failures import (
    AccessRefused,
    FileAbsent,
    ReplicaFailed,
    ServerError,
    StorageDown,
    TlsFailed,
    origin,
)
from nsync.client.storage.ranges import ByteRange, RemoteFile, WantedRanges, check_size
from nsync.client.storage.tokens import discovery, libraries_find

SCHEMES = frozenset({"root", "roots", "xroot", "xroots"})
MISSING = "its protocol is XRootD; install it with 'pip install xrootd', or install the command xrdcp"
CHUNK_BYTES = 1 << 22
"""Limits one read, and one vector read."""
READS_AT_ONCE = 8
"""Limits the reads of one file that are under way. They hold 32 MiB, as those of `xrdcp` do."""
SLOW_READ_S = 4
"""After a read that took longer, none is sent ahead. The line is the limit then, and a reader who
leaves the replica has to wait for all that are under way."""
VECTOR_RANGES_MAX, VECTOR_RANGE_BYTES_MAX = 1024, (1 << 18) - 16
"""Limit a vector read to what servers with small buffers take. Asking would cost a round trip."""
CLOSE_S = 5
"""Limits the wait for closing a file. Nothing depends on the answer."""
TOKEN_FILES_MAX = 64
"""Limits the tokens that are kept for the bindings. Each RSE may have its own."""
_TIMEOUTS = {"XRD_CONNECTIONWINDOW": "10", "XRD_CONNECTIONRETRY": "1", "XRD_STREAMTIMEOUT": "60"}
"""Limits the waits in seconds, unless the user has. By itself XRootD tries for ten minutes."""
_NO_ANSWER = range(100, 200)
"""Holds XRootD's codes for errors of the connection (XrdClStatus.hh)."""
_TLS_ERROR, _EXPIRED = 110, 206
_NO_LOGIN = (203, 204)
_SERVER_SAYS = {3010: AccessRefused, 3011: FileAbsent, 3012: ServerError, 3024: ServerError, 3030: AccessRefused}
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
    token: Optional[str] = None

    def url(self, pfn: str) -> str:
        """Returns an address with the options for this login. Raises ReplicaFailed."""
        if "?" in pfn or not pfn.isprintable():
            raise ReplicaFailed(f"XRootD would interpret a part of {pfn!r} as options")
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
        variables = {**_TIMEOUTS, **os.environ, **self.x509_variables(), **discovery(self.token)}
        return {name: value for name, value in variables.items() if value is not None} | {"XrdSecPROTOCOL": self.ways}


def is_installed() -> bool:
    """Tells whether this machine has a client of XRootD."""
    return find_spec("XRootD") is not None or shutil.which("xrdcp") is not None


def read(pfn: str, login: XrootdLogin, start: int, end: Optional[int]) -> Generator[bytes, None, None]:
    """Yields a range of a file. Raises ReplicaFailed."""
    way = _with_bindings if find_spec("XRootD") else _with_command
    return way(login.url(pfn), login, start, end)


def remote_file(pfn: str, login: XrootdLogin, size: int) -> RemoteFile:
    """Returns a replica of `size` bytes, to read ranges from."""
    return _BindingsFile(pfn, login, size) if find_spec("XRootD") else _CommandFile(pfn, login, size)


def stat(pfn: str, login: XrootdLogin, algorithm: Optional[str], size: int) -> FileFacts:
    """Returns the size of a file, and its checksum if the server has one. Raises ReplicaFailed."""
    server, path = _server_and_path(pfn, login)
    ask = _ask_bindings if find_spec("XRootD") else _ask_command
    listing = ask(server, login, path, None, ANSWER_S)
    size_line = re.search(r"^Size: +(\d+)$", listing, re.MULTILINE)
    told_size = int(size_line[1]) if size_line else None
    flags = re.search(r"^Flags: +(\d+)", listing, re.MULTILINE)
    if flags and int(flags[1]) & _OFFLINE:  # to compute a checksum, the server would recall the file
        return FileFacts(told_size, {}, is_offline=True)
    try:
        checksum_line = ask(server, login, path, algorithm, ANSWER_S + checksum_wait_s(size)) if algorithm else ""
    except StorageDown:
        raise
    except ReplicaFailed:  # it has no checksums, or not of this kind
        checksum_line = ""
    return FileFacts(told_size, digests_in("=".join(checksum_line.split()[:2])))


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
    for name, value in {**_TIMEOUTS, **login.x509_variables()}.items():
        os.environ.setdefault(name, value)  # read once, when the library starts
    from XRootD import client  # type: ignore[import-not-found,import-untyped,unused-ignore]

    return client


@contextmanager
def _logging_in(url: str, login: XrootdLogin) -> Iterator[str]:
    """Provides an address at which the bindings find the token of a login.

    They look into the environment first, and then into the file `xrd.ztn`. So the token enters the
    environment, where all libraries see it, only in place of another one. A connection stays logged
    in, so each token has its own (`xrdcl.intent`).
    """
    if login.token is None:
        yield url
        return
    file, digest = _token_file(login.token), hashlib.sha256(login.token.encode()).hexdigest()
    with libraries_find(login.token):
        yield f"{url}&xrd.ztn=/dev/fd/{file.fileno()}&xrdcl.intent={digest[:16]}"


@lru_cache(TOKEN_FILES_MAX)
def _token_file(token: str) -> IO[bytes]:
    """Returns a file with a token. It stays open, since XRootD may have to log in again. It has no
    name, so a killed process leaves no token behind."""
    file = TemporaryFile(buffering=0)  # noqa: SIM115
    file.write(token.encode())
    return file


def _checked(url: str, status: Any, result: Any) -> Any:
    """Returns the result of a call of the bindings, or raises the failure that its status means."""
    if status.ok:
        return result
    kind = AccessRefused if status.code in _NO_LOGIN else _SERVER_SAYS.get(status.errno, ReplicaFailed)
    if status.code in _NO_ANSWER or status.code == _EXPIRED:
        kind = TlsFailed if status.code == _TLS_ERROR else StorageDown
    raise kind(f"{origin(url)}: {status.message.strip()}")


def _ask_bindings(server: str, login: XrootdLogin, path: str, algorithm: Optional[str], wait_s: int) -> str:
    """Returns what `xrdfs` would print."""
    client, wait_s = _bindings(login), min(wait_s, 0xFFFF)
    with _logging_in(login.url(server), login) as url:
        files = client.FileSystem(url)
        if algorithm is None:
            info = _checked(server, *files.stat(path, timeout=wait_s))
            return f"Size: {info.size}\nFlags: {info.flags}"
        answer = files.query(client.flags.QueryCode.CHECKSUM, f"{path}?cks.type={algorithm}", timeout=wait_s)
    return str(_checked(server, *answer).rstrip(b"\0").decode(errors="replace"))


class _Handle:
    """Holds a file that is open at its data server. Threads can share it: the bindings let other
    threads run while they wait."""

    def __init__(self, url: str, login: XrootdLogin) -> None:
        self._url, self._file = url, _bindings(login).File()
        with _logging_in(url, login) as with_token:
            self._call("open", with_token)
        self.size: int = self._call("stat").size  # it came with the answer to `open`

    def read(self, part: ByteRange) -> bytes:
        return bytes(self._call("read", part.start, part.end - part.start))

    def read_vector(self, parts: list[ByteRange]) -> list[tuple[int, bytes]]:
        """Returns the offset and the bytes of each range."""
        if len(parts) == 1:
            return [(parts[0].start, self.read(parts[0]))]
        answer = self._call("vector_read", [(start, end - start) for start, end in parts])
        return [(chunk.offset, chunk.buffer) for chunk in answer]

    def close(self) -> None:
        self._file.close(timeout=CLOSE_S)

    def _call(self, method: str, *arguments: Any) -> Any:
        try:
            return _checked(self._url, *getattr(self._file, method)(*arguments))
        except ValueError as error:  # a failure in another thread has closed the file
            raise StorageDown(f"{origin(self._url)}: {error}") from None


def _with_bindings(url: str, login: XrootdLogin, start: int, end: Optional[int]) -> Generator[bytes, None, None]:
    """Yields a range of a file. It sends reads ahead, so that the line to a far storage stays
    full."""
    with closing(_Handle(url, login)) as handle, ThreadPoolExecutor(READS_AT_ONCE) as pool:
        end = handle.size if end is None else min(end, handle.size)
        sent: deque[tuple[ByteRange, Future[bytes]]] = deque()
        at_once = 1
        while start < end or sent:
            while start < end and len(sent) < at_once:
                part = ByteRange(start, min(start + CHUNK_BYTES, end))
                sent.append((part, pool.submit(handle.read, part)))
                start = part.end
            part, answer = sent.popleft()
            began_s = time.monotonic()
            chunk = answer.result()
            at_once = READS_AT_ONCE if time.monotonic() - began_s < SLOW_READ_S else 1
            if chunk:
                yield chunk
            if len(chunk) < part.end - part.start:  # the file is shorter than its server says
                return


class _BindingsFile:
    """Is a `RemoteFile` that keeps its handle, and uses vector reads."""

    def __init__(self, pfn: str, login: XrootdLogin, size: int) -> None:
        self._open, self._size = partial(_Handle, login.url(pfn), login), size
        self._lock = threading.Lock()
        self._handle: Optional[_Handle] = None

    def fill(self, wanted: WantedRanges) -> None:
        handle = self._opened()
        try:
            self._read(handle, _vectors(wanted.missing()), wanted)
        except StorageDown:
            raise
        except ReplicaFailed:  # the server has dropped the handle, or takes no such vector
            self._read(self._opened(), [[part] for part in _split(wanted.missing(), CHUNK_BYTES)], wanted)

    def close(self) -> None:
        if handle := self._handle:
            self._discard(handle)

    def _opened(self) -> _Handle:
        with self._lock:
            if self._handle is None:
                self._handle = self._open()
            return self._handle

    def _read(self, handle: _Handle, vectors: list[list[ByteRange]], wanted: WantedRanges) -> None:
        try:
            check_size(handle.size, self._size)
            with ThreadPoolExecutor(READS_AT_ONCE) as pool:
                for chunks in pool.map(handle.read_vector, vectors):
                    for offset, data in chunks:
                        wanted.add(offset, data)
        except ReplicaFailed:
            self._discard(handle)
            raise

    def _discard(self, handle: _Handle) -> None:
        with self._lock:
            if self._handle is not handle:  # another thread was first
                return
            self._handle = None
        handle.close()


def _split(ranges: Iterable[ByteRange], bytes_max: int) -> list[ByteRange]:
    return [ByteRange(at, min(at + bytes_max, end)) for start, end in ranges for at in range(start, end, bytes_max)]


def _vectors(ranges: Iterable[ByteRange]) -> list[list[ByteRange]]:
    """Groups ranges into vector reads."""
    vectors: list[list[ByteRange]] = []
    free_bytes = 0
    for part in _split(ranges, VECTOR_RANGE_BYTES_MAX):
        if part.end - part.start > free_bytes or len(vectors[-1]) == VECTOR_RANGES_MAX:
            vectors.append([])
            free_bytes = CHUNK_BYTES
        vectors[-1].append(part)
        free_bytes -= part.end - part.start
    return vectors


# ---- with the commands


class _CommandFile:
    """Is a `RemoteFile` that takes all ranges of a read from one pass of `xrdcp`."""

    def __init__(self, pfn: str, login: XrootdLogin, size: int) -> None:
        self._pfn, self._login, self._size = pfn, login, size
        self._has_right_size = False

    def fill(self, wanted: WantedRanges) -> None:
        if not self._has_right_size:
            check_size(stat(self._pfn, self._login, None, 0).size or 0, self._size)
            self._has_right_size = True
        offset = 0
        for chunk in read(self._pfn, self._login, 0, wanted.missing()[-1].end):
            wanted.add(offset, chunk)
            offset += len(chunk)

    def close(self) -> None:
        """Does nothing, since each command has ended."""


def _failure(url: str, code: int, errors: bytes) -> ReplicaFailed:
    """Returns the failure of a command. Its exit code is that of Status::GetShellCode."""
    message = " ".join(errors[:1000].decode(errors="replace").split()) or f"XRootD's command exited with code {code}"
    if answer := re.search(r"Server responded with an error: \[(\d+)\]", message):
        kind = _SERVER_SAYS.get(int(answer[1]), ReplicaFailed)
    elif code == _NO_ANSWER.start // 100 + 50 or "expired" in message:
        kind = TlsFailed if "TLS error" in message else StorageDown
    else:
        kind = AccessRefused if re.search("(Auth|Login) failed", message) else ReplicaFailed
    return kind(f"{origin(url)}: {message}")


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
    """Yields a range of a file. It reads from the beginning, since `xrdcp` knows no ranges."""
    command, offset = ["xrdcp", "--nopbar", url, "-"], 0
    with (
        TemporaryFile() as errors,
        subprocess.Popen(  # noqa: S603 - the address begins with its scheme, so it is no option
            command, env=login.environment(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors
        ) as process,
    ):
        assert process.stdout
        try:
            while chunk := process.stdout.read(CHUNK_BYTES):
                start_in_chunk = max(start - offset, 0)
                end_in_chunk = None if end is None else end - offset
                if within := chunk[start_in_chunk:end_in_chunk]:
                    yield within
                offset += len(chunk)
                if end is not None and offset >= end:
                    return
            if code := process.wait():
                errors.seek(0)
                raise _failure(url, code, errors.read(1000))
        finally:
            process.kill()
