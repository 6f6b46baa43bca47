"""Says what a proxy in front of a node has refused, and which of its settings to change.

Each answer of a node has the header with its time, in all releases. An answer without it comes from
something else at the node's URL. Its body is usually a page of HTML, which helps nobody in a log.
"""

from __future__ import annotations

from typing import Optional

import aiohttp

from nsync.transport.http.answers import IDLE_S_MAX
from nsync.transport.peer_clocks import CLOCK_HEADER
from nsync.transport.protocol import messages

_BODY_MB = messages.BODY_BYTES_MAX >> 20
_FORWARD = f"it must forward {messages.PATH} and /ping to the node"

_REDIRECTS = f"redirects, which nsync never follows; {_FORWARD}, or 'nsync init --url URL' must publish the new address"
_ASKS_FOR_LOGIN = "asks for a login; it must ask for none there (nginx: auth_basic off), and pass on Authorization"
_DOES_NOT_FORWARD = f"does not know this path; {_FORWARD} (nginx: location and proxy_pass; Ingress: host and path)"
_DOES_NOT_REACH = "does not reach the node; the node must run, and [nsync] listen must be where the proxy forwards to"

_BY_STATUS = {
    **dict.fromkeys((301, 302, 303, 307, 308), _REDIRECTS),
    400: "finds the request malformed; it must speak plain HTTP to a node without [nsync] tls_cert, and TLS to others",
    401: _ASKS_FOR_LOGIN,
    403: f"forbids the request; it must allow POST to {messages.PATH} from here (nginx: allow; or a firewall's rules)",
    404: _DOES_NOT_FORWARD,
    405: _DOES_NOT_FORWARD,
    407: _ASKS_FOR_LOGIN,
    408: "has not waited for the request; it must wait longer (nginx: client_body_timeout)",
    413: (
        f"finds the request too large; it must accept {_BODY_MB} MB (nginx: client_max_body_size {_BODY_MB}m; its"
        " Ingress: proxy-body-size)"
    ),
    429: "limits the requests; it must allow more of them (nginx: limit_req and limit_conn)",
    502: _DOES_NOT_REACH,
    503: f"limits the requests (nginx: limit_req), or {_DOES_NOT_REACH}",
    504: f"has not waited for the node; it must wait {IDLE_S_MAX:g} s (nginx: proxy_read_timeout)",
}


def explain(response: aiohttp.ClientResponse) -> Optional[str]:
    """Returns a sentence for the operator of the proxy; None if the answer is the node's own, or if
    its status has no usual cause."""
    if response.status == 200 and is_encoded(response):
        problem = f"compresses answers that were asked for unchanged; it must not for {messages.PATH} (nginx: gzip off)"
    elif CLOCK_HEADER not in response.headers and response.status in _BY_STATUS:
        problem = _BY_STATUS[response.status]
    else:
        return None
    return f"a proxy in front of the node {problem}"


def is_encoded(response: aiohttp.ClientResponse) -> bool:
    """Tells whether the body has a content coding. nsync asks for none, and reads none."""
    return response.headers.get("Content-Encoding", "identity").strip().lower() != "identity"
