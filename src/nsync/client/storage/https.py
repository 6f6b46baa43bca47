"""Reads ranges of files over HTTP and WebDAV, and sends the other requests to such storage.

It uses urllib3 and not requests, which would look for passwords in ~/.netrc. A certificate is
checked against the authorities of the system and of the grid. Rucio checks none, and much storage
has one that is unknown here. So after a warning it is used all the same, but without a token,
unless the user has named the authorities in NSYNC_STORAGE_CA. A strict client uses such storage
only at a loopback address.
"""

from __future__ import annotations

import gzip
import ipaddress
import logging
import os
import re
import ssl
import threading
import warnings
import zlib
from collections.abc import Generator, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Callable, NamedTuple, Optional, TypeVar, Union
from urllib.parse import unquote, urlsplit

import urllib3  # type: ignore[import-untyped]
from urllib3 import exceptions
from urllib3.util.ssl_match_hostname import CertificateError  # type: ignore[import-untyped]

from nsync.client.storage import sending
from nsync.client.storage.facts import FileFacts, X509Files, checksum_wait_s, digests_in
from nsync.client.storage.failures import (
    NO_CHECKSUM,
    AccessRefused,
    FileAbsent,
    Interrupted,
    ReplicaFailed,
    ServerError,
    StorageBusy,
    StorageDown,
    origin,
)
from nsync.client.storage.retries import Retries
from nsync.client.storage.tokens import Tokens, may_get_token, without_token
from nsync.client.storage.unverified import UnverifiedTls, why_unverified
from nsync.common import net
from nsync.common.net import HttpPolicy
from nsync.records.pfn import WEB_SCHEMES, is_signed

SCHEMES = frozenset(WEB_SCHEMES)
CHUNK_BYTES = 1 << 18
"""Limits one read. It fits the processor's cache, and a slow line still shows progress."""
CONNECT_S = 10
"""Limits the wait for a connection: three lost packets."""
SILENCE_S = 60
"""Limits the wait for the next byte. Busy storage queues a request for a while."""
CONNECTIONS_MAX = 64
"""Limits the idle connections to one host: one for each thread of the widest download."""
SMALL_BODY_BYTES = 1 << 16
"""Limits an unwanted body that is read to keep its connection."""

_STATUS = {
    401: (AccessRefused, "it requires a login"),
    403: (AccessRefused, "it denies access to the file"),
    404: (FileAbsent, "it does not have the file"),
}
_REFUSED = (401, 403)
_READING = ("GET", "HEAD", "PROPFIND")
_BUSY = (429, 502, 503, 504)
_NOT_ENCODED = ("identity", "aws-chunked", "")
"""SeaweedFS repeats the `aws-chunked` of an upload, and sends the plain bytes."""
_ASK_LOCALITY = (
    b'<?xml version="1.0"?><propfind xmlns="DAV:"><prop>'
    b'<FileLocality xmlns="http://srm.lbl.gov/StorageResourceManager"/></prop></propfind>'
)
_LOCALITY = re.compile(rb"FileLocality[^<>]{0,200}>\s*([A-Z_]+)\s*<")
_log = logging.getLogger("nsync.storage")
_Tls = TypeVar("_Tls", bound=ssl.SSLContext)

Body = Union[bytes, Path, None]
"""What a request sends. A file is opened anew for each try and each redirect."""


class Access(NamedTuple):
    """Says on which terms a storage is asked."""

    rse: Optional[str] = None
    """The RSE whose token it may get."""
    needs_tls: bool = False
    """Tells whether each host must prove who it is, since no checksum covers the bytes."""


