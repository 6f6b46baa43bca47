"""Reads the options by which the node itself answers readers."""

from __future__ import annotations

import ssl
from typing import NamedTuple, Optional

from nsync.errors import ConfigError
from nsync.instance import options
from nsync.transport.http import tls

LISTEN, CERTIFICATE, KEY = "readers_listen", "readers_tls_cert", "readers_tls_key"


class ReadersPort(NamedTuple):
    """Says where readers are answered."""

    host: str
    port: int
    tls: Optional[ssl.SSLContext]


def read() -> Optional[ReadersPort]:
    """Returns the port with its TLS files loaded; None if there is none. Raises ConfigError."""
    listen, certificate, key = options.text(LISTEN, ""), options.path(CERTIFICATE), options.path(KEY)
    if not (listen and options.flag("public")):
        return None
    if (certificate is None) != (key is None):
        raise ConfigError(f"[nsync] {CERTIFICATE} and {KEY}: set both, or none where a proxy ends TLS")
    context = tls.server_context(certificate, key, "readers_") if certificate and key else None
    return ReadersPort(*options.address(LISTEN, listen), context)
