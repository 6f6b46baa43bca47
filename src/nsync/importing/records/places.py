"""Finds the RSE at which the address of a file lies, and describes the RSEs that are missing."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple, Optional
from urllib.parse import unquote

from nsync.core.namespace import fields
from nsync.core.namespace.storage import StorageProtocol
from nsync.importing.writer.items import ImportedReplica, ImportedRse
from nsync.records.pfn import WEB_SCHEMES

_WEBDAV, _XROOTD = "rucio.rse.protocols.webdav.Default", "rucio.rse.protocols.xrootd.Default"
_KNOWN = {"root": (1094, _XROOTD), "https": (443, _WEBDAV), "http": (80, _WEBDAV)}
"""The port and Rucio's class of the schemes for which an RSE is made."""
_URI = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://([A-Za-z0-9._-]*|\[[0-9A-Fa-f:]+\])(?::([0-9]{1,5}))?(/.*)?", re.DOTALL)


class FileAddress(NamedTuple):
    """Holds the address of a file or folder, in the form in which two spellings are equal."""

    scheme: str
    host: str
    port: int
    path: str
    """Holds it without leading slashes."""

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
    return FileAddress(scheme, found[2].lower(), int(found[3] or _KNOWN.get(scheme, (0,))[0]), path)


def rse_at(folders: Sequence[FileAddress], name: Optional[str] = None) -> ImportedRse:
    """Describes an RSE with these addresses of one folder, the best first. Raises ValueError."""
    protocols = []
    for rank, address in enumerate(folders, 1):
        if address.scheme not in _KNOWN or not address.host:
            raise ValueError(f"no RSE is made for {address.server}; add a non-deterministic one with 'rucio rse add'")
        prefix = ("//" if address.scheme == "root" else "/") + _folder(address.path)
        protocols.append(
            StorageProtocol(
                address.scheme, address.host, address.port, prefix, _KNOWN[address.scheme][1], None, rank, rank
            )
        )
    if len({folder.server for folder in folders}) < len(folders):
        raise ValueError("an RSE has one folder at each server; name a folder that has all the files")
    return ImportedRse(name or _name(folders[0]), tuple(protocols))


class Places:
    """Knows the RSEs at which files may lie. With `may_add`, a server that has none gets one."""

    def __init__(self, rses: Mapping[str, Sequence[StorageProtocol]], may_add: bool) -> None:
        self._folders: dict[tuple[str, str, int], list[tuple[str, str]]] = {}
        self._names, self._may_add = sorted(rses), may_add
        self.added: list[ImportedRse] = []
        for name, protocols in rses.items():
            self._learn(name, protocols)

    def replica(self, address: FileAddress) -> ImportedReplica:
        """Returns the replica at the RSE with the longest prefix. Raises ValueError."""
        for prefix, name in self._folders.get((address.scheme, address.host, address.port), ()):
            if address.path.startswith(prefix):
                return ImportedReplica(name, address.path[len(prefix) :])
        if not self._may_add:
            raise ValueError(f"does not lie at the RSE {', '.join(self._names)}; check --storage and --rse")
        self.added.append(rse := rse_at([address._replace(path="")]))
        self._learn(rse.name, rse.protocols)
        return ImportedReplica(rse.name, address.path)

    def _learn(self, name: str, protocols: Sequence[StorageProtocol]) -> None:
        for protocol in protocols:
            scheme = WEB_SCHEMES.get(protocol.scheme, protocol.scheme)
            server = (scheme, "", 0) if scheme == "file" else (scheme, protocol.hostname.lower(), protocol.port)
            folders = self._folders.setdefault(server, [])
            folders.append((_folder(protocol.prefix), name))
            folders.sort(key=lambda pair: (-len(pair[0]), pair[1]))


def _folder(path: str) -> str:
    return f"{path.strip('/')}/".lstrip("/")


def _name(address: FileAddress) -> str:
    """Names an RSE after its server, as ROOT_EOS-EXAMPLE-ORG."""
    port = "" if address.port == _KNOWN[address.scheme][0] else f"_{address.port}"
    return f"{address.scheme}_{'-'.join(re.findall('[a-z0-9]+', address.host))}{port}".upper()
