"""Finds the RSEs whose addresses an imported RSE would disturb (R7.4).

Rucio finds the RSE of an address by its prefix, and fails if two RSEs match (`get_pfn_to_rse` in
rucio/core/replica.py). And the node parks a foreign RSE that may reach the storage of a local one,
whatever its scheme and port (`foreign_storage`).
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from nsync.core.namespace.storage import StorageProtocol
from nsync.instance import options
from nsync.records.addresses import as_folder
from nsync.records.pfn import WEB_SCHEMES
from nsync.rucio_access.foreign_storage import SiteStorage
from nsync.rucio_access.tables.rows import Rows
from nsync.rucio_access.tables.rse_rows import protocol_of, protocol_rows
from nsync.rucio_bridge.storage import settings

ON_DEMAND = "_ON-DEMAND"
"""Ends the name of the tape RSE that stands beside another, for its files on demand. These twins
have the same addresses."""
ALLOW_STORAGE = "[nsync] allow_storage"

ProtocolsByRse = Mapping[str, Sequence[StorageProtocol]]


class Overlap(NamedTuple):
    """Describes two RSEs that may have the same addresses."""

    rses: frozenset[str]
    text: str
    is_allowed: bool
    """Tells whether `allow_storage` permits it."""


class RsePrefixes:
    """Holds the protocols of all RSEs of a Rucio, by their names there."""

    def __init__(self, own: ProtocolsByRse, foreign: ProtocolsByRse, allowed: Sequence[str] = ()) -> None:
        self.protocols: dict[str, Sequence[StorageProtocol]] = {}
        self._foreign, self._allowed = foreign, allowed
        self._by_host: dict[tuple[str, str], list[tuple[str, StorageProtocol]]] = defaultdict(list)
        for name, protocols in sorted({**own, **foreign}.items()):
            self.add(name, protocols)

    @classmethod
    def read(cls, rows: Rows) -> RsePrefixes:
        """Reads all RSEs, and the `allow_storage` that the node follows. Of a deleted RSE only the
        name counts."""
        rses = list(rows.all_rses())
        by_id = protocol_rows(rows.session, [rse.id for rse in rses if not rse.deleted])
        own: dict[str, Sequence[StorageProtocol]] = {}
        foreign: dict[str, Sequence[StorageProtocol]] = {}
        for rse in rses:
            by_name = own if rse.fact.instance == rows.instance else foreign
            by_name[rse.name] = list(map(protocol_of, by_id.get(rse.id, ())))
        allowed = settings.allowed(rows.session.connection())
        return cls(own, foreign, options.words("allow_storage") if allowed is None else allowed)

    def add(self, name: str, protocols: Sequence[StorageProtocol]) -> None:
        """Notes an RSE that is going to be made."""
        self.protocols[name] = protocols
        for protocol in protocols:
            self._by_host[_host(protocol)].append((name, protocol))

    def overlaps(self, rses: ProtocolsByRse) -> list[Overlap]:
        """Returns what these protocols of own RSEs overlap, once for each pair of RSEs. They need
        not exist yet."""
        parked = dict(self._parked(rses))
        by_pair: dict[frozenset[str], Overlap] = {}
        for name, protocols in sorted(rses.items()):
            for protocol in protocols:
                for other_name, other in self._by_host.get(_host(protocol), ()):
                    if other_name in parked or is_twin(name, other_name) or not _are_nested(protocol, other):
                        continue
                    overlap = self._described(name, protocol, other_name, other)
                    if overlap.rses not in by_pair or by_pair[overlap.rses].is_allowed:
                        by_pair[overlap.rses] = overlap
        return [*parked.values(), *by_pair.values()]

    def _parked(self, rses: ProtocolsByRse) -> Iterator[tuple[str, Overlap]]:
        """Yields the foreign RSEs that the node parks beside these."""
        site = SiteStorage(rses, self._allowed, ALLOW_STORAGE)
        for name, protocols in sorted(self._foreign.items()):
            if problem := next(filter(None, map(site.problem, protocols)), None):
                text = f"the node cannot add another member's RSE {name} to this Rucio, since it {problem}"
                yield name, Overlap(frozenset({name}), text, is_allowed=False)

    def _described(self, name: str, protocol: StorageProtocol, other_name: str, other: StorageProtocol) -> Overlap:
        # A foreign RSE that is not parked is allowed here. At own storage, an imported RSE may lie
        # where a foreign one may.
        at_own = SiteStorage({other_name: [other]}, self._allowed, ALLOW_STORAGE)
        text = (
            f"{address_of(protocol)} of the RSE {name} overlaps {address_of(other)} of {other_name}, so Rucio cannot"
            " tell the RSE of an address there, as when it declares a replica bad"
        )
        is_allowed = other_name in self._foreign or at_own.problem(protocol) is None
        return Overlap(frozenset({name, other_name}), text, is_allowed)


def is_twin(name: str, other: str) -> bool:
    """Tells whether two names are those of one RSE, or of an RSE and the tape beside it."""
    return name.removesuffix(ON_DEMAND) == other.removesuffix(ON_DEMAND)


def address_of(protocol: StorageProtocol) -> str:
    """Returns the address of the folder of a protocol, as --storage takes it."""
    return f"{protocol.scheme}://{protocol.hostname}:{protocol.port}{protocol.prefix}"


def _host(protocol: StorageProtocol) -> tuple[str, str]:
    return WEB_SCHEMES.get(protocol.scheme, protocol.scheme), protocol.hostname.lower()


def _are_nested(one: StorageProtocol, other: StorageProtocol) -> bool:
    """Tells whether two protocols of a host have one port, and one folder lies in the other. Rucio
    writes no port for 0, and an address without a port matches all."""
    first, second = (re.sub("/+", "/", as_folder(protocol.prefix)) for protocol in (one, other))
    has_same_port = one.port == other.port or 0 in (one.port, other.port)
    return has_same_port and (first.startswith(second) or second.startswith(first))