class Answer(NamedTuple):
    """Holds the answer to `Connections.request`."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    """Its first SMALL_BODY_BYTES."""


class Connections:
    """Keeps the connections to storages. `check_host` raises for a host that must not be asked."""

    def __init__(
        self,
        x509: Optional[X509Files],
        check_host: Callable[[str], None],
        is_strict: bool,
        retries: Optional[Retries] = None,
        tokens: Optional[Tokens] = None,
    ) -> None:
        self._tokens = tokens or Tokens()
        self.retries = retries or Retries(patience_s=0)
        self._check_host, self._is_strict, self._lock = check_host, is_strict, threading.Lock()
        self._verified_tls = cache(lambda: _with_x509(net.tls_context(HttpPolicy.STORAGE), x509))
        self._proxy_for = cache(lambda host: net.proxy_for(HttpPolicy.STORAGE, host))
        self._managers: dict[tuple[Optional[str], ssl.SSLContext], Any] = {}
        self._unverified: dict[str, UnverifiedTls] = {}
        self._x509, self._x509_version = x509, _version_of(x509)
        self._tells_locality: dict[str, bool] = {}
        self.takes_several_ranges: dict[str, bool] = {}
        """What `HttpFile` has learnt of each host."""

    def close(self) -> None:
        """Closes all idle connections."""
        with self._lock:
            managers, self._managers = self._managers, {}
        for manager in managers.values():
            for key in manager.pools.keys():  # noqa: SIM118 - it cannot be iterated
                manager.pools[key].close()

    def read(
        self, url: str, access: Access, start: int, end: Optional[int], size: Optional[int]
    ) -> Generator[bytes, None, None]:
        """Yields a range of a file. After a broken connection it goes on where it was."""
        return self.retries.resume(lambda offset: self._read_once(url, access, offset, end, size), start, end)

    @contextmanager
    def get(self, url: str, access: Access, ranges: str) -> Iterator[tuple[Any, str]]:
        """Asks once with the header Range. Provides an answer with the status 200, 206 or 416, and
        the address that gave it."""
        answer, location = self._follow_to("GET", url, access, {"Range": ranges}, SILENCE_S)
        try:
            if answer.status not in (200, 206, 416):
                raise _refusal(answer, origin(url))
            yield answer, location
        except (exceptions.HTTPError, OSError) as error:
            raise _failure(origin(url), error) from error
        finally:
            _release(answer)

    def stat(self, url: str, access: Access, algorithm: Optional[str], size: int) -> FileFacts:
        """Returns what a storage says of a file, with a checksum if it gives one (RFC 3230)."""
        if is_signed(url):
            return self.retries.repeat(lambda: self._stat_by_get(url))
        facts = self.retries.repeat(lambda: self._stat_by_head(url, access, algorithm, size))
        # After HEAD, whose answer tells whether the server is dCache.
        locality = self._locality(url, access)
        return facts._replace(is_offline=locality == "NEARLINE", is_lost=locality in ("LOST", "UNAVAILABLE"))

    def one_byte(self, url: str, access: Access, size: int) -> bytes:
        """Returns the last byte of a file, or the first if the server knows no ranges."""
        return self.retries.repeat(lambda: self._one_byte_once(url, access, size))

    def request(
        self, method: str, url: str, access: Access, headers: Mapping[str, str], body: Body, wait_s: float
    ) -> Answer:
        """Sends any request once. Raises ReplicaFailed if it is refused, or gets no answer."""
        answer = self._follow(method, url, access, headers, wait_s, body)
        try:
            if answer.status in _REFUSED:
                raise _refusal(answer, origin(url))
            return Answer(answer.status, answer.headers, answer.read(SMALL_BODY_BYTES))
        except (exceptions.HTTPError, OSError) as error:
            raise _failure(origin(url), error) from error
        finally:
            _release(answer)

    def has_token(self, url: str, access: Access) -> bool:
        """Tells whether there is a token for an address."""
        return access.rse is not None and self._tokens.chosen(access.rse, url) is not None

    def head_status(self, url: str, wait_s: float) -> int:
        """Asks once with HEAD, without a token. Returns the HTTP status."""
        answer = self._follow("HEAD", url, Access(), {}, wait_s)
        _release(answer)
        return int(answer.status)

    def _stat_by_head(self, url: str, access: Access, algorithm: Optional[str], size: int) -> FileFacts:
        headers = {"Want-Digest": algorithm} if algorithm else {}
        try:
            answer = self._follow("HEAD", url, access, headers, SILENCE_S + (checksum_wait_s(size) if algorithm else 0))
        except AccessRefused:
            if algorithm:  # the refusal may concern only the checksum
                return self._stat_by_head(url, access, None, size)
            raise
        _release(answer)
        if algorithm and answer.status not in (200, 404, *_BUSY):  # so XRootD answers without that algorithm
            return self._stat_by_head(url, access, None, size)
        if answer.status != 200:
            raise _refusal(answer, origin(url))
        if answer.headers.get("Server", "").startswith("dCache"):
            self._tells_locality[origin(url)] = True
        return _facts_in(answer.headers, answer.headers.get("Content-Length", ""))

    def _stat_by_get(self, url: str) -> FileFacts:
        """Asks for one byte, since an address that is signed for GET is refused for HEAD."""
        answer = self._follow("GET", url, Access(), {"Range": "bytes=0-0"}, SILENCE_S)
        _release(answer)
        if answer.status == 416:  # it has no first byte
            return FileFacts(0, {})
        if answer.status == 206:
            return _facts_in(answer.headers, answer.headers.get("Content-Range", "").rpartition("/")[2])
        if answer.status == 200:
            return _facts_in(answer.headers, answer.headers.get("Content-Length", ""))
        raise _refusal(answer, origin(url))

    def _locality(self, url: str, access: Access) -> Optional[str]:
        """Returns dCache's locality of a file, such as NEARLINE for one that is only on tape. A
        storage that does not tell it is not asked again. A failure counts only at one that does,
        or at a busy one, which has not said yet whether it does."""
        host = origin(url)
        if self._tells_locality.get(host) is False:
            return None
        try:
            locality = self.retries.repeat(lambda: self._ask_locality(url, access))
        except ReplicaFailed as failure:
            if self._tells_locality.get(host) or isinstance(failure, StorageBusy):
                raise
            locality = None
        self._tells_locality.setdefault(host, locality is not None)
        return locality

    def _ask_locality(self, url: str, access: Access) -> Optional[str]:
        """Asks once with PROPFIND. Returns None if the answer has no locality."""
        headers = {"Depth": "0", "Content-Type": "application/xml"}
        answer = self._follow("PROPFIND", url, access, headers, SILENCE_S, _ASK_LOCALITY)
        try:
            text = f"{origin(url)} does not say whether the file is on disk (HTTP {answer.status})"
            if answer.status in _BUSY:
                raise StorageBusy(text, net.retry_after_s(answer.headers) or 0)
            if answer.status == 500:
                raise Interrupted(text)
            match = _LOCALITY.search(answer.read(SMALL_BODY_BYTES))
            return match[1].decode() if match else None
        except (exceptions.HTTPError, OSError) as error:
            raise _failure(origin(url), error) from error
        finally:
            _release(answer)

    def _one_byte_once(self, url: str, access: Access, size: int) -> bytes:
        answer = self._follow("GET", url, access, {"Range": f"bytes={size - 1}-{size - 1}"}, SILENCE_S)
        try:
            _, told_size = _position(answer, size - 1, origin(url))
            return b"" if _is_other_file(answer, told_size, size) else bytes(answer.read(1))
        except (exceptions.HTTPError, OSError) as error:
            raise _failure(origin(url), error) from error
        finally:
            _release(answer)

    def _read_once(
        self, url: str, access: Access, start: int, end: Optional[int], file_size: Optional[int]
    ) -> Generator[bytes, None, None]:
        """Yields a range of a file from one answer. With `file_size`, it unpacks a file that the
        server has compressed. Raises Interrupted if the answer ends early."""
        answer = self._answer_with_range(url, access, start, end, file_size)
        if answer is None:
            return
        try:
            if answer.status == 416:  # the file ends before `start`
                return
            offset, told_size = _position(answer, start, origin(url))
            body = answer
            if file_size is not None and is_compressed(answer, url, file_size):
                body = gzip.GzipFile(fileobj=answer, mode="rb")
                told_size = None  # it is that of the compressed bytes
            elif answer.status == 200 and told_size is not None and told_size <= start:
                return
            reached = yield from _chunks_within(body, offset, start, end)
            if told_size is not None and reached < told_size and (end is None or reached < end):
                raise Interrupted(f"{origin(url)} sends only a part of the file")
        except (gzip.BadGzipFile, zlib.error) as error:  # first, since BadGzipFile is an OSError
            raise ReplicaFailed(
                f"{origin(url)} sends the file compressed, and it cannot be unpacked ({error})"
            ) from error
        except (exceptions.HTTPError, OSError, EOFError) as error:
            raise _failure(origin(url), error) from error
        finally:
            _release(answer)

    def _answer_with_range(
        self, url: str, access: Access, start: int, end: Optional[int], file_size: Optional[int]
    ) -> Any:
        """Asks for a range, and asks in another way if the server cannot serve it as it was asked.
        Returns the answer, or None if the file ends before `start`."""
        headers = {}
        if end is not None:
            headers["Range"] = f"bytes={start}-{end - 1}"
        elif start:
            headers["Range"] = f"bytes={start}-"
        answer = self._follow("GET", url, access, headers, SILENCE_S)
        if (true_end := _end_of_uncut_range(answer)) is not None:
            _release(answer)
            if start >= true_end:
                return None
            answer = self._follow("GET", url, access, {"Range": f"bytes={start}-{true_end - 1}"}, SILENCE_S)
        if headers and file_size is not None and _may_be_compressed(answer, url, start, file_size):
            _release(answer)  # a part of the compressed bytes cannot be unpacked, so all are read
            answer = self._follow("GET", url, access, {}, SILENCE_S)
        return answer

    def _follow(
        self, method: str, url: str, access: Access, headers: Mapping[str, str], wait_s: float, body: Body = None
    ) -> Any:
        return self._follow_to(method, url, access, headers, wait_s, body)[0]

    def _follow_to(
        self, method: str, url: str, access: Access, headers: Mapping[str, str], wait_s: float, body: Body = None
    ) -> tuple[Any, str]:
        """Returns the answer after all tries and redirects, and the address that gave it. Raises
        AccessRefused if the cause of a refusal may be that the token had to stay here."""
        first, explained = origin(url), None
        tokens = self._tokens.tries(access.rse, url, ends_without=method in _READING) if access.rse else [None]
        for token in tokens:
            answer, location = self._follow_once(method, url, token, access.needs_tls, headers, wait_s, body)
            if answer.status not in _REFUSED:
                return answer, location
            _release(answer)
            if why := self._why_no_token(url, location, access, token):
                explained = without_token(_refusal(answer, origin(location)), why)
            if first in self._unverified:  # each further try would be the same
                break
        if explained:
            raise AccessRefused(explained)
        return answer, location

    def _why_no_token(self, url: str, location: str, access: Access, token: Optional[str]) -> Optional[str]:
        """Says why the user's token did not reach `location`, to which a request for `url` has led.
        Returns None if it did, if she has none, or if a signature stands in for it."""
        first = origin(url)
        if access.rse is None or is_signed(url):
            return None
        if token is None:
            if first.startswith("http:") and self.has_token(url.replace("http", "https", 1), access):
                return "it has no TLS"
            return self._tokens.why_withheld(access.rse)
        if first in self._unverified:
            return self._unverified[first].advice()
        if origin(location) != first and not is_signed(location):
            return (
                f"{first} has redirected to it, and nsync sends a token to no other host or port; tell the storage's"
                " operator"
            )
        return None

    def _follow_once(
        self,
        method: str,
        url: str,
        token: Optional[str],
        needs_tls: bool,
        headers: Mapping[str, str],
        wait_s: float,
        body: Body,
    ) -> tuple[Any, str]:
        """Follows all redirects of one try. Only the first host gets the token."""
        first, chain = origin(url), net.RedirectChain(HttpPolicy.STORAGE, url)
        while True:
            answer = self._ask(method, chain.url, token, needs_tls, headers, wait_s, body)
            if not (location := answer.get_redirect_location()):
                return answer, chain.url
            _release(answer)
            try:
                chain.follow(location)
            except net.AnswerRefused as error:
                raise ReplicaFailed(f"{first} {error}") from None
            if origin(chain.url) != first or not may_get_token(chain.url):
                token = None  # for good, also if a later redirect leads back

    def _ask(
        self,
        method: str,
        url: str,
        token: Optional[str],
        needs_tls: bool,
        more: Mapping[str, str],
        wait_s: float,
        body: Body,
    ) -> Any:
        """Sends one request. If the server's certificate cannot be verified, and `_distrust` allows
        it, the request is sent again without verification, and so without the token."""
        host = origin(url)
        self._check_host(urlsplit(host).hostname or "")
        self._notice_new_certificate()
        if needs_tls and not host.startswith("https:"):
            raise AccessRefused(f"{NO_CHECKSUM}, and {host} has no TLS")
        unverified = self._unverified.get(host)
        headers = {"User-Agent": net.USER_AGENT, "Accept-Encoding": "identity", **more}
        if token and not unverified:
            headers["Authorization"] = f"Bearer {token}"
        with ExitStack() as stack:
            content: Any = body
            if isinstance(body, Path):
                file = sending.SentFile(stack.enter_context(body.open("rb")), body.stat().st_size, wait_s)
                content = [file]
                headers.update(file.headers())
            try:
                answer = self._manager(self._proxy_for(host), unverified).urlopen(
                    method,
                    url,
                    body=content,
                    headers=headers,
                    timeout=urllib3.Timeout(connect=min(CONNECT_S, wait_s), read=wait_s),
                    redirect=False,
                    preload_content=False,
                    decode_content=False,
                )
            except (exceptions.HTTPError, OSError, ValueError) as error:
                cause = net.root_cause(error)
                if unverified or not isinstance(cause, (ssl.SSLCertVerificationError, CertificateError)):
                    raise _failure(host, error) from error
                self._distrust(host, cause)
                return self._ask(method, url, token, needs_tls, more, wait_s, body)
        if needs_tls and unverified:  # only now, since the connection has shown the name of the CA
            _release(answer)
            raise AccessRefused(f"{NO_CHECKSUM}, and {unverified.advice()}")
        return answer

    def _notice_new_certificate(self) -> None:
        """Connects anew when the X.509 proxy was renewed. A long job outlives the first."""
        version = _version_of(self._x509)
        if version is not None and version != self._x509_version:
            with self._lock:
                self._verified_tls.cache_clear()
                for tls in self._unverified.values():
                    _with_x509(tls, self._x509)
            self.close()
            self._x509_version = version

    def _distrust(self, host: str, cause: Exception) -> None:
        """Raises AccessRefused for a host whose certificate cannot be verified, if this client must
        verify it. Otherwise it warns once, and notes that the host is used unverified."""
        text = why_unverified(host, cause)
        if os.environ.get(net.STORAGE_CA):
            raise AccessRefused(f"{text} with the CA certificates in {net.STORAGE_CA}")
        if self._is_strict and not _is_loopback(host):
            raise AccessRefused(f"{text}; put its CA certificate into the folder that X509_CERT_DIR names")
        with self._lock:
            if host not in self._unverified:
                if not self._is_strict:
                    _log.warning(
                        f"{text}. Reading continues, and whole files that have a checksum are verified. No login token"
                        f" is sent there. To refuse such storage, set {net.STORAGE_CA}."
                    )
                for called in (host, self._proxy_for(host) or host):  # urllib3 names a web proxy in its place
                    peer = re.escape(urlsplit(called).hostname or "")
                    warnings.filterwarnings("ignore", f"Unverified HTTPS request is being made to host '{peer}'")
                self._unverified[host] = _with_x509(UnverifiedTls.after(host, cause), self._x509)

    def _manager(self, proxy: Optional[str], unverified: Optional[UnverifiedTls]) -> Any:
        """Returns the pool for a context, so a verified request never takes another connection."""
        with self._lock:
            tls = unverified or self._verified_tls()
            if (proxy, tls) not in self._managers:
                self._managers[proxy, tls] = sending.enable(_new_manager(proxy, tls))
            return self._managers[proxy, tls]


def _facts_in(headers: Any, length: str) -> FileFacts:
    return FileFacts(
        int(length) if re.fullmatch(r"[0-9]{1,20}", length) else None,
        digests_in(headers.get("Digest", "")),
        headers.get("Content-Type", "").partition(";")[0].strip().lower(),
        is_encoded=headers.get("Content-Encoding", "identity").lower() not in _NOT_ENCODED,
        has_version="ETag" in headers or "Last-Modified" in headers,
    )


def _version_of(x509: Optional[X509Files]) -> Optional[list[tuple[int, int, int]]]:
    """Returns what changes when a certificate is renewed; None while its files are absent."""
    try:
        files = [Path(path).stat() for path in x509 or ()]
    except OSError:
        return None
    return [(file.st_ino, file.st_mtime_ns, file.st_size) for file in files]


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(urlsplit(host).hostname or "").is_loopback
    except ValueError:
        return False


def _new_manager(proxy: Optional[str], tls: ssl.SSLContext) -> Any:
    """Returns a pool manager of urllib3 that connects directly, or through an HTTP or SOCKS
    proxy."""
    options = {
        "num_pools": CONNECTIONS_MAX,
        "maxsize": CONNECTIONS_MAX,
        "retries": False,
        "ssl_context": tls,
        "cert_reqs": tls.verify_mode,
    }
    if proxy is None:
        return urllib3.PoolManager(**options)
    parts = urlsplit(proxy := proxy if "://" in proxy else f"http://{proxy}")
    user, password = unquote(parts.username or ""), unquote(parts.password or "")
    if not parts.scheme.startswith("socks"):
        login = urllib3.make_headers(proxy_basic_auth=f"{user}:{password}" if user else None)
        return urllib3.ProxyManager(proxy, proxy_headers=login, **options)
    if find_spec("socks") is None:
        raise ValueError("a SOCKS proxy needs: pip install pysocks")
    from urllib3.contrib.socks import SOCKSProxyManager  # type: ignore[import-untyped]

    address = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"  # its errors would show the password
    return SOCKSProxyManager(address, user or None, password or None, **options)


def _with_x509(tls: _Tls, x509: Optional[X509Files]) -> _Tls:
    tls.check_hostname = False  # urllib3 compares the name itself, also an IP address
    if x509:
        try:
            tls.load_cert_chain(x509.certificate, x509.key, password="")
        except OSError as error:
            _log.warning(f"storage does not get your X.509 proxy, since {x509.certificate} cannot be used: {error}")
    return tls


def _end_of_uncut_range(answer: Any) -> Optional[int]:
    """Returns the size of the file, if a server has not cut a range at its end; otherwise None.

    XRootD 5.5 sends no byte of a range that is open, or that reaches beyond the file.
    """
    match = re.fullmatch(r"bytes \d{1,20}-(-1|\d{1,20})/(\d{1,20})", answer.headers.get("Content-Range", ""))
    if answer.status != 206 or not match:
        return None
    last, size = int(match[1]), int(match[2])
    return None if 0 <= last < size else size


def _position(answer: Any, start: int, host: str) -> tuple[int, Optional[int]]:
    """Returns where in the file a body begins, and the size of the file if it is told."""
    if answer.status == 200:  # also from a server that ignores Range
        return 0, answer.length_remaining
    if answer.status == 206:
        match = re.fullmatch(r"bytes (\d{1,20})-(\d{1,20})/(\d{1,20}|\*)", answer.headers.get("Content-Range", ""))
        if not match or int(match[1]) > start:
            raise ReplicaFailed(f"{host} sends a different part of the file than requested")
        first, last, size = match.groups()
        return int(first), int(last) + 1 if size == "*" else int(size)
    raise _refusal(answer, host)


def _chunks_within(body: Any, offset: int, start: int, end: Optional[int]) -> Generator[bytes, None, int]:
    """Yields the bytes between `start` and `end` of a body that begins at `offset` in the file.
    Returns the offset up to which it has read."""
    while (end is None or offset < end) and (chunk := body.read(CHUNK_BYTES)):
        within = chunk[max(start - offset, 0) : None if end is None else end - offset]
        offset += len(chunk)
        if within:
            yield within
    return offset


def is_compressed(answer: Any, url: str, file_size: int) -> bool:
    """Tells whether a server has compressed a file, although it was asked not to. Some servers send
    the same header for a file that is itself packed, so the size decides, or else the name."""
    if answer.headers.get("Content-Encoding", "").lower() not in ("gzip", "x-gzip"):
        return False
    told_size = answer.headers.get("Content-Length", "")
    if answer.status == 206:
        told_size = answer.headers.get("Content-Range", "").rpartition("/")[2]
    if re.fullmatch("[0-9]{1,20}", told_size):
        return int(told_size) != file_size
    return not urlsplit(url).path.lower().endswith((".gz", ".tgz"))


def _may_be_compressed(answer: Any, url: str, start: int, file_size: int) -> bool:
    """Tells whether the answer to a range may be about the compressed file, which ends earlier."""
    if answer.status == 416:
        return start < file_size
    return answer.status == 206 and is_compressed(answer, url, file_size)


def _is_other_file(answer: Any, told_size: Optional[int], file_size: int) -> bool:
    """Tells whether an answer is not about a file of this size."""
    if told_size is None:
        return bool(answer.headers.get("Content-Type", "").lower().startswith("text/html"))
    return told_size != file_size and not answer.headers.get("Content-Range", "").endswith("/*")


def _refusal(answer: Any, host: str) -> ReplicaFailed:
    """Returns the failure for a status."""
    if answer.status in _BUSY:
        wait_s = net.retry_after_s(answer.headers) or 0
        pause = f", and asks for a pause of {wait_s:.0f} s" if wait_s >= 1 else ""
        return StorageBusy(f"{host} is out of service or too busy (HTTP {answer.status}){pause}", wait_s)
    other = ServerError if answer.status >= 500 else ReplicaFailed
    kind, text = _STATUS.get(answer.status, (other, "it answers with an error"))
    return kind(f"{text} (HTTP {answer.status} from {host})")


def _release(answer: Any) -> None:
    """Keeps the connection of an answer, unless much of the body is unread."""
    if answer.length_remaining is not None and answer.length_remaining <= SMALL_BODY_BYTES:
        answer.drain_conn()
    answer.close()
    answer.release_conn()


def _failure(host: str, error: BaseException) -> ReplicaFailed:
    """Returns the failure for an error of urllib3 or of the socket."""
    cause = net.root_cause(error)
    why = net.cause_text(error)
    if isinstance(error, (exceptions.TimeoutError, exceptions.ProxyError)):  # also a refused connection
        return StorageDown(f"{host} does not answer ({why})")
    if isinstance(error, ValueError):
        return ReplicaFailed(f"{host} cannot be queried ({why})")
    if isinstance(cause, ssl.SSLError) and "ALERT" in str(cause):
        return AccessRefused(f"{host} refuses the connection; it may require a valid X.509 proxy ({why})")
    return Interrupted(f"the connection to {host} broke ({why})")
