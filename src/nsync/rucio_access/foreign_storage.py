"""Checks the storage that another member names, before a Rucio is told of it (R7.4). The bridge,
the imports and the follower all ask here.

Rucio imports a protocol's class by its name, and its servers, FTS and users read at the protocol's
address with this site's credentials. So a peer must not be able to name other code, a path outside
its prefix, or this site's own storage.

Two protocols may reach the same files if they have the same host, and one prefix lies in the other.
One storage serves the same files at several ports, so ports are compared only on loopback. A `file`
protocol reads whatever is mounted, so only its prefix is compared. No name is looked up in the DNS.
"""

from __future__ import annotations

import posixpath
import re
import socket
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from itertools import permutations
from typing import NamedTuple, Optional
from urllib.parse import quote, unquote, urlsplit

from nsync.core.namespace.storage import StorageProtocol
from nsync.errors import ConfigError

PROTOCOL_CLASS = re.compile(r"rucio\.rse\.protocols\.[a-z0-9_]+\.[A-Z][A-Za-z0-9_]*")
"""The classes that a peer may name as the implementation of a protocol. Rucio imports them by
name, so only its own modules are allowed."""
SCHEME = re.compile(r"[a-z][a-z0-9+.-]*")
HOSTNAME = re.compile(r"(?:[A-Za-z0-9_\[][A-Za-z0-9_.:\]-]*)?")
USER = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]*")
"""Schemes, hosts and users that are allowed. Rucio passes the URL to other tools, which must not
take it for an option."""
WEB_SERVICE_PATH = re.compile(r"(?:/[A-Za-z0-9_./?=-]*)?")
"""Rucio puts it right after the host, so it must not be able to make that another one."""
_NOT_BELOW = re.compile(r"^/|(?:^|/)(?:\.{1,2}/|\.{0,2}\Z)")
"""Matches a path that leaves its prefix: it begins or ends with a slash, is empty, or has a part
"." or "..". Empty parts are allowed, since Rucio makes them: `cms/c7/ea//store/f.root` of the name
`/store/f.root`."""


def protocol_problem(protocol: StorageProtocol) -> Optional[str]:
    """Says why no member takes a protocol from a peer; None if they do."""
    if PROTOCOL_CLASS.fullmatch(protocol.impl) is None:
        return (
            f"wants the protocol implementation {protocol.impl!r}; only classes of rucio.rse.protocols are taken from a"
            " peer"
        )
    if SCHEME.fullmatch(protocol.scheme) is None or HOSTNAME.fullmatch(protocol.hostname) is None:
        host = protocol.hostname.rpartition("@")[2]  # a password may come before it
        return f"has a protocol at {protocol.scheme!r} {host!r}, which is no scheme and host"
    if WEB_SERVICE_PATH.fullmatch(protocol.web_service_path or "") is None:
        return f"has a {protocol.scheme} protocol whose web_service_path is no path like '/srm/managerv2?SFN='"
    if protocol.user is not None and USER.fullmatch(protocol.user) is None:
        return f"has a {protocol.scheme} protocol whose user is no plain name"
    return None


def is_path_below(path: str) -> bool:
    """Tells whether a path lies below the prefix of its RSE, also after a server has decoded it."""
    return _NOT_BELOW.search(path) is None and ("%" not in path or ".." not in unquote(path).split("/"))


# ---- the storage of this site

DIRECTORY = "the URL of a directory, as root://eos.example.org/eos/opendata/ or file:///mnt/open/"
_DIRECTORY_URL = re.compile(
    r"(?:file://|[a-z][a-z0-9+.-]*://(?:[\w.-]+|\[[0-9a-f:]+\])(?::(?P<port>[0-9]{1,5}))?)/[^\s?#]*"
)
_LOOPBACK, _MOUNTED = "localhost", "file:"


class _StorageArea(NamedTuple):
    """Names a directory of a storage, in a normal form."""

    host: str
    port: int
    """0 stands for any port."""
    path: str
    """It begins and ends with a slash."""


def require_directories(urls: Iterable[str], option: str) -> None:
    """Raises ConfigError unless each value of an option is the URL of a directory."""
    for url in urls:
        if not is_directory(url):
            raise ConfigError(f"{option}, {url!r}: it should be {DIRECTORY}")


