"""Copies one file between the storages of a testbed, and compares its checksum. This is the work of
the stand-in for FTS.

It reaches only the storages of the testbed, which are all on the loopback address. Every other
address is refused before anything is opened: another host, another port, another directory.
"""

from __future__ import annotations

import hashlib
import http.client
import shutil
import ssl
import subprocess
import zlib
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Optional, Protocol
from urllib.parse import quote, urlsplit

from nsync.errors import NsyncError
from nsync.testbed.federation import files
from nsync.testbed.layout import LOOPBACK, RucioInstance

CHUNK_BYTES = 1 << 20

SILENCE_S_MAX = 30
"""How long a storage may send nothing. It is on the same machine."""

XRDCP_S_MAX = 600
"""How long XRootD's client may take for one file."""


class CopyFailed(NsyncError):
    """The file was not copied. The text is the reason that Rucio shows."""


class StoredFile(Protocol):
    """Reads and writes one file of a storage. All methods raise OSError."""

    def exists(self) -> bool: ...
    def fetch(self, into: Path) -> None: ...
    def store(self, source: Path) -> None: ...


def copy(
    instances: Sequence[RucioInstance], source: str, destination: str, checksum: Optional[str], overwrite: bool
) -> None:
    """Copies the file at the URL `source` to `destination`. Raises CopyFailed.

    `checksum` is as `ADLER32:0a1b2c3d`. It is compared before the file is written, so a damaged
    source replaces nothing. Then the file is read back and compared again.
    """
    origin, target = place(instances, source), place(instances, destination)
    with TemporaryDirectory(prefix="nsync-fts-") as directory:
        file = Path(directory, "file")
        with _blaming("SOURCE"):
            origin.fetch(file)
            _compare(file, checksum)
        with _blaming("DESTINATION"):
            if not overwrite and target.exists():
                raise OSError("Destination file exists and overwrite is not enabled")  # Rucio looks for these words
            target.store(file)
            target.fetch(file)
            _compare(file, checksum)


def place(instances: Sequence[RucioInstance], url: str) -> StoredFile:
    """Returns the file at `url`. Raises CopyFailed unless it is in a storage of `instances`."""
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise CopyFailed(f"{url} is no URL: {error}") from error
    for instance in instances if ".." not in parts.path.split("/") else ():
        if instance.storage_type == "files":
            is_local = parts.scheme == "file" and parts.netloc in ("", "localhost", "localhost:0")
            if is_local and instance.storage in Path("/", parts.path.lstrip("/")).parents:
                return _OnDisk(Path(parts.path))
        elif f"{parts.scheme}://{parts.netloc}" == instance.urls["storage"]:
            return _ByHttps(instance, parts.path) if parts.scheme == "https" else _ByXrootd(parts.netloc, parts.path)
    raise CopyFailed(f"{url} is refused: the stand-in for FTS reaches only the storages of its testbed, at {LOOPBACK}")


@contextmanager
def _blaming(end: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, http.client.HTTPException, subprocess.TimeoutExpired) as error:
        raise CopyFailed(f"{end} {error}") from error


def _compare(file: Path, checksum: Optional[str]) -> None:
    if not checksum:
        return
    algorithm, _, wanted = checksum.lower().partition(":")
    adler32, md5 = zlib.adler32(b""), hashlib.md5(usedforsecurity=False)
    with file.open("rb") as opened:
        while chunk := opened.read(CHUNK_BYTES):
            adler32 = zlib.adler32(chunk, adler32)
            md5.update(chunk)
    found = {"adler32": f"{adler32:08x}", "md5": md5.hexdigest()}.get(algorithm)
    if found is None:
        raise OSError(f"cannot compute the checksum {algorithm}")
    if found != wanted.zfill(len(found)):
        raise OSError(f"CHECKSUM MISMATCH: the {algorithm} is {found}, and Rucio has {wanted}")


class _OnDisk:
    def __init__(self, path: Path) -> None:
        self._path = path

    def exists(self) -> bool:
        return self._path.exists()

    def fetch(self, into: Path) -> None:
        shutil.copyfile(self._path, into)

    def store(self, source: Path) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=self._path.parent, prefix=".put-") as directory:
            Path(shutil.copyfile(source, Path(directory, "file"))).replace(self._path)


class _ByHttps:
    """Trusts only the certificate of this storage, and follows no redirection."""

    def __init__(self, instance: RucioInstance, path: str) -> None:
        self._instance, self._path = instance, quote(path, safe="/%")

    def exists(self) -> bool:
        with self._ask("HEAD", (200, 404)) as answer:
            return answer.status == http.client.OK

    def fetch(self, into: Path) -> None:
        with self._ask("GET", (200,)) as answer, into.open("wb") as file:
            shutil.copyfileobj(answer, file, CHUNK_BYTES)

    def store(self, source: Path) -> None:
        with source.open("rb") as file, self._ask("PUT", (201,), file):
            pass

    @contextmanager
    def _ask(
        self, method: str, expected: Sequence[int], body: Optional[BinaryIO] = None
    ) -> Iterator[http.client.HTTPResponse]:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname = False  # the certificate names no address
        tls.load_verify_locations(files(self._instance).directory / "tls.pem")
        connection = http.client.HTTPSConnection(
            LOOPBACK, self._instance.storage_port, timeout=SILENCE_S_MAX, context=tls, blocksize=CHUNK_BYTES
        )
        with closing(connection):
            connection.request(method, self._path, body)
            with connection.getresponse() as answer:
                if answer.status not in expected:
                    raise OSError(f"HTTP {answer.status} {answer.reason} for {method} {self._path}")
                yield answer


class _ByXrootd:
    def __init__(self, server: str, path: str) -> None:
        self._server, self._path = server, "/" + path.lstrip("/")
        self._url = f"root://{server}/{self._path}"

    def exists(self) -> bool:
        return not _failure("xrdfs", self._server, "stat", self._path)

    def fetch(self, into: Path) -> None:
        self._xrdcp(self._url, str(into))

    def store(self, source: Path) -> None:
        self._xrdcp(str(source), self._url)

    def _xrdcp(self, source: str, target: str) -> None:
        if failure := _failure("xrdcp", "--force", "--path", "--nopbar", source, target):
            raise OSError(failure)


def _failure(*command: str) -> str:
    """Runs a program. Returns why it failed, or "" if it did not."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=XRDCP_S_MAX, check=False)
    return (done.stderr.strip() or f"{command[0]} ended with code {done.returncode}") if done.returncode else ""
