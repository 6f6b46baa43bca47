"""Copies one file between the storages of a testbed, and compares its checksum. This is the work of
the stand-in for FTS.

It keeps the order of FTS (src/url-copy/UrlCopyProcess.cpp). FTS trusts the checksum that the source
has stored, deletes the destination, copies, and only then compares. So a source that has rotted
costs the file that was there. Between XRootD servers gfal2 copies, as in FTS, if it is installed.

It reaches only the storages of the testbed. Every other address is refused before anything is
opened: another host, another port, another directory.
"""

from __future__ import annotations

import hashlib
import http.client
import os
import shutil
import ssl
import subprocess
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, NamedTuple, Optional, Protocol
from urllib.parse import quote, urlsplit

from nsync.common.files import replacing
from nsync.errors import NsyncError
from nsync.testbed.federation import storage_tls
from nsync.testbed.layout import RucioInstance

CHUNK_BYTES = 1 << 20

SILENCE_S_MAX = 30
"""How long a storage may send nothing. It is on the same machine."""

XRDCP_S_MAX = 600
"""How long XRootD's client may take for one file."""


_GFAL2_CONFIG = """\
[BDII]
ENABLED=false
[CORE]
FORMAT_ADLER32_CHECKSUM=true
[XROOTD PLUGIN]
NORMALIZE_PATH=true
"""
"""Replaces the installed configuration, which names an information system at CERN."""


class CopyOptions(NamedTuple):
    """Holds the parameters of a job."""

    overwrite: bool = False
    verify_checksum: str = "both"
    """Which ends are asked for their checksum: source, target, both or none."""


class CopyFailed(NsyncError):
    """The file was not copied. The text is the reason that Rucio shows."""


class StoredFile(Protocol):
    """Reads and writes one file of a storage. All methods raise OSError."""

    def exists(self) -> bool: ...
    def fetch(self, into: Path) -> None: ...
    def store(self, source: Path) -> None: ...
    def delete(self) -> None: ...


def copy(
    instances: Sequence[RucioInstance], source: str, destination: str, checksum: Optional[str], options: CopyOptions
) -> None:
    """Copies the file at the URL `source` to `destination`. Raises CopyFailed.

    `checksum` is as `ADLER32:0a1b2c3d`.
    """
    origin, target = file_at(instances, source), file_at(instances, destination)
    with _blaming("SOURCE"):
        if not origin.exists():
            raise OSError("No such file or directory")
    with _blaming("DESTINATION"):
        if target.exists():
            if not options.overwrite:
                raise OSError("Destination file exists and overwrite is not enabled")  # Rucio looks for these words
            target.delete()
    try:
        if isinstance(origin, _ByXrootd) and isinstance(target, _ByXrootd) and shutil.which("gfal-copy"):
            _copy_with_gfal2(source, destination, checksum, options.verify_checksum)
        else:
            _copy_through_here(origin, target, checksum if options.verify_checksum in ("target", "both") else None)
    except CopyFailed:
        with suppress(CopyFailed), _blaming("DESTINATION"):  # nothing may have arrived
            target.delete()
        raise


def _copy_through_here(origin: StoredFile, target: StoredFile, checksum: Optional[str]) -> None:
    with TemporaryDirectory(prefix="nsync-fts-") as directory:
        file = Path(directory, "file")
        with _blaming("SOURCE"):
            origin.fetch(file)
        with _blaming("DESTINATION"):
            target.store(file)
            target.fetch(file)
            _compare(file, checksum)


def _copy_with_gfal2(source: str, destination: str, checksum: Optional[str], checked_ends: str) -> None:
    """Lets the destination pull the file from the source: a third-party copy."""
    command = ["gfal-copy", "--parent"]
    if checksum and checked_ends != "none":
        command += [f"--checksum={checksum}", f"--checksum-mode={checked_ends}"]
    with TemporaryDirectory(prefix="nsync-gfal2-") as directory, _blaming("TRANSFER"):
        Path(directory, "testbed.conf").write_text(_GFAL2_CONFIG, encoding="utf-8")
        variables = {
            "GFAL_CONFIG_DIR": directory,
            "GFAL_PYTHONBIN": os.environ.get("GFAL_PYTHONBIN", "/usr/bin/python3"),  # a venv lacks its bindings
            "RES_OPTIONS": "attempts:0",  # or it would ask the DNS, although all addresses are numbers
        }
        _run(*command, source, destination, variables=variables)


