"""Finds foreign protocols that could reach the storage of this site (R7.4).

Rucio's servers, FTS and users would read there with this site's credentials, at paths that another
member has chosen. So such an RSE is parked, unless the operator allows that area.

Two protocols may reach the same files if they have the same host, and one prefix lies in the other.
One storage serves the same files at several ports, so ports are compared only on loopback. A `file`
protocol reads whatever is mounted, so only its prefix is compared. No name is looked up in the DNS.
"""

from __future__ import annotations

import posixpath
import re
import socket
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from itertools import permutations
from typing import NamedTuple, Optional
from urllib.parse import quote, unquote, urlsplit

from rucio.db.sqla import models
from sqlalchemy import delete, false, select
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Rse
from nsync.core.namespace.storage import StorageProtocol
from nsync.rucio_access.tables.rows import RSES, Rows
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.rucio_access.tables.rse_rows import PROTOCOLS, protocol_of, protocol_rows
from nsync.rucio_bridge.storage import settings

BATCH = "foreign RSEs at this site's storage"
"""How the table of parked facts names the RSEs that a later change here has parked."""

_LOOPBACK, _MOUNTED = "localhost", "file:"


class _StorageArea(NamedTuple):
    """Names a directory of a storage, in a normal form."""

    host: str
    port: int
    """0 stands for any port."""
    path: str
    """It begins and ends with a slash."""


class OwnStorage:
    """Knows the storage of this site within one transaction."""

    def __init__(self, rows: Rows) -> None:
        self._rows, allowed = rows, settings.allowed(rows.session.connection())
        self._allowed = [area for url in allowed or () for area in _areas(_protocol_at(url))]
        self._own: dict[str, set[tuple[_StorageArea, str]]] = defaultdict(set)
        """The areas by host, each with the name of its RSE."""
        self._foreign: dict[str, list[StorageProtocol]] = {}
        if allowed is not None:
            self._read()

    def _read(self) -> None:
        attributes = models.RSEAttrAssociation.__table__.c
        origin = select(attributes.rse_id).where(attributes.rse_id == RSES.c.id, attributes.key == ORIGIN).exists()
        query = select(PROTOCOLS, RSES.c.rse, origin.label("is_foreign")).join(RSES, RSES.c.id == PROTOCOLS.c.rse_id)
        own: dict[str, list[_StorageArea]] = defaultdict(list)
        for row in self._rows.session.execute(query.where(RSES.c.deleted == false())):
            if row.is_foreign:
                self._foreign.setdefault(row.rse_id, []).append(protocol_of(row))
            else:
                own[row.rse] += _areas(protocol_of(row))
        for name, areas in own.items():
            # A host of an RSE may also serve the prefixes of its other protocols.
            for host, port in {(_MOUNTED, 0), *((area.host, area.port) for area in areas)}:
                self._own[host].update((_StorageArea(host, port, area.path), name) for area in areas)

    def problem(self, protocol: StorageProtocol) -> Optional[str]:
        """Says how a foreign protocol could reach this site's storage; None if it cannot, or
        may."""
        for area in _areas(protocol):
            reached = sorted(name for own, name in self._own.get(area.host, ()) if _overlap(area, own))
            if reached and not any(_contains(storage_area, area) for storage_area in self._allowed):
                url = _url(protocol.scheme, area)
                return (
                    f"has a protocol at {url}, which could reach the storage of {reached[0]} here with this site's"
                    " credentials; if everybody may read all that lies there, add it to '[nsync] allow_storage'"
                )
        return None

    def reaching(self) -> list[str]:
        """Returns the ids of the foreign RSEs here that have such a protocol."""
        return [rse_id for rse_id, protocols in self._foreign.items() if any(map(self.problem, protocols))]

    def close(self) -> list[Rse]:
        """Deletes the protocols of these RSEs. Returns their facts, which the caller must write
        again: that parks them."""
        ids = self.reaching()
        if ids:
            self._rows.session.execute(delete(PROTOCOLS).where(PROTOCOLS.c.rse_id.in_(ids)))
        return [self._rows.rses(ids)[rse_id].fact for rse_id in ids]


def _protocol_at(url: str) -> StorageProtocol:
    parts = urlsplit(url)
    return StorageProtocol(parts.scheme, parts.hostname or "", parts.port or 0, parts.path, "", None, None, None)


