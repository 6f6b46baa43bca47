"""Reads one byte of a shared file as an unauthenticated client.

It calls only the host that the protocol of a shared RSE names. It uses no proxy, and follows no
redirection to another host.
"""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Optional
from urllib.parse import quote, urljoin, urlsplit

from nsync.core.namespace.storage import StorageProtocol

TIMEOUT_S = 3.0
"""Says how long the storage has for each step. An operator waits for the answer."""
REDIRECTIONS_MAX = 3

_HTTP = {"https": "https", "davs": "https", "http": "http", "dav": "http"}


def read_problem(protocols: Sequence[StorageProtocol], path: str) -> Optional[str]:
    """Says why an unauthenticated client cannot read the file at `path`, or why that is not known;
    None if it works. It tries the best protocol that it can speak."""
    ranked = sorted((one for one in protocols if one.wan is not None), key=lambda one: one.wan or 0)
    for one in ranked:
        at, whole = f"{one.hostname}:{one.port}" if one.port else one.hostname, _below(one.prefix, path)
        if one.scheme in _HTTP:
            return _over_http(f"{_HTTP[one.scheme]}://{at}{quote(whole)}")
    if not ranked:
        return "it has no protocol for reading over the WAN"
    schemes = ", ".join(dict.fromkeys(one.scheme for one in ranked))
    return f"it was not tried, since it has only {schemes}; nsync speaks only HTTP and WebDAV"


def _below(prefix: str, path: str) -> str:
    return f"{'' if prefix.startswith('/') else '/'}{prefix.removesuffix('/')}/{path}"


def _over_http(url: str) -> Optional[str]:
    asked = url
    for _ in range(REDIRECTIONS_MAX + 1):
        try:
            status, location = _get(asked)
            target = urlsplit(urljoin(asked, location))
        except (OSError, HTTPException, ValueError) as error:
            return f"{url} does not answer: {error}"
        if status in (HTTPStatus.OK, HTTPStatus.PARTIAL_CONTENT):
            return None
        if not location or status // 100 != 3:
            return f"{url} answers {status}"
        if target.hostname != urlsplit(url).hostname:
            return f"{url} redirects to {target.hostname!r}, which was not called; try it with 'curl -L'"
        asked = target.geturl()
    return f"{url} redirects more than {REDIRECTIONS_MAX} times"


def _get(url: str) -> tuple[int, str]:
    """Returns the status and the header `Location`. The certificate is not checked: nothing secret
    is sent, and the authorities of the grid are often not installed."""
    parts, context = urlsplit(url), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    host = parts.hostname or ""
    connection = (
        HTTPSConnection(host, parts.port, timeout=TIMEOUT_S, context=context)
        if parts.scheme == "https"
        else HTTPConnection(host, parts.port, timeout=TIMEOUT_S)
    )
    with closing(connection):
        connection.request("GET", parts._replace(scheme="", netloc="").geturl(), headers={"Range": "bytes=0-0"})
        with connection.getresponse() as answer:
            return answer.status, answer.getheader("Location", "")
