"""Holds the rules for outgoing HTTP: trust, proxies, redirects, bounded bodies and `Retry-After`.

Each client has a row in `HttpPolicy`. The rows differ on purpose: a token must not follow a
redirect, and a service must not depend on the variables of a shell. The clients use different
libraries, so nothing here sends a request. Peers have pinned keys and limits of their own
(transport.http), and use only `EgressProxy`.

A node can be installed without requests, so that library is imported only where it is used.
"""

from __future__ import annotations

import os
import re
import socket
import ssl
import time
from collections.abc import Iterable, Mapping
from datetime import timezone
from email.utils import parsedate_to_datetime
from enum import Enum, auto, unique
from pathlib import Path
from typing import NamedTuple, Optional
from urllib.parse import urljoin, urlsplit

from nsync import __version__
from nsync.errors import ConfigError

USER_AGENT = f"nsync/{__version__}"
STORAGE_CA = "NSYNC_STORAGE_CA"
"""The variable with a file or folder of the only authorities to trust for storage."""
CHUNK_BYTES = 1 << 16
"""The size of one read of a body, and so the most by which a body can pass its limit."""
WILDCARDS = {socket.AF_INET: "0.0.0.0", socket.AF_INET6: "::"}  # noqa: S104 - if the operator asks for one
"""The address that stands for all addresses of this host, in each family."""


class Authorities(Enum):
    """Says who may have signed the certificate of a server."""

    SYSTEM = auto()
    GRID = auto()
    """Those of the system and of the grid. requests adds its own, or REQUESTS_CA_BUNDLE."""
    STORAGE = auto()
    """Only those in NSYNC_STORAGE_CA if it is set; else those of the system and of the grid."""
    LOGIN = auto()
    """Those that are configured with the login. requests loads them."""


class ProxyFrom(Enum):
    """Says what names the proxy."""

    NOWHERE = auto()
    SHELL = auto()
    """HTTPS_PROXY, NO_PROXY and the like."""
    CONFIG = auto()
    """[nsync] egress_proxy."""


class Redirects(Enum):
    """Says which redirects are followed. None leads to another protocol than HTTP."""

    NONE = auto()
    SAME_HOST = auto()
    KEEP_TLS = auto()
    ANY = auto()


@unique
class HttpPolicy(Enum):
    """Lists the clients. The two numbers limit the redirects of one request, and the seconds that
    `Retry-After` can make the client wait."""

    # A reader at the public routes. It sends no credential, but trusts the checksums that it gets.
    # It waits long, since all members are busy when many jobs start together.
    MEMBER = (Authorities.GRID, ProxyFrom.SHELL, Redirects.KEEP_TLS, 5, 120)
    # A reader at a storage. Its front end redirects to pools, also without TLS, so only the first
    # host gets the token. Another replica is better than a long wait.
    STORAGE = (Authorities.STORAGE, ProxyFrom.SHELL, Redirects.ANY, 10, 10)
    # A user at her own server. Rucio's client sends the requests; nsync sets only the two numbers.
    OWN_RUCIO = (Authorities.LOGIN, ProxyFrom.SHELL, Redirects.ANY, 30, 60)
    # An import from another Rucio. Its token or password would follow a redirect.
    IMPORT_SOURCE = (Authorities.LOGIN, ProxyFrom.SHELL, Redirects.NONE, 0, 60)
    # A server at another instance, with the token of a user who waits for the answer.
    OTHER_INSTANCE = (Authorities.SYSTEM, ProxyFrom.CONFIG, Redirects.NONE, 0, 4)
    # `nsync doctor` trusts what readers trust. It runs inside a site, so it leaves as the node
    # does, and calls no storage host that the RSE does not name.
    DOCTOR_MEMBER = (Authorities.GRID, ProxyFrom.CONFIG, Redirects.KEEP_TLS, 5, 0)
    DOCTOR_STORAGE = (Authorities.STORAGE, ProxyFrom.NOWHERE, Redirects.SAME_HOST, 3, 0)

    def __init__(
        self, authorities: Authorities, proxy: ProxyFrom, redirects: Redirects, redirects_max: int, wait_s_max: float
    ) -> None:
        self.authorities = authorities
        self.proxy = proxy
        self.redirects = redirects
        self.redirects_max = redirects_max
        self.wait_s_max = wait_s_max

    @property
    def follows_redirects(self) -> bool:
        """Tells whether any redirect is followed."""
        return self.redirects is not Redirects.NONE


