"""Finds the RSE at which the address of a file lies, and describes the RSEs that are missing."""

from __future__ import annotations

import re
from collections.abc import Sequence
from hashlib import sha256
from typing import NamedTuple, Optional

from nsync.core.namespace import fields
from nsync.core.namespace.storage import TAPE, StorageProtocol
from nsync.importing.writer.items import ImportedReplica, ImportedRse
from nsync.importing.writer.prefixes import (
    ALLOW_STORAGE,
    ON_DEMAND,
    Overlap,
    ProtocolsByRse,
    RsePrefixes,
    address_of,
    is_twin,
)
from nsync.records.addresses import SCHEMES, FileAddress, as_folder, pfn_of, protocols_at
from nsync.records.pfn import WEB_SCHEMES

FOLDERS_MAX = 50
"""With how many RSEs at a server the import makes no more by itself: all members get each."""
HOST_CHARS_MAX = 200
"""How much of a host goes into a name. That leaves room for its endings, and for a peer's name."""

_ATTRIBUTES = (("verify_checksum", "False"),)
"""A record does not say whether its server gives checksums, and FTS fails a transfer if it asks one
that does not. With this it asks only the destination, which is the check that finds wrong bytes."""


def rse_at(folders: Sequence[FileAddress], name: Optional[str] = None) -> ImportedRse:
    """Describes an RSE with these addresses of one folder, the best first. Raises ValueError."""
    for address in folders:
        if address.scheme not in SCHEMES or not address.host:
            raise ValueError(f"no RSE is made for {address.server}; add a non-deterministic one with 'rucio rse add'")
    return ImportedRse(name or _name(folders[0]), protocols_at(folders), _ATTRIBUTES)


class _Folder(NamedTuple):
    """Names the folder that an RSE has at one server."""

    path: str
    """As in a `FileAddress`."""
    rse: str
    protocol: StorageProtocol
    is_former: bool


class Locations:
    """Knows the RSEs at which files may lie. With `may_add`, a file that lies at none gets one,
    which overlaps none of the `others`. `stated` has the protocols of RSEs as they were before an
    operator changed a prefix. Records may name either folder."""

    def __init__(
        self,
        rses: ProtocolsByRse,
        may_add: bool,
        others: Optional[RsePrefixes] = None,
        stated: Optional[ProtocolsByRse] = None,
    ) -> None:
        self._folders: dict[tuple[str, str, int], list[_Folder]] = {}
        self._names, self._may_add = sorted(rses), may_add
        self._others = others or RsePrefixes(rses, {})
        self._protocols: dict[str, Sequence[StorageProtocol]] = {}
        self._tapes: set[str] = set()
        self.added: list[ImportedRse] = []
        for name, protocols in rses.items():
            disk = name.removesuffix(ON_DEMAND)
            if name == disk:
                self._learn(name, protocols)
            elif may_add and disk not in rses:  # so far, all its files were on demand
                self._add(ImportedRse(disk, tuple(protocols), _ATTRIBUTES))
        for name, protocols in (stated or {}).items():
            if name in self._protocols:
                self._learn(name, protocols, is_former=True)

    def located(self, address: FileAddress) -> tuple[ImportedReplica, StorageProtocol]:
        """Returns the replica at the RSE with the longest prefix, and the protocol that has its
        address. Raises ValueError."""
        folders = self._folders.get((address.scheme, address.host, address.port), ())
        for folder in folders:
            if address.path.startswith(folder.path):
                return ImportedReplica(folder.rse, address.path[len(folder.path) :]), folder.protocol
        if not self._may_add:
            raise ValueError(f"is not stored at the RSE {', '.join(self._names)}; check --storage and --rse")
        if len(folders) >= FOLDERS_MAX:
            raise ValueError(
                f"needs a new RSE, but {address.server} has {len(folders)} already, and the import makes no more by"
                " itself; add one with --storage and --rse"
            )
        self._add(self._new_rse(address))
        return self.located(address)

    def _new_rse(self, address: FileAddress) -> ImportedRse:
        """Describes an RSE for the widest folder of a file that no other RSE has. Raises
        ValueError."""
        whole = rse_at([address._replace(path="")])
        protocols, overlap = narrowed(whole.protocols, address.path, self._others)
        if overlap is not None:
            raise ValueError(
                f"needs a new RSE, and each of its folders would clash with an existing one: {overlap.text}. Move the"
                f" file, or allow its folder with '{ALLOW_STORAGE}' and restart the node"
            )
        return whole._replace(name=free_name(whole.name, protocols, self._others), protocols=protocols)

    def _add(self, rse: ImportedRse) -> None:
        self.added.append(rse)
        self._others.add(rse.name, rse.protocols)
        self._learn(rse.name, rse.protocols)

    def on_tape(self, replica: ImportedReplica) -> ImportedReplica:
        """Returns the replica of a file that is at this address only after a recall."""
        name = replica.rse + ON_DEMAND
        if name not in self._tapes:
            self._tapes.add(name)
            self.added.append(ImportedRse(name, tuple(self._protocols[replica.rse]), (TAPE, *_ATTRIBUTES)))
        return replica._replace(rse=name)

    def pfns(self, replica: ImportedReplica) -> list[str]:
        """Returns the addresses of a replica."""
        return [pfn_of(protocol, replica.path) for protocol in self.protocols(replica.rse)]

    def protocols(self, rse: str) -> Sequence[StorageProtocol]:
        """Returns the protocols of an RSE that has a replica."""
        return self._protocols[rse.removesuffix(ON_DEMAND)]

    def _learn(self, name: str, protocols: Sequence[StorageProtocol], is_former: bool = False) -> None:
        """Notes the folders of an RSE at each of its servers, the longest prefix first."""
        self._protocols[name] = protocols
        for protocol in protocols:
            scheme = WEB_SCHEMES.get(protocol.scheme, protocol.scheme)
            server = (scheme, "", 0) if scheme == "file" else (scheme, protocol.hostname.lower(), protocol.port)
            folders = self._folders.setdefault(server, [])
            folders.append(_Folder(as_folder(protocol.prefix), name, protocol, is_former))
            folders.sort(key=lambda folder: (-len(folder.path), folder.is_former, folder.rse))


