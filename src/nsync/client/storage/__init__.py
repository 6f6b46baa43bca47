"""Reads the bytes of replicas from storage, without Rucio (docs/user/downloading.md).

    with StorageClient() as storage:
        head = b"".join(storage.read({"rse": "DISK", "pfn": "davs://example.org/f"}, 0, 100))

`https` reads HTTP and WebDAV, and `xrootd` reads `root://`. No other address is ever opened, so a
member cannot name a file of the reader's own machine. `ranges` and `http_ranges` read many
parts of a file at once. `retries` decides when a storage that has failed is asked again, and
`tokens` which token a request gets.
"""

from __future__ import annotations

import ipaddress
import logging
import socket
from collections.abc import Generator, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager
from functools import cache
from typing import Any, Callable, Optional, TypeVar
from urllib.parse import urlsplit

from nsync.client.storage import https, xrootd
from nsync.client.storage.facts import FileFacts, X509Files, user_proxy
from nsync.client.storage.failures import (
    NO_CHECKSUM,
    AccessRefused,
    FileAbsent,
    ReplicaFailed,
    StorageDown,
    TlsFailed,
    origin,
)
from nsync.client.storage.http_ranges import HttpFile
from nsync.client.storage.ranges import OpenFiles, RemoteFile, WantedRanges
from nsync.client.storage.retries import Retries
from nsync.client.storage.tokens import TokenFor, Tokens, without_token
from nsync.client.storage.unverified import xrootd_advice
from nsync.common import net
from nsync.records.pfn import address, scheme_of

__all__ = [
    "AccessRefused",
    "FileAbsent",
    "FileFacts",
    "ReplicaFailed",
    "Retries",
    "StorageClient",
    "StorageDown",
    "X509Files",
    "address",
    "can_read",
    "why_unreadable",
]

_T = TypeVar("_T")


def why_unreadable(pfn: str) -> Optional[str]:
    """Returns why this machine cannot read an address, and what to do; None if it can."""
    scheme = scheme_of(pfn)
    if scheme in xrootd.SCHEMES:
        return None if xrootd.is_installed() else xrootd.MISSING
    if scheme in https.SCHEMES:
        return None
    return f"its protocol is {scheme or 'unknown'}; fetch it with 'nsync download' as a user with an account"


def can_read(pfn: str) -> bool:
    """Tells whether this machine speaks the protocol of an address."""
    return why_unreadable(pfn) is None


