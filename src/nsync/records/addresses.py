"""Translates between the addresses of files and the protocols of RSEs."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple
from urllib.parse import quote, unquote

from nsync.core.namespace import fields
from nsync.core.namespace.storage import StorageProtocol
from nsync.records.pfn import WEB_SCHEMES

_WEBDAV, _XROOTD = "rucio.rse.protocols.webdav.Default", "rucio.rse.protocols.xrootd.Default"


class SchemeDefaults(NamedTuple):
    """The usual port of a scheme, and Rucio's class for it."""

    port: int
    impl: str


SCHEMES = {
    "root": SchemeDefaults(1094, _XROOTD),
    "https": SchemeDefaults(443, _WEBDAV),
    "http": SchemeDefaults(80, _WEBDAV),
}
"""The schemes for which an RSE is made."""
_URI = re.compile(
    r"(?P<scheme>[A-Za-z][A-Za-z0-9+.-]*)://(?P<host>[A-Za-z0-9._-]*|\[[0-9A-Fa-f:]+\])"
    r"(?::(?P<port>[0-9]{1,5}))?(?P<path>/.*)?",
    re.DOTALL,
)


class FileAddress(NamedTuple):
    """Holds the address of a file or folder, in the form in which two spellings are equal."""

    scheme: str
    host: str
    port: int
    path: str
    """The path without leading slashes."""

    @property
    def server(self) -> str:
        """Returns the address without its path."""
        return f"{self.scheme}://{self.host}:{self.port}"


def parse(uri: str) -> FileAddress:
    """Reads an address. Raises ValueError with the cause."""
    match = _URI.fullmatch(uri.strip())
    if match is None or int(match["port"] or 0) >= 1 << 16:
        raise ValueError("should be SCHEME://HOST[:PORT]/PATH, without a user or a password")
    written_scheme = match["scheme"].lower()
    path = _checked_path((match["path"] or "").lstrip("/"), is_web=written_scheme in WEB_SCHEMES)
    scheme = WEB_SCHEMES.get(written_scheme, written_scheme)
    default_port = SCHEMES[scheme].port if scheme in SCHEMES else 0
    return FileAddress(scheme, match["host"].lower(), int(match["port"] or default_port), path)


def _checked_path(written: str, is_web: bool) -> str:
    """Returns the path of an address, decoded if it is a web address. Raises ValueError."""
    # Checked before decoding, since %3F and %23 are part of a name.
    if "?" in written or (is_web and "#" in written):
        raise ValueError("has a query or a fragment, which the address of a replica cannot have")
    try:
        path = unquote(written, errors="strict") if is_web else written
    except UnicodeDecodeError as error:
        escapes = quote(error.object[error.start : error.end])
        raise ValueError(f"has {escapes}, which is not UTF-8, so Rucio cannot store its path; rename it") from error
    if {".", ".."} & set(path.split("/")) or (path and not fields.is_text(path, fields.PATH_CHARS_MAX)):
        raise ValueError(f"has '.', '..', a control character or more than {fields.PATH_CHARS_MAX} characters as path")
    return path


def protocols_at(folders: Sequence[FileAddress]) -> tuple[StorageProtocol, ...]:
    """Returns the protocols for these addresses of one folder, the best first. Raises
    ValueError."""
    protocols = []
    for rank, address in enumerate(folders, 1):
        if address.scheme not in SCHEMES or not address.host:
            raise ValueError(f"{address.server} is not a root, https or http server")
        prefix = ("//" if address.scheme == "root" else "/") + as_folder(address.path)
        protocols.append(
            StorageProtocol(
                address.scheme, address.host, address.port, prefix, SCHEMES[address.scheme].impl, None, rank, rank
            )
        )
    if len({folder.server for folder in folders}) < len(folders):
        raise ValueError("an RSE has one folder at each server; name a folder that has all the files")
    return tuple(protocols)


def pfn_of(protocol: StorageProtocol, path: str) -> str:
    """Returns the address of a replica, as Rucio lists it."""
    prefix = protocol.prefix if protocol.prefix.startswith("/") else f"/{protocol.prefix}"
    below = f"{prefix.removesuffix('/')}/{path.removeprefix('/')}"
    if protocol.scheme == "file":
        return f"file://{below}"
    user = f"{protocol.user}@" if protocol.user else ""
    port = f":{protocol.port}" if protocol.port else ""
    return f"{protocol.scheme}://{user}{protocol.hostname}{port}{protocol.web_service_path or ''}{below}"


def as_folder(path: str) -> str:
    """Returns a path without leading slashes, and with one at its end."""
    return f"{path.strip('/')}/".lstrip("/")
