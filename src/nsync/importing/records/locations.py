"""Finds the RSE at which the address of a file lies, and describes the RSEs that are missing."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Optional

from nsync.core.namespace.storage import TAPE, StorageProtocol
from nsync.importing.writer.items import ImportedReplica, ImportedRse
from nsync.records.addresses import SCHEMES, FileAddress, as_folder, pfn_of, protocols_at
from nsync.records.pfn import WEB_SCHEMES

ON_DEMAND = "_ON-DEMAND"
"""Ends the name of the tape RSE that stands beside another, for its files on demand."""

_ATTRIBUTES = (("verify_checksum", "False"),)
"""A record does not say whether its server gives checksums, and FTS fails a transfer if it asks one
that does not. With this it asks only the destination, which is the check that finds wrong bytes."""


def rse_at(folders: Sequence[FileAddress], name: Optional[str] = None) -> ImportedRse:
    """Describes an RSE with these addresses of one folder, the best first. Raises ValueError."""
    for address in folders:
        if address.scheme not in SCHEMES or not address.host:
            raise ValueError(f"no RSE is made for {address.server}; add a non-deterministic one with 'rucio rse add'")
    return ImportedRse(name or _name(folders[0]), protocols_at(folders), _ATTRIBUTES)


class Locations:
    """Knows the RSEs at which files may lie. With `may_add`, a server that has none gets one."""

    def __init__(self, rses: Mapping[str, Sequence[StorageProtocol]], may_add: bool) -> None:
        self._folders: dict[tuple[str, str, int], list[tuple[str, str]]] = {}
        self._names, self._may_add = sorted(rses), may_add
        self._protocols: dict[str, Sequence[StorageProtocol]] = {}
        self._tapes: set[str] = set()
        self.added: list[ImportedRse] = []
        for name, protocols in rses.items():
            if not name.endswith(ON_DEMAND):
                self._learn(name, protocols)

    def replica(self, address: FileAddress) -> ImportedReplica:
        """Returns the replica at the RSE with the longest prefix. Raises ValueError."""
        for prefix, name in self._folders.get((address.scheme, address.host, address.port), ()):
            if address.path.startswith(prefix):
                return ImportedReplica(name, address.path[len(prefix) :])
        if not self._may_add:
            raise ValueError(f"is not stored at the RSE {', '.join(self._names)}; check --storage and --rse")
        self.added.append(rse := rse_at([address._replace(path="")]))
        self._learn(rse.name, rse.protocols)
        return ImportedReplica(rse.name, address.path)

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

    def _learn(self, name: str, protocols: Sequence[StorageProtocol]) -> None:
        """Notes the folders of an RSE at each of its servers, the longest prefix first."""
        self._protocols[name] = protocols
        for protocol in protocols:
            scheme = WEB_SCHEMES.get(protocol.scheme, protocol.scheme)
            server = (scheme, "", 0) if scheme == "file" else (scheme, protocol.hostname.lower(), protocol.port)
            folders = self._folders.setdefault(server, [])
            folders.append((as_folder(protocol.prefix), name))
            folders.sort(key=lambda pair: (-len(pair[0]), pair[1]))


def _name(address: FileAddress) -> str:
    """Names an RSE after its server, as ROOT_EOS-EXAMPLE-ORG."""
    port = "" if address.port == SCHEMES[address.scheme].port else f"_{address.port}"
    return f"{address.scheme}_{'-'.join(re.findall('[a-z0-9]+', address.host))}{port}".upper()