class StorageClient:
    """Reads replicas over connections that stay open. Threads can share it.

    Without `token_for`, storage gets no credential. With it, storage gets the user's X.509 proxy,
    and the token that it returns for the name of the RSE. `member` is the URL of the server that
    names the replicas: unless it is on this machine, no storage on this machine is read. `x509` is
    shown in place of the user's proxy. With `is_strict`, a storage must prove who it is. `retries`
    decides what follows a failure. `why_withheld` is that of `Tokens`.

    A replica has the keys `rse` and `pfn`. With `needs_tls`, it is read only over verified TLS.
    """

    def __init__(
        self,
        token_for: Optional[TokenFor] = None,
        member: Optional[str] = None,
        *,
        x509: Optional[X509Files] = None,
        is_strict: bool = False,
        retries: Optional[Retries] = None,
        why_withheld: Callable[[str], Optional[str]] = lambda rse: None,
    ) -> None:
        self.tokens, self._shows_x509 = Tokens(token_for, why_withheld=why_withheld), bool(token_for or x509)
        self._member = urlsplit(member or "//localhost").hostname or ""
        self._is_local = cache(_is_local)
        self.warn_of_bypass = cache(_warn_of_bypass)
        """Says once for SCHEME://HOST:PORT that it is called without the proxy of the shell."""
        self._x509 = x509
        self.retries = retries or Retries(patience_s=0)
        shown = x509 or (user_proxy() if token_for else None)
        self._https = https.Connections(shown, self._check_host, is_strict, retries=self.retries, tokens=self.tokens)
        self._open_files = OpenFiles()

    def __enter__(self) -> StorageClient:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the open connections and files. A later read opens new ones."""
        self._open_files.close()
        self._https.close()

    def read(
        self, replica: Mapping[str, Any], start: int = 0, end: Optional[int] = None, size: Optional[int] = None
    ) -> Generator[bytes, None, None]:
        """Yields the bytes of a replica from `start` up to, but without, `end`. They are fewer only
        if the file ends before. Raises ReplicaFailed, or StorageDown for all files of a storage.

        With the `size` of the file, it is unpacked if its storage sends it only compressed.
        """
        rse, pfn = replica["rse"], replica["pfn"]

        def begin(chunks: Generator[bytes, None, None]) -> tuple[bytes, Generator[bytes, None, None]]:
            return next(chunks, b""), chunks

        with _at_rse(rse, pfn):
            if end is not None and start >= end:
                return
            with self._asking(rse, pfn):  # only the wait for the first bytes tells whether a storage is down
                if scheme_of(pfn) in https.SCHEMES:
                    first, rest = begin(self._https.read(address(pfn), _access(replica), start, end, size))
                else:
                    first, rest = self._by_xrootd(
                        replica, lambda url, login: begin(xrootd.read(url, login, start, end))
                    )
            with closing(rest):
                if first:
                    yield first
                    yield from rest

    def read_ranges(self, replica: Mapping[str, Any], wanted: WantedRanges, size: int) -> None:
        """Fetches what is missing of ranges within a file of `size` bytes, and keeps the replica
        open. Raises as `read`; what has come until then stays in `wanted`."""
        if not wanted.missing():
            return
        rse, pfn, access = replica["rse"], replica["pfn"], _access(replica)

        def fill(terms: object, new_file: RemoteFile) -> None:
            with self._open_files.using((pfn, size, access, terms), new_file) as file:
                file.fill(wanted)

        with _at_rse(rse, pfn), self._asking(rse, pfn):
            if scheme_of(pfn) in https.SCHEMES:
                fill(None, HttpFile(self._https, address(pfn), access, size))
            else:
                self._by_xrootd(replica, lambda url, login: fill(login, xrootd.remote_file(url, login, size)))
            if missing := wanted.missing():
                raise ReplicaFailed(f"it ends at byte {missing[0].start} of {size}")

    def stat(self, replica: Mapping[str, Any], algorithm: Optional[str] = None, size: int = 0) -> FileFacts:
        """Returns what a storage says of a replica, and recalls nothing from tape. Raises as
        `read`.

        The checksum `algorithm` is asked for. The wait for it grows with `size`.
        """
        rse, pfn = replica["rse"], replica["pfn"]
        with _at_rse(rse, pfn), self._asking(rse, pfn):
            if scheme_of(pfn) in https.SCHEMES:
                return self._https.stat(address(pfn), _access(replica), algorithm, size)
            return self._by_xrootd(replica, lambda url, login: xrootd.stat(url, login, algorithm, size))

    def read_one_byte(self, replica: Mapping[str, Any], size: int) -> None:
        """Makes a storage open a replica of `size` bytes on its disk. Raises as `read`.

        It asks for the last byte, which a file that was cut does not have.
        """
        rse, pfn = replica["rse"], replica["pfn"]
        with _at_rse(rse, pfn), self._asking(rse, pfn):
            if scheme_of(pfn) in https.SCHEMES:
                byte = self._https.one_byte(address(pfn), _access(replica), size)
            else:
                byte = self._by_xrootd(replica, lambda url, login: xrootd.one_byte(url, login, size))
            if not byte:
                raise ReplicaFailed("it does not send the last byte of the file")

    def request(
        self,
        replica: Mapping[str, Any],
        method: str,
        headers: Optional[Mapping[str, str]] = None,
        body: https.Body = None,
        wait_s: float = https.SILENCE_S,
    ) -> https.Answer:
        """Sends any request to an address of HTTP or WebDAV, such as PUT with a file. Raises
        AccessRefused for the status 401 or 403, and StorageDown if no answer comes."""
        with _at_rse(replica["rse"], replica["pfn"]):
            return self._https.request(method, address(replica["pfn"]), _access(replica), headers or {}, body, wait_s)

    def _asking(self, rse: str, pfn: str) -> AbstractContextManager[None]:
        return self.retries.asking(rse, origin(address(pfn)))

    def _by_xrootd(self, replica: Mapping[str, Any], read: Callable[[str, xrootd.XrootdLogin], _T]) -> _T:
        """Calls `read` with an address and each login, until one is not refused."""
        rse, pfn = replica["rse"], replica["pfn"]
        self._check_host(urlsplit(origin(pfn)).hostname or "")
        self.warn_of_bypass(origin(pfn))
        if replica.get("needs_tls"):
            pfn = f"roots://{pfn.partition('://')[2]}"
        refusals = []
        for token in self.tokens.tries(rse, pfn, ends_without=True):
            ways = ["ztn"] if token else []
            if self._shows_x509:
                ways.append("gsi")
            try:
                return read(pfn, xrootd.XrootdLogin(",".join([*ways, "unix"]), self._x509, token))
            except AccessRefused as refusal:
                refusals.append(refusal)
            except TlsFailed as failure:
                if (advice := xrootd_advice(origin(replica["pfn"]))) is None:
                    raise
                raise AccessRefused(f"{NO_CHECKSUM}, and {advice}" if replica.get("needs_tls") else advice) from failure
        if why := self.tokens.why_withheld(rse):
            raise AccessRefused(without_token(refusals[0], why))
        raise refusals[0]

    def _check_host(self, host: str) -> None:
        if host != self._member and not _names_this_machine(self._member) and self._is_local(host):
            raise ReplicaFailed(f"{host} is a local address, so it is refused from the remote server {self._member}")


def _access(replica: Mapping[str, Any]) -> https.Access:
    return https.Access(replica["rse"], bool(replica.get("needs_tls")))


@contextmanager
def _at_rse(rse: str, pfn: str) -> Iterator[None]:
    """Refuses an address that this machine cannot read, and names the RSE in each failure."""
    try:
        if why := why_unreadable(pfn):
            raise ReplicaFailed(why)
        yield
    except ReplicaFailed as error:
        raise error.at_rse(rse) from error


def _warn_of_bypass(host: str) -> None:
    if warning := net.bypass_warning(host):
        logging.getLogger("nsync.storage").warning("%s", warning)


def _names_this_machine(host: str) -> bool:
    try:
        ip = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return host == "localhost"
    ip = getattr(ip, "ipv4_mapped", None) or ip
    return ip.is_loopback or ip.is_link_local or ip.is_unspecified


def _is_local(host: str) -> bool:
    """Tells whether a host name resolves to an address of this machine or of its link."""
    try:
        return any(_names_this_machine(str(ip)) for *_, (ip, *_) in socket.getaddrinfo(host, None))
    except (OSError, UnicodeError):  # only a proxy may know it
        return False
