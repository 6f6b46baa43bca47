"""Defines how reading a replica can fail, and names the storage that has failed."""

from __future__ import annotations

import re
from urllib.parse import urlsplit

from nsync.common.wording import one_line
from nsync.errors import NsyncError

_PORTS = {"http": 80, "https": 443}
TEXT_CHARS_MAX = 2000
"""Limits the text of a failure. It has room for the longest path."""
NO_CHECKSUM = "a file without a checksum is read only over verified TLS"


class ReplicaFailed(NsyncError):
    """Reports a replica that cannot be read. Try the next one.

    A storage may have written a part of the text, so it is made one line of printable characters.
    """

    is_transient = False
    """Tells whether the same request may succeed a little later."""

    def __init__(self, text: str = "") -> None:
        self.reason = one_line(text[:TEXT_CHARS_MAX])
        """The text without the name of the RSE."""
        super().__init__(self.reason)

    def at_rse(self, rse: str) -> ReplicaFailed:
        """Returns a failure of the same kind whose text begins with the name of the RSE."""
        named = type(self)(f"{rse}: {self}")
        named.reason = self.reason
        return named


class StorageDown(ReplicaFailed):
    """Reports a storage that does not answer. Try a replica elsewhere, or try later."""

    is_transient = True


class Interrupted(StorageDown):
    """Reports a broken connection. The same request may well succeed at once."""


class StorageBusy(StorageDown):
    """Reports a storage that says it cannot serve now. Wait, and send fewer requests."""

    def __init__(self, text: str = "", retry_after_s: float = 0) -> None:
        super().__init__(text)
        self.retry_after_s = retry_after_s


class TlsFailed(StorageDown):
    """Reports an error of TLS from XRootD, which does not say whether it may pass."""


class ServerError(ReplicaFailed):
    """Reports an error inside a storage. It may pass, or the bytes of this file may be lost."""

    is_transient = True


class FileAbsent(ReplicaFailed):
    """Reports that a storage says it does not have the file."""


class AccessRefused(ReplicaFailed):
    """Reports a storage that does not let us in, or that we do not trust."""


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