def _areas(protocol: StorageProtocol) -> Iterator[_StorageArea]:
    """Yields the directories that a protocol may mean."""
    is_mounted = protocol.scheme == "file" or protocol.impl.startswith("rucio.rse.protocols.posix.")
    host = _MOUNTED if is_mounted else _host(protocol.hostname)
    whole = f"{protocol.web_service_path or ''}/{protocol.prefix}"
    before, *after = re.split(r"\?SFN=", whole, maxsplit=1, flags=re.IGNORECASE)
    texts = after if after and protocol.scheme == "srm" else [before, *after]
    if protocol.web_service_path:  # only some classes put it into the address
        texts.append(protocol.prefix)
    for text in texts:
        directory = re.split("[?#]", text)[0]
        for path in {_normal(directory), _normal(unquote(directory))}:
            yield _StorageArea(host, protocol.port if host == _LOOPBACK else 0, path)


def _normal(path: str) -> str:
    return posixpath.normpath("/" + path.lstrip("/")).rstrip("/") + "/"


def _host(name: str) -> str:
    """Returns one spelling for all spellings of a host."""
    name = name.lower().rpartition("://")[2]
    with_port = re.fullmatch(r"\[(.*)\](?::\d*)?|([^:]*):\d*", name)
    name = (name if with_port is None else with_port[1] or with_port[2] or "").rstrip(".")
    with suppress(OSError, ValueError):
        name = socket.inet_ntoa(socket.inet_aton(name))  # such as 127.1, or one number
    try:
        address = ip_address(name)
    except ValueError:
        return _LOOPBACK if name in ("", _LOOPBACK) or name.endswith(".localhost") else name
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        address = address.ipv4_mapped
    return _LOOPBACK if address.is_loopback or address.is_unspecified else str(address)


def _url(scheme: str, area: _StorageArea) -> str:
    if area.host == _MOUNTED:
        return f"file://{quote(area.path)}"
    host = f"[{area.host}]" if ":" in area.host else area.host
    return f"{scheme}://{host}{f':{area.port}' if area.port else ''}{quote(area.path)}"


def _overlap(one: _StorageArea, other: _StorageArea) -> bool:
    """Tells whether one of two areas at a host may lie in the other. Some storage ignores
    case."""
    first, second = one.path.casefold(), other.path.casefold()
    is_nested = first.startswith(second) or second.startswith(first)
    return is_nested and (one.port == other.port or 0 in (one.port, other.port))


def _contains(allowed: _StorageArea, area: _StorageArea) -> bool:
    return allowed.host == area.host and allowed.port in (0, area.port) and area.path.startswith(allowed.path)


# ---- RSEs and replicas that are the same storage


def overlapping_rses(session: Session, rse_ids: Collection[str]) -> dict[str, tuple[str, ...]]:
    """Returns for each of these RSEs the others that may reach the same files."""
    by_host: dict[str, set[tuple[_StorageArea, str]]] = defaultdict(set)
    for rse_id, rows in protocol_rows(session, rse_ids if len(rse_ids) > 1 else ()).items():
        for area in (area for row in rows for area in _areas(protocol_of(row))):
            by_host[area.host].add((area, rse_id))
    found: dict[str, set[str]] = {rse_id: set() for rse_id in rse_ids}
    for areas in by_host.values():
        for (area, rse_id), (other_area, other_id) in permutations(areas, 2):
            if rse_id != other_id and _overlap(area, other_area):
                found[rse_id].add(other_id)
    return {rse_id: tuple(sorted(others)) for rse_id, others in found.items()}


def addresses_below(protocols: Iterable[StorageProtocol], path: str) -> set[object]:
    """Returns the places of a path at an RSE, in a normal form. It needs no class of a protocol."""
    return {area._replace(path=_normal(area.path + path)) for protocol in protocols for area in _areas(protocol)}


def normal_addresses(pfns: Iterable[str]) -> set[object]:
    """Returns values that are equal for addresses of one file, whatever their protocols are."""
    found: set[object] = set()
    for pfn in pfns:
        scheme, _, rest = pfn.partition("://")
        authority, _, path = rest.partition("/")
        host = _MOUNTED if scheme == "file" else _host(authority.rpartition("@")[2])
        port = authority.rpartition(":")[2] if host == _LOOPBACK else ""
        path = re.split(r"\?SFN=", path, maxsplit=1, flags=re.IGNORECASE)[-1]
        found.add((host, port, _normal(unquote(path.partition("?")[0]))))
    return found