def narrowed(
    protocols: Sequence[StorageProtocol], path: str, others: RsePrefixes
) -> tuple[tuple[StorageProtocol, ...], Optional[Overlap]]:
    """Returns the protocols of the widest folder on the way to `path` that overlaps none of the
    `others`, or else of the widest that is allowed to. If there is none, it returns the overlap of
    the deepest too."""
    room = fields.NAME_CHARS_MAX - max(len(protocol.prefix) for protocol in protocols)
    # The path of a replica cannot begin with a slash, nor a prefix end with two.
    ends = [slash.end() for slash in re.finditer("(?<!/)/(?!/)", path) if slash.end() <= room]
    allowed, refusal = None, None
    for end in (0, *ends):
        candidate = tuple(protocol._replace(prefix=protocol.prefix + path[:end]) for protocol in protocols)
        overlaps = others.overlaps({"for it": candidate})
        if not overlaps:
            return candidate, None
        refusal = next((overlap for overlap in overlaps if not overlap.is_allowed), None)
        if refusal is None and allowed is None:
            allowed = candidate
    return (candidate, refusal) if allowed is None else (allowed, None)


def free_name(usual: str, protocols: Sequence[StorageProtocol], others: RsePrefixes) -> str:
    """Returns a name for an RSE with these protocols that none of the `others` has."""
    name = usual
    while any(is_twin(name, other) for other in others.protocols):
        name = _marked(usual, name + address_of(protocols[0]))
    return name


def _name(address: FileAddress) -> str:
    """Names an RSE after its server, as ROOT_EOS-EXAMPLE-ORG."""
    port = "" if address.port == SCHEMES[address.scheme].port else f"_{address.port}"
    host = "-".join(re.findall("[a-z0-9]+", address.host[:HOST_CHARS_MAX])) or "host"
    name = f"{address.scheme}_{host}{port}".upper()
    return _marked(name, address.server) if name.endswith(ON_DEMAND) else name


def _marked(name: str, address: str) -> str:
    """Returns a name for an RSE whose usual one is taken: by another folder of its server, or by a
    host that is spelt alike."""
    return f"{name}_{sha256(address.encode(errors='surrogatepass')).hexdigest()[:8].upper()}"
