"""Asks this instance's own server and storage as a reader does: without any credential."""

from __future__ import annotations

import socket
import ssl
import struct
import urllib.request
from collections.abc import Collection, Sequence
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPException
from typing import NamedTuple, Optional
from urllib.error import URLError
from urllib.parse import quote, urlsplit

from nsync.client.reader.errors import WrongRequest
from nsync.client.reader.requesting import MemberFailed, MemberNotPublic, Requester
from nsync.common import net
from nsync.common.net import EgressProxy, HttpPolicy
from nsync.common.wording import printable
from nsync.core.namespace.storage import StorageProtocol
from nsync.records.pfn import WEB_SCHEMES, XROOTD_SCHEMES

TIMEOUT_S = 4.0
"""The time for the server's answer, and for each step of a storage. An operator waits for it."""

UP, DOWN, UNCHECKED = "up", "down", "unchecked"
NO_ANSWER = "does not answer (timed out)"
PROBED_SCHEMES = (*WEB_SCHEMES, *XROOTD_SCHEMES)

_OUT_OF_SERVICE = (500, 502, 503, 504)
_XROOTD_PORT = 1094
_XROOTD_HANDSHAKE = struct.pack(">5i", 0, 0, 0, 4, 2012)
"""The first bytes of a client. A server answers them before any login, and before TLS."""


class Reach(NamedTuple):
    """Says whether an address answers."""

    state: str
    """UP, DOWN or UNCHECKED."""
    reason: str = ""


class PublicAnswer(NamedTuple):
    """The instance that answers readers at an address, or why none does."""

    instance: Optional[str] = None
    problem: str = ""
    is_off: bool = False
    """Tells whether nsync answered that `[nsync] public` is off."""


def ask_server(server: str, egress: EgressProxy) -> PublicAnswer:
    """Returns what a reader gets from the Rucio server at this address."""
    try:
        with closing(Requester(HttpPolicy.DOCTOR_MEMBER, egress)) as requester:
            instances = requester.get(server, "instances", "", TIMEOUT_S)["instances"]
    except MemberFailed as failure:
        return PublicAnswer(problem=f"it {failure}", is_off=isinstance(failure, MemberNotPublic))
    except WrongRequest as error:
        return PublicAnswer(problem=f"it refuses the request: {error}")
    names = [instance["name"] for instance in instances if instance["me"]]
    if len(names) != 1:
        return PublicAnswer(problem="its answer is not that of nsync")
    return PublicAnswer(names[0])


def read_problem(protocols: Sequence[StorageProtocol], path: str) -> Optional[str]:
    """Says why an unauthenticated client cannot read the file at `path`, or why that is not known;
    None if it works. It tries the best protocol that it can speak."""
    if (url := best_url(protocols, WEB_SCHEMES, path)) is not None:
        return _first_byte_problem(url)
    schemes = ", ".join(dict.fromkeys(protocol.scheme for protocol in protocols if protocol.wan is not None))
    if not schemes:
        return "it has no protocol for reading over the WAN"
    return f"it was not tried, since it has only {schemes}; this check supports only HTTP and WebDAV"


def best_url(protocols: Sequence[StorageProtocol], schemes: Collection[str], path: str = "") -> Optional[str]:
    """Returns the address of `path` by the best WAN protocol with one of these schemes."""
    usable = [protocol for protocol in protocols if protocol.wan is not None and protocol.scheme in schemes]
    if not usable:
        return None
    best = min(usable, key=lambda protocol: protocol.wan or 0)
    host = f"{best.hostname}:{best.port}" if best.port else best.hostname
    below = f"{'' if best.prefix.startswith('/') else '/'}{best.prefix.removesuffix('/')}/{path}"
    return f"{WEB_SCHEMES.get(best.scheme, best.scheme)}://{host}{quote(below)}"


def _first_byte_problem(url: str) -> Optional[str]:
    chain = net.RedirectChain(HttpPolicy.DOCTOR_STORAGE, url)
    try:
        while True:
            status, location = _ask("GET", chain.url, {"Range": "bytes=0-0"})
            if not (location and 300 <= status < 400):
                return None if status in (HTTPStatus.OK, HTTPStatus.PARTIAL_CONTENT) else f"{url} answers {status}"
            chain.follow(location)
    except net.AnswerRefused as error:
        return f"{url} {error}"
    except (OSError, HTTPException, ValueError) as error:
        return _after_failure(url, error).reason


def reach(url: str, proxy: Optional[str] = None, files: Sequence[str] = ()) -> Reach:
    """Tells whether a server or storage answers at all. It follows no redirect.

    `files` are the addresses of files that a web storage should have. It is down if it has none of
    them, since a server goes on answering when its disk is not mounted.
    """
    try:
        if urlsplit(url).scheme in XROOTD_SCHEMES:
            _greet_xrootd(url)
            return Reach(UP)
        for asked in files or [url]:
            status, _ = _ask("HEAD", asked, {}, proxy)
            if status != HTTPStatus.NOT_FOUND:
                break
    except (OSError, HTTPException, ValueError) as error:
        return _after_failure(url, error)
    if files and status == HTTPStatus.NOT_FOUND:
        return Reach(DOWN, f"it answers 404 (not found) for files that Rucio lists there, such as {files[0]}")
    return Reach(DOWN, f"{url} answers {status}") if status in _OUT_OF_SERVICE else Reach(UP)


def _after_failure(url: str, error: BaseException) -> Reach:
    """Judges a request that got no answer."""
    cause = error.reason if isinstance(error, URLError) and isinstance(error.reason, OSError) else error
    why = printable(net.cause_text(cause))
    if isinstance(cause, socket.timeout):
        return Reach(DOWN, f"{url} {NO_ANSWER}")
    if isinstance(cause, ssl.SSLError) and "ALERT" in (cause.reason or ""):
        return Reach(UP, f"{url} refuses the connection; it may require a client certificate ({cause.reason})")
    # A server that wants a client certificate may also hang up before its alert is read.
    if isinstance(cause, (ssl.SSLError, ConnectionResetError, BrokenPipeError)):
        return Reach(UNCHECKED, f"{url} hangs up without an answer")
    return Reach(DOWN, f"{url} does not answer ({why})")


def _ask(method: str, url: str, headers: dict[str, str], proxy: Optional[str] = None) -> tuple[int, Optional[str]]:
    """Sends one request, and returns the status and the header Location. It reads no body. It sends
    no secret and trusts no answer, so it does not verify the certificate."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    opener = urllib.request.OpenerDirector()  # it has no handlers for redirects, errors and passwords
    opener.add_handler(urllib.request.ProxyHandler({"https": proxy} if proxy else {}))
    opener.add_handler(urllib.request.HTTPHandler())
    opener.add_handler(urllib.request.HTTPSHandler(context=tls))
    opener.add_handler(urllib.request.UnknownHandler())
    request = urllib.request.Request(url, headers={"User-Agent": net.USER_AGENT, **headers}, method=method)  # noqa: S310
    with opener.open(request, timeout=TIMEOUT_S) as answer:
        return answer.status, answer.headers["Location"]


def _greet_xrootd(url: str) -> None:
    parts = urlsplit(url)
    with socket.create_connection((parts.hostname, parts.port or _XROOTD_PORT), TIMEOUT_S) as connection:
        connection.sendall(_XROOTD_HANDSHAKE)
        if not connection.recv(1):
            raise ConnectionResetError