def file_at(instances: Sequence[RucioInstance], url: str) -> StoredFile:
    """Returns the file at `url`. Raises CopyFailed unless it is in a storage of `instances`."""
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise CopyFailed(f"{url} is not a URL: {error}") from error
    may_leave_storage = ".." in parts.path.split("/")
    for instance in () if may_leave_storage else instances:
        if instance.storage_type == "files":
            is_local = parts.scheme == "file" and parts.netloc in ("", "localhost", "localhost:0")
            if is_local and instance.storage in Path("/", parts.path.lstrip("/")).parents:
                return _OnDisk(Path(parts.path))
        elif f"{parts.scheme}://{parts.netloc}" == instance.urls["storage"]:
            return _ByHttps(instance, parts.path) if parts.scheme == "https" else _ByXrootd(parts.netloc, parts.path)
    raise CopyFailed(f"{url} is refused: the stand-in for FTS reaches only the storages of its testbed")


@contextmanager
def _blaming(end: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, http.client.HTTPException, subprocess.TimeoutExpired) as error:
        raise CopyFailed(f"{end} {error}") from error


def _compare(file: Path, checksum: Optional[str]) -> None:
    """Raises OSError unless a file has the checksum, which is written as `ADLER32:0a1b2c3d`."""
    if not checksum:
        return
    algorithm, _, expected = checksum.lower().partition(":")
    adler32, md5 = zlib.adler32(b""), hashlib.md5(usedforsecurity=False)
    with file.open("rb") as opened:
        while chunk := opened.read(CHUNK_BYTES):
            adler32 = zlib.adler32(chunk, adler32)
            md5.update(chunk)
    computed = {"adler32": f"{adler32:08x}", "md5": md5.hexdigest()}.get(algorithm)
    if computed is None:
        raise OSError(f"cannot compute the checksum {algorithm}")
    if computed != expected.zfill(len(computed)):
        raise OSError(f"CHECKSUM MISMATCH: the {algorithm} is {computed}, and Rucio has {expected}")


class _OnDisk:
    def __init__(self, path: Path) -> None:
        self._path = path

    def exists(self) -> bool:
        return self._path.exists()

    def delete(self) -> None:
        self._path.unlink()

    def fetch(self, into: Path) -> None:
        shutil.copyfile(self._path, into)

    def store(self, source: Path) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with source.open("rb") as content, replacing(self._path) as file:
            shutil.copyfileobj(content, file)


class _ByHttps:
    """Trusts only the certificate of this storage, and follows no redirection."""

    def __init__(self, instance: RucioInstance, path: str) -> None:
        self._instance, self._path = instance, quote(path, safe="/%")

    def exists(self) -> bool:
        with self._ask("HEAD", (200, 404)) as answer:
            return answer.status == http.client.OK

    def delete(self) -> None:
        with self._ask("DELETE", (204,)):
            pass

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
        tls.load_verify_locations(storage_tls(self._instance) / "tls.pem")
        host, port = self._instance.host("storage"), self._instance.storage_port
        connection = http.client.HTTPSConnection(host, port, timeout=SILENCE_S_MAX, context=tls, blocksize=CHUNK_BYTES)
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
        try:
            _run("xrdfs", self._server, "stat", self._path)
        except OSError as error:
            if "[3011]" in str(error):  # kXR_NotFound
                return False
            raise
        return True

    def delete(self) -> None:
        _run("xrdfs", self._server, "rm", self._path)

    def fetch(self, into: Path) -> None:
        self._xrdcp(self._url, str(into))

    def store(self, source: Path) -> None:
        self._xrdcp(str(source), self._url)

    def _xrdcp(self, source: str, target: str) -> None:
        _run("xrdcp", "--force", "--path", "--nopbar", source, target)


def _run(*command: str, variables: Optional[Mapping[str, str]] = None) -> None:
    """Runs a program, with further variables in its environment. Raises OSError with its output."""
    environment = {**os.environ, **(variables or {})}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=XRDCP_S_MAX, check=False)
    if done.returncode:
        errors = done.stderr.replace("\0", "").strip()  # XRootD's client prints a NUL, which PostgreSQL refuses
        raise OSError(errors or f"{command[0]} ended with code {done.returncode}")
