"""Leads calls to other instances through the web proxy of a site that allows no other way out.

The proxy only connects: TLS runs from here to the other instance, so it reads nothing, and pins are
checked as without it. The variable HTTPS_PROXY is not read, because it is often set for other
purposes and differs between a shell and a service.
"""

from __future__ import annotations

from typing import Callable, NamedTuple, Optional
from urllib.parse import urlsplit

from nsync.errors import ConfigError


class EgressProxy(NamedTuple):
    """Describes the way out of a site."""

    url: Optional[str] = None
    """Holds the address of the proxy, perhaps with a user and a password; None for no proxy."""
    direct: tuple[str, ...] = ()
    """Holds the hosts that are called without it. A name stands for all names below it too."""

    def for_url(self, url: str) -> Optional[str]:
        """Returns the proxy through which `url` is called; None if it is called directly. Without
        TLS only this host is called, so that is direct."""
        parts = urlsplit(url)
        is_direct = any(f".{parts.hostname}".endswith(f".{one.lower().lstrip('.')}") for one in self.direct)
        return None if is_direct or parts.scheme != "https" else self.url


DIRECT = EgressProxy()


def read_proxy(option: Callable[[str], str]) -> EgressProxy:
    """Reads the options of [nsync] by `option`, which gives "" for one that is not set. Raises
    ConfigError."""
    url, direct = option("egress_proxy"), option("egress_direct")
    try:
        parts = urlsplit(url)
        is_right = parts.scheme == "http" and parts.hostname and parts.port and parts.path in ("", "/")
    except ValueError:
        is_right = False
    if url and not is_right:  # the text leaves the value out: it may hold a password
        raise ConfigError("[nsync] egress_proxy: it should be http://HOST:PORT, or http://USER:PASSWORD@HOST:PORT")
    hosts = tuple(direct.replace(",", " ").split())
    if wrong := [one for one in hosts if "/" in one or "*" in one or one.count(":") == 1]:
        raise ConfigError(
            f"[nsync] egress_direct, {wrong[0]!r}: it should be a host or a domain without a port, as cern.ch"
        )
    return EgressProxy(url or None, hosts)
