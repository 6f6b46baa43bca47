"""Translates between the addresses of files and the protocols of RSEs."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple
from urllib.parse import unquote

from nsync.core.namespace import fields
from nsync.core.namespace.storage import StorageProtocol
from nsync.records.pfn import WEB_SCHEMES

_WEBDAV, _XROOTD = "rucio.rse.protocols.webdav.Default", "rucio.rse.protocols.xrootd.Default"
SCHEMES = {"root": (1094, _XROOTD), "https": (443, _WEBDAV), "http": (80, _WEBDAV)}
"""The port and Rucio's class of the schemes for which an RSE is made."""
_URI = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://([A-Za-z0-9._-]*|\[[0-9A-Fa-f:]+\])(?::([0-9]{1,5}))?(/.*)?", re.DOTALL)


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
    if (found := _URI.fullmatch(uri.strip())) is None or int(found[3] or 0) >= 1 << 16:
        raise ValueError("should be SCHEME://HOST[:PORT]/PATH, without a user or a password")
    scheme, path = found[1].lower(), (found[4] or "").lstrip("/")
    if "?" in path or (scheme in WEB_SCHEMES and "#" in path):
        raise ValueError("has a query or a fragment, which the address of a replica cannot have")
    path = unquote(path, errors="strict") if scheme in WEB_SCHEMES else path
    if {".", ".."} & set(path.split("/")) or (path and not fields.is_text(path, fields.PATH_CHARS_MAX)):
        raise ValueError(f"has '.', '..', a control character or more than {fields.PATH_CHARS_MAX} characters as path")
    scheme = WEB_SCHEMES.get(scheme, scheme)
    return FileAddress(scheme, found[2].lower(), int(found[3] or SCHEMES.get(scheme, (0,))[0]), path)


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
                address.scheme, address.host, address.port, prefix, SCHEMES[address.scheme][1], None, rank, rank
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
