"""Turns the PFNs of Rucio into URLs, and defines how reading one can fail."""

from __future__ import annotations

import re
from urllib.parse import quote, urlsplit

from nsync.errors import NsyncError

WEB_SCHEMES = {"http": "http", "https": "https", "dav": "http", "davs": "https"}
"""Gives the scheme of the URL for that of a PFN."""
_PORTS = {"http": 80, "https": 443}
_PFN = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://([^/]*)(.*)", re.DOTALL)


class ReplicaFailed(NsyncError):
    """Reports a replica that cannot be read. Try the next one."""


class StorageDown(ReplicaFailed):
    """Reports a storage that does not answer. Try a replica elsewhere, or try later."""


def scheme_of(pfn: str) -> str:
    """Returns the scheme of a PFN in small letters, or "" if it has none."""
    found = _PFN.fullmatch(pfn)
    return found[1].lower() if found else ""


def address(pfn: str) -> str:
    """Returns the URL of a PFN as curl, ROOT and coffea take it.

    Rucio puts a name into a PFN as it is, also with `#`, `?` or `%`. So all after the host is path.
    """
    found = _PFN.fullmatch(pfn)
    if not found or found[1].lower() not in WEB_SCHEMES:
        return pfn
    path = quote(found[3], safe="/:@!$&'()*,=", errors="replace")
    return f"{WEB_SCHEMES[found[1].lower()]}://{found[2]}{path}"


def origin(url: str) -> str:
    """Returns SCHEME://HOST:PORT of a URL. Raises ReplicaFailed if it has none."""
    try:
        parts = urlsplit(url)
        host, port = parts.hostname, parts.port or _PORTS.get(parts.scheme, 1094)
    except ValueError:
        host = None
    if not host or not re.fullmatch(r"[\w.:-]+", host):
        raise ReplicaFailed(f"{url!r} names no host")
    return f"{parts.scheme}://{f'[{host}]' if ':' in host else host}:{port}"
