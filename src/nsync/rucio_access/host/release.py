"""Knows what differs between the releases of Rucio. No other module compares a release.

| what                             | 38                     | 39 and later            |
|----------------------------------|------------------------|-------------------------|
| record ids of open data          | no table               | a table of their own    |
| priority 0 of a protocol         | off, and the default   | the best; None is off   |
| its columns, in a new database   | NOT NULL               | may be NULL             |
| `rules.deleted_at`               | no column              | Rucio's core needs it   |
| `rucio rse attribute set`        | `… add`                | since 41                |
| `rucio scope update`             | missing                | since 40                |
| open data need a permission      | since 38.6.3           | since 41.5.0            |

The installed package decides, since its code gives the rows their meaning. A newer release is taken
for the last one that is tested, as long as it has the columns (`schema_version`); `assumptions`
lists what differs. A danger or a cache is ruled out only by Rucio's number, never because a
name is missing: a later Rucio may have renamed it.

This module imports only Rucio's version, so it also answers where Rucio is too old or broken.

On Rucio 38, the code that reads rows takes record ids from the catalogue, so comparisons need no
special case (R7.11), and a collection is complete without its id. Leaving the ids out would need
two digests per inventory, and a table of our own would duplicate the catalogue.

An upgrade turns priority 0 from off to the best, and the database may not store NULL. So the node
gives its shared RSEs an attribute by which 0 still counts as off, and foreign protocols that are
off get the worst priority.

nsync's extras require no version of Rucio, since pip could then replace that of a running server.
"""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from functools import lru_cache
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Optional

from nsync.core.namespace.storage import PRIORITY_MAX, StorageProtocol
from nsync.errors import ConfigError

TESTED = ("38.6.4", "39.4.2", "40.4.2", "41.5.1", "42.1.0")
"""The releases with which nsync is tested, one of each line."""

_SERVER, _CLIENT = "rucio", "rucio-clients"


# ---- which release it is


@lru_cache
def installed() -> str:
    """Returns the release of the Rucio that this process imports."""
    if mixed() is not None:  # rucio-clients has overwritten the file with the version
        return _recorded()[_SERVER]
    from rucio.version import version_string

    return str(version_string())


def _recorded() -> dict[str, str]:
    """Returns the releases that pip has recorded. What comes after the server in Python's path is
    never imported."""
    releases: dict[str, str] = {}
    for folder in sys.path:
        for name in (_SERVER, _CLIENT):
            for package in metadata.distributions(name=name, path=[folder]):
                releases.setdefault(name, package.version)
        if _SERVER in releases:
            break
    return releases