def is_directory(url: str) -> bool:
    """Tells whether a text is the URL of a directory."""
    match = _DIRECTORY_URL.fullmatch(url)
    return match is not None and int(match["port"] or 0) < 1 << 16


class SiteStorage:
    """Finds the foreign protocols that could reach the storage of this site.

    `rses` has the protocols of the site's own RSEs, by their names. `allowed` has the URLs below
    which everybody may read, and `option` says where the operator lists these. Raises
    ConfigError.
    """

    def __init__(self, rses: Mapping[str, Iterable[StorageProtocol]], allowed: Sequence[str], option: str) -> None:
        require_directories(allowed, option)
        self._option = option
        self._allowed = [area for url in allowed for area in _areas(_protocol_at(url))]
        self._own: dict[str, set[tuple[_StorageArea, str]]] = defaultdict(set)
        """The areas by host, each with the name of its RSE."""
        for name, protocols in rses.items():
            areas = [area for protocol in protocols for area in _areas(protocol)]
            # A host of an RSE may also serve the prefixes of its other protocols.
            for host, port in {(_MOUNTED, 0), *((area.host, area.port) for area in areas)}:
                self._own[host].update((_StorageArea(host, port, area.path), name) for area in areas)

    def problem(self, protocol: StorageProtocol) -> Optional[str]:
        """Says how a foreign protocol could reach this site's storage; None if it cannot, or is
        allowed to."""
        for area in _areas(protocol):
            reached = sorted(name for own, name in self._own.get(area.host, ()) if _overlap(area, own))
            if reached and not any(_contains(allowed, area) for allowed in self._allowed):
                url = _url(protocol.scheme, area)
                return (
                    f"has a protocol at {url}, which could reach the storage of {reached[0]} here with this site's"
                    f" credentials; if everybody may read all that lies there, add it to '{self._option}'"
                )
        return None


def _protocol_at(url: str) -> StorageProtocol:
    parts = urlsplit(url)
    return StorageProtocol(
        parts.scheme, parts.hostname or "", parts.port or 0, parts.path, impl="", lan=None, wan=None, tpc=None
    )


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


def overlaps(rses: Mapping[str, Iterable[StorageProtocol]]) -> dict[str, set[str]]:
    """Returns for each RSE the others that may reach the same files."""
    by_host: dict[str, set[tuple[_StorageArea, str]]] = defaultdict(set)
    for rse, protocols in rses.items():
        for protocol in protocols:
            for area in _areas(protocol):
                by_host[area.host].add((area, rse))
    overlapping: dict[str, set[str]] = {rse: set() for rse in rses}
    for areas in by_host.values():
        for (area, rse), (other_area, other_rse) in permutations(areas, 2):
            if rse != other_rse and _overlap(area, other_area):
                overlapping[rse].add(other_rse)
    return overlapping


def hosts_of(protocols: Iterable[StorageProtocol]) -> set[str]:
    """Returns the hosts of protocols in a normal form. Only loopback has its port."""
    areas = (area for protocol in protocols for area in _areas(protocol))
    return {f"{area.host}:{area.port}" if area.port else area.host for area in areas}


def addresses_below(protocols: Iterable[StorageProtocol], path: str) -> set[object]:
    """Returns the addresses of a path at an RSE in a normal form, without a protocol's class."""
    return {area._replace(path=_normal(area.path + path)) for protocol in protocols for area in _areas(protocol)}


def normal_addresses(pfns: Iterable[str], aliases: Callable[[str], Iterable[str]]) -> set[object]:
    """Returns values that are equal for addresses of one file, whatever their protocols are.
    `aliases` returns the other names and the IP addresses of a host."""
    found: set[object] = set()
    for pfn in pfns:
        scheme, _, rest = pfn.partition("://")
        authority, _, path = rest.partition("/")
        named = _MOUNTED if scheme == "file" else _host(authority.rpartition("@")[2])
        others = () if named in (_MOUNTED, _LOOPBACK) else aliases(named)
        path = re.split(r"\?SFN=", path, maxsplit=1, flags=re.IGNORECASE)[-1]
        for host in (named, *map(_host, others)):
            port = authority.rpartition(":")[2] if host == _LOOPBACK else ""
            found.add((host, port, _normal(unquote(path.partition("?")[0]))))
    return found