class AnswerRefused(Exception):
    """Reports a redirect or a body that is not taken. Its text follows the name of the server."""


# ---- trust


def tls_context(policy: HttpPolicy) -> ssl.SSLContext:
    """Returns a new context that trusts the authorities of a policy. Raises ConfigError."""
    assert policy.authorities is not Authorities.LOGIN, "only the login knows them"
    if policy.authorities is Authorities.SYSTEM:
        return ssl.create_default_context()
    if policy.authorities is Authorities.STORAGE and (named := os.environ.get(STORAGE_CA)):
        return trusting(Path(named), f"{STORAGE_CA}={named}")
    return _trusting_system_and_grid()


def trusting(authorities: Path, shown_as: str = "") -> ssl.SSLContext:
    """Returns a context that trusts only a file or folder of authorities. Raises ConfigError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        if authorities.is_dir():
            context.load_verify_locations(capath=authorities)
        else:
            context.load_verify_locations(cafile=authorities)
    except OSError as error:
        raise ConfigError(f"{shown_as or authorities} holds no CA certificate in PEM format: {error}") from error
    return context


def _trusting_system_and_grid() -> ssl.SSLContext:
    from requests.utils import DEFAULT_CA_BUNDLE_PATH  # type: ignore[import-untyped]

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    system = ssl.get_default_verify_paths()
    if system.cafile is None:  # Windows has a store in place of the file
        context.load_default_certs()
    context.load_verify_locations(system.cafile or DEFAULT_CA_BUNDLE_PATH, system.capath)
    context.load_verify_locations(capath=os.environ.get("X509_CERT_DIR") or "/etc/grid-security/certificates")
    return context


# ---- proxies


class EgressProxy(NamedTuple):
    """Describes the web proxy of a site that allows no other way out.

    The proxy only connects: TLS runs from here to the other instance, so it reads nothing, and pins
    are checked as without it. The variable HTTPS_PROXY is not read, because it is often set for
    other purposes and differs between a shell and a service.
    """

    url: Optional[str] = None
    """The address of the proxy, perhaps with a user and a password; None for no proxy."""
    direct: tuple[str, ...] = ()
    """The hosts that are called without it. A name stands for all names below it too."""

    def for_url(self, url: str) -> Optional[str]:
        """Returns the proxy through which `url` is called; None if it is called directly. Without
        TLS only this host is called, so that is direct."""
        parts = urlsplit(url)
        is_direct = any(f".{parts.hostname}".endswith(f".{host.lower().lstrip('.')}") for host in self.direct)
        return None if is_direct or parts.scheme != "https" else self.url


DIRECT = EgressProxy()


def read_proxy(url: str, direct: tuple[str, ...]) -> EgressProxy:
    """Reads `[nsync] egress_proxy`, which is "" if it is not set. Raises ConfigError."""
    try:
        parts = urlsplit(url)
        is_right = parts.scheme == "http" and parts.hostname and parts.port and parts.path in ("", "/")
    except ValueError:
        is_right = False
    if url and not is_right:  # the text leaves the value out: it may contain a password
        raise ConfigError("[nsync] egress_proxy: it should be http://HOST:PORT, or http://USER:PASSWORD@HOST:PORT")
    return EgressProxy(url or None, direct)


def proxy_for(policy: HttpPolicy, url: str, egress: EgressProxy = DIRECT) -> Optional[str]:
    """Returns the proxy through which `url` is called; None if it is called directly."""
    if policy.proxy is ProxyFrom.NOWHERE:
        return None
    if policy.proxy is ProxyFrom.CONFIG:
        return egress.for_url(url)
    from requests.utils import get_environ_proxies, select_proxy

    proxy: Optional[str] = select_proxy(url, get_environ_proxies(url))
    return proxy


def bypass_warning(url: str) -> Optional[str]:
    """Returns a warning if the shell names a proxy for `url`, whose protocol cannot use one."""
    if proxy_for(HttpPolicy.STORAGE, url) is None:
        return None
    parts = urlsplit(url)
    return (
        f"{parts.scheme}:// cannot use the proxy of ALL_PROXY, so {parts.hostname} is called directly; add it to"
        " NO_PROXY if that is intended"
    )


def requests_proxies(policy: HttpPolicy, url: str, egress: EgressProxy = DIRECT) -> dict[str, Optional[str]]:
    """Returns the same in the form of requests, which takes any missing key from the shell."""
    return dict.fromkeys(("http", "https", "all"), proxy_for(policy, url, egress))


# ---- answers


class RedirectChain:
    """Follows the redirects of one request. `url` is the address to ask next."""

    def __init__(self, policy: HttpPolicy, url: str) -> None:
        self.url = url
        self._policy = policy
        self._followed = 0

    def follow(self, location: str) -> None:
        """Goes on to the value of a header `Location`. Raises AnswerRefused."""
        rule, shown = self._policy.redirects, repr(location[:200])
        try:
            url = urljoin(self.url, location)
            source, target = urlsplit(self.url), urlsplit(url)
        except ValueError:
            raise AnswerRefused(f"redirects to {shown}, which is not an address") from None
        if rule is Redirects.NONE or target.scheme not in ("http", "https"):
            raise AnswerRefused(f"redirects to {shown}, which is not followed")
        if rule is Redirects.KEEP_TLS and source.scheme == "https" and target.scheme != "https":
            raise AnswerRefused(f"redirects to {shown}, which is not https")
        if rule is Redirects.SAME_HOST and target.hostname != source.hostname:
            raise AnswerRefused(
                f"redirects to {target.hostname!r}, which is not the requested host; try it with 'curl -L'"
            )
        if self._followed == self._policy.redirects_max:
            raise AnswerRefused(f"redirects more than {self._followed} times")
        self.url = url
        self._followed += 1


def read_body(chunks: Iterable[bytes], bytes_max: int) -> bytearray:
    """Returns a whole body. Raises AnswerRefused as soon as it is too long."""
    body = bytearray()
    for chunk in chunks:
        extend_body(body, chunk, bytes_max)
    return body


def extend_body(body: bytearray, chunk: bytes, bytes_max: int) -> None:
    """Is one step of `read_body`, for a client that awaits its chunks."""
    body.extend(chunk)
    if len(body) > bytes_max:
        raise AnswerRefused(f"answers with more than {bytes_max / 2**20:g} MiB")


def retry_after_s(headers: Mapping[str, str]) -> Optional[float]:
    """Returns the wait that `Retry-After` names as seconds or as a date (RFC 9110, 10.2.3); None if
    the header is missing or cannot be read."""
    text = headers.get("Retry-After", "").strip()
    if re.fullmatch("[0-9]+", text):
        return min(float(text), 1e9)  # very many digits give infinity
    try:
        date = parsedate_to_datetime(text)
        if date.tzinfo is None:
            date = date.replace(tzinfo=timezone.utc)
        return max(0.0, date.timestamp() - time.time())
    except (ValueError, TypeError, IndexError, OverflowError):
        return None


def root_cause(error: BaseException) -> BaseException:
    """Returns the error that requests and urllib3 have wrapped, up to three times.

    It ends at the first error that is not theirs. The context of that one is whatever the caller
    was handling, and says nothing about this request.
    """
    while type(error).__module__ in ("requests.exceptions", "urllib3.exceptions"):
        wrapped = next((argument for argument in error.args if isinstance(argument, BaseException)), None)
        inner = wrapped or error.__cause__ or error.__context__
        if inner is None:
            break
        error = inner
    return error


def cause_text(error: BaseException) -> str:
    """Says in a few words why a request failed, such as "Connection refused"."""
    cause = root_cause(error)
    return str(getattr(cause, "strerror", None) or cause)
