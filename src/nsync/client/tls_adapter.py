"""Lets a session of requests trust more CA certificates than its own."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from functools import cached_property
from typing import Any

import requests  # type: ignore[import-untyped]


class TlsAdapter(requests.adapters.HTTPAdapter):  # type: ignore[misc]  # requests has no types
    """Trusts the authorities of a context, beside those that a request names. It makes the context
    at the first request, since loading certificates is slow."""

    def __init__(self, make_context: Callable[[], ssl.SSLContext]) -> None:
        super().__init__()
        self._make_context = make_context

    @cached_property
    def _context(self) -> ssl.SSLContext:
        context = self._make_context()
        context.check_hostname = False  # urllib3 compares the name itself, also an IP address
        return context

    def cert_verify(self, conn: Any, url: str, verify: Any, cert: Any) -> None:
        """Gives the context to a pool of connections."""
        # Some releases of requests load their bundle into another context only if it is named.
        super().cert_verify(conn, url, requests.certs.where() if verify is True else verify, cert)
        conn.conn_kw["ssl_context"] = self._context