def _numbers(release: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", release)[:3])


def line(release: str) -> int:
    """Returns the first number of a release."""
    return _numbers(release)[0]


def is_untested() -> bool:
    """Tells whether this Rucio is of a later line than the tests know."""
    return line(installed()) > line(TESTED[-1])


def require_supported() -> None:
    """Raises ConfigError if this Rucio is older than its open data."""
    if line(installed()) < line(TESTED[0]):
        raise ConfigError(
            f"Rucio {installed()} is installed, and has no open data; nsync needs Rucio {line(TESTED[0])} or later."
            " Upgrade Rucio and its database first, or install nsync elsewhere as a sidecar (docs/operator/sidecar.md)"
        )


def mixed() -> Optional[str]:
    """Says that rucio and rucio-clients are of different releases, and how to fix it; None if
    they are not."""
    releases = _recorded()
    if len(set(releases.values())) < 2:
        return None
    server, client = releases[_SERVER], releases[_CLIENT]
    return (
        f"rucio {server} and rucio-clients {client} are installed together, and have files of the same names;"
        f" run 'pip install --force-reinstall --no-deps rucio=={server} rucio-clients=={server}', and restart Rucio"
    )


def install_command(extra: str) -> str:
    """Returns the command that installs an extra of nsync, and leaves the installed Rucio whole."""
    releases = _recorded()
    if _SERVER in releases and extra in ("client", "producer"):
        extra = "rucio,events"  # the other two bring rucio-clients, which would overwrite the server's files
    release = releases.get(_SERVER) or releases.get(_CLIENT)
    pins = [f"{name}=={release}" for name in releases]
    return " ".join([f"{sys.executable} -m pip install 'rucio-nsync[{extra}]'", *pins])


def lets_anybody_publish() -> bool:
    """Tells whether this Rucio asks for no permission when open data are changed. It reads the
    code, so a site's own patch counts too. If that code has moved, nothing shows that it asks."""
    package = find_spec("rucio")
    assert package is not None and package.origin is not None, "Rucio is installed"
    gateway = Path(package.origin).parent / "gateway" / "opendata.py"
    return not gateway.exists() or "has_permission" not in gateway.read_text(encoding="utf-8")


# ---- tables


def keeps_record_ids() -> bool:
    """Tells whether open data can have a record id in this Rucio."""
    return line(installed()) >= 39


# ---- priorities of protocols. nsync means them as Rucio 39 does.


def zero_is_off(release: Optional[str] = None) -> bool:
    """Tells whether priority 0 turns an operation off: in `release`, or in this Rucio."""
    return line(release or installed()) < 39


def priority(stored: Optional[int]) -> Optional[int]:
    """Returns what a priority of this Rucio means: 0 is the best, and None is off."""
    return None if stored == 0 and zero_is_off() else stored


def priority_sql(column: str) -> str:
    """Returns the same as SQL, for a column of `rse_protocols`."""
    return f"NULLIF({column}, 0)" if zero_is_off() else column


def without_zero(priorities: Sequence[Optional[int]]) -> list[Optional[int]]:
    """Returns priorities of the same order that mean the same in every release."""
    step = 1 if 0 in priorities else 0
    return [None if priority is None else min(priority + step, PRIORITY_MAX) for priority in priorities]


def as_stored(protocols: tuple[StorageProtocol, ...]) -> tuple[StorageProtocol, ...]:
    """Returns the shared protocols of an RSE with the priorities that this Rucio needs for them."""
    if not zero_is_off():
        return protocols
    lan, wan, tpc = (
        without_zero([getattr(protocol, name) for protocol in protocols]) for name in ("lan", "wan", "tpc")
    )
    return tuple(protocol._replace(lan=lan[i], wan=wan[i], tpc=tpc[i]) for i, protocol in enumerate(protocols))


def off(is_nullable: bool) -> Optional[int]:
    """Returns what is written for an operation that is off. A database that Rucio 38 has made takes
    no NULL, also after its migration. Later releases can then turn nothing off, so the worst
    priority stands for it."""
    if is_nullable:
        return None
    return 0 if zero_is_off() else PRIORITY_MAX


def is_off(meant: Optional[int]) -> bool:
    """Tells whether a priority of a foreign protocol stands for off."""
    return meant in (None, PRIORITY_MAX)


def same_protocols(shared: tuple[StorageProtocol, ...], rows: tuple[StorageProtocol, ...]) -> bool:
    """Tells whether the protocols in this Rucio are the shared ones."""

    def plain(protocol: StorageProtocol) -> StorageProtocol:
        lan, wan, tpc = (None if is_off(meant) else meant for meant in (protocol.lan, protocol.wan, protocol.tpc))
        return protocol._replace(lan=lan, wan=wan, tpc=tpc)

    return list(map(plain, as_stored(shared))) == list(map(plain, rows))


def for_client(settings: Mapping[str, Any], user_agent: str) -> dict[str, Any]:
    """Returns what `get_rse_protocols` has returned, so that a client of any release reads it as
    this Rucio means it. None is off. A client that names a release before 39 gets no 0."""
    client = re.match(r"rucio[\w-]*/(?P<release>\d[\w.]*)", user_agent)
    takes_zero_for_off = client is not None and zero_is_off(client["release"])
    protocols = [
        {**protocol, "domains": {domain: dict(uses) for domain, uses in protocol["domains"].items()}}
        for protocol in settings["protocols"]
    ]
    for domain, use in _domains_and_uses(protocols):
        priorities = [priority(protocol["domains"][domain][use]) for protocol in protocols]
        if takes_zero_for_off:
            priorities = without_zero(priorities)
        for protocol, value in zip(protocols, priorities):
            protocol["domains"][domain][use] = value
    return {**settings, "protocols": protocols}


def _domains_and_uses(protocols: Sequence[Mapping[str, Any]]) -> set[tuple[str, str]]:
    """Returns the pairs, such as ("wan", "read"), for which these protocols have priorities."""
    return {(domain, use) for protocol in protocols for domain, uses in protocol["domains"].items() for use in uses}


# ---- other Rucios, which are read over HTTP


def has_open_data(release: str) -> bool:
    """Tells whether a Rucio of this release has open-data states."""
    return line(release) >= line(TESTED[0])


def lists_json_in_bulk(release: str) -> bool:
    """Tells whether /dids/bulkmeta gives JSON metadata without those of the parents."""
    return line(release) >= 41


# ---- names that have moved


def similar_schemes() -> Mapping[str, Sequence[str]]:
    """Returns the schemes between which Rucio's conveyor copies."""
    from rucio.common import constants, utils

    schemes: Mapping[str, Sequence[str]] = vars(constants).get("SCHEME_MAP") or vars(utils)["get_transfer_schemas"]()
    return schemes


def filters_listing() -> bool:
    """Tells whether listings of open data show only the RSEs of `[opendata] rse_expression`, and
    fail without it."""
    return line(installed()) >= 39


EOS_PROXY = "/opt/proxy/x509up"
"""The default of `[opendata] eos_proxy_path`."""


def makes_eos_tokens() -> bool:
    """Tells whether Rucio's listing of open data has `download_urls`, as from 41 on."""
    return line(installed()) >= 41


def listing_region() -> Any:
    """Returns the cache of the files in listings of open data; None if this Rucio has none, as in
    38 and 39.0."""
    from rucio.core import opendata

    return opendata.REGION if _numbers(installed()) >= (39, 1) else None


def listing_keys(scope: str, name: str) -> list[str]:
    """Returns the keys of one DID in that cache. From 41 on they say whether the listing has
    addresses for a download."""
    return [f"opendata_did_files_{scope}_{name}{end}" for end in ("", "_dl_False", "_dl_True")]


def http_method(name: str) -> dict[str, Any]:
    """Returns the argument by which `BaseClient._send_request` is told a method, such as GET. It
    has changed in 38.4."""
    from rucio.common import constants

    methods = vars(constants).get("HTTPMethod")
    return {"type_": name} if methods is None else {"method": methods[name]}


# ---- Rucio's commands, as messages recommend them


def set_command(subject: str, unset: bool = False) -> str:
    """Returns the beginning of the command that sets or unsets an attribute, a limit, a distance or
    metadata. For the subject "rse attribute" it is `rucio rse attribute set`, and before Rucio 41
    `rucio rse attribute add`."""
    if line(installed()) >= 41:
        return f"rucio {subject} {'unset' if unset else 'set'}"
    return f"rucio {subject} {'remove' if unset else 'add'}"


def how_to_give_scope(scope: str, account: str) -> str:
    """Says how a scope gets another owner: by a command in quotes, if this Rucio has one."""
    if line(installed()) < 40:
        return "in the table scopes, as this Rucio has no command for it"
    return f"'rucio scope update --account {account} {shlex.quote(scope)}'"
