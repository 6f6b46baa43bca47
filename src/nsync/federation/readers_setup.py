"""Turns what the operator of a sidecar says about readers into options of rucio.cfg.

| --readers | with a certificate | the node listens, unless --readers-listen says otherwise |
|-----------|--------------------|-----------------------------------------------------------|
| https     | yes                | at the port of the URL, with TLS                          |
| https     | no                 | at `BEHIND_PROXY`                                         |
| http      | no                 | at the port of the URL                                    |
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple, Optional
from urllib.parse import urlsplit

from nsync.errors import ConfigError
from nsync.instance import options
from nsync.instance.config import READERS_CERTIFICATE, READERS_KEY, READERS_LISTEN
from nsync.rucio_access.host.sidecar import is_sidecar
from nsync.transport.http import tls

BEHIND_PROXY = ("127.0.0.1", 8441)
OPTIONS = (READERS_LISTEN, READERS_CERTIFICATE, READERS_KEY)


class ReadersOptions(NamedTuple):
    """Holds --readers, --readers-listen, --readers-certificate and --readers-key."""

    url: Optional[str] = None
    listen: Optional[tuple[str, int]] = None
    certificate: Optional[Path] = None
    key: Optional[Path] = None


def check(wish: ReadersOptions, rucio: Optional[str], public: Optional[bool]) -> None:
    """Raises ConfigError unless these options fit each other, and this kind of instance."""
    if not is_sidecar():
        if any(wish):
            raise ConfigError("--readers is for a sidecar; here Rucio's server answers them: --public --rucio URL")
        return
    if rucio is not None:
        raise ConfigError(
            "a sidecar has no Rucio server; name your source in 'nsync import rucio URL', and the address for readers"
            " with --readers URL"
        )
    if wish.url is None and (any(wish) or (public and not options.text(READERS_LISTEN, ""))):
        raise ConfigError("add --readers https://HOST[:PORT], the address at which readers reach this sidecar")
    if wish.url is not None and public is False:
        raise ConfigError("--readers lets readers in, and --no-public refuses them; give only one")


def options_of(wish: ReadersOptions, node_listen: str) -> dict[str, str]:
    """Returns the options to write; none without --readers. Raises ConfigError."""
    if wish.url is None:
        return {}
    url, files = urlsplit(wish.url), {READERS_CERTIFICATE: "", READERS_KEY: ""}
    is_https = url.scheme == "https"
    if wish.certificate and wish.key and is_https:
        tls.server_context(wish.certificate, wish.key, "readers_")
        files = {READERS_CERTIFICATE: str(wish.certificate.absolute()), READERS_KEY: str(wish.key.absolute())}
    elif wish.certificate or wish.key:
        raise ConfigError("give --readers-certificate and --readers-key together, and --readers with https://")
    is_direct = bool(wish.key) or not is_https
    if is_direct and url.path and wish.listen is None:
        raise ConfigError(f"--readers {wish.url}: a path needs a web proxy that removes it; leave out {url.path}")
    host = url.hostname if tls.is_loopback(url.hostname) else "0.0.0.0"  # noqa: S104 - readers call it
    host, port = wish.listen or ((host, url.port or (443 if is_https else 80)) if is_direct else BEHIND_PROXY)
    if str(port) == node_listen.rpartition(":")[2]:
        raise ConfigError(f"the node answers its peers at port {port}; give --readers or --readers-listen another one")
    return {
        READERS_LISTEN: options.address_text(host or "", port),
        **{name: path for name, path in files.items() if path or options.text(name, "")},
    }
