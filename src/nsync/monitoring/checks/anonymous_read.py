"""Asks this instance's server and storage with the clients of a reader, for `nsync doctor`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from http import HTTPStatus
from typing import NamedTuple, Optional
from urllib.parse import quote

from nsync.client.reader.errors import WrongRequest
from nsync.client.reader.requesting import MemberFailed, MemberNotPublic, Requester
from nsync.client.storage.failures import ReplicaFailed
from nsync.client.storage.https import Connections
from nsync.core.namespace.storage import StorageProtocol
from nsync.errors import ConfigError
from nsync.net import EgressProxy, HttpPolicy
from nsync.records.pfn import WEB_SCHEMES

TIMEOUT_S = 4.0
"""The time for the server's answer, and for each step of a storage. An operator waits for it."""


class PublicAnswer(NamedTuple):
    """The instance that answers readers at an address, or why none does."""

    instance: Optional[str] = None
    problem: str = ""
    is_off: bool = False
    """Tells whether nsync answered that `[nsync] public` is off."""


def ask_server(server: str, egress: EgressProxy) -> PublicAnswer:
    """Returns what a reader gets from the Rucio server at this address."""
    try:
        with closing(Requester(HttpPolicy.DOCTOR_MEMBER, egress)) as requester:
            instances = requester.get(server, "instances", "", TIMEOUT_S)["instances"]
    except MemberFailed as failure:
        return PublicAnswer(problem=f"it {failure}", is_off=isinstance(failure, MemberNotPublic))
    except WrongRequest as error:
        return PublicAnswer(problem=f"it refuses the request: {error}")
    names = [instance["name"] for instance in instances if instance["me"]]
    if len(names) != 1:
        return PublicAnswer(problem="its answer is not that of nsync")
    return PublicAnswer(names[0])


def read_problem(protocols: Sequence[StorageProtocol], path: str) -> Optional[str]:
    """Says why an unauthenticated client cannot read the file at `path`, or why that is not known;
    None if it works. It tries the best protocol that it can speak."""
    ranked = sorted(
        (protocol for protocol in protocols if protocol.wan is not None), key=lambda protocol: protocol.wan or 0
    )
    for protocol in ranked:
        host = f"{protocol.hostname}:{protocol.port}" if protocol.port else protocol.hostname
        if protocol.scheme in WEB_SCHEMES:
            return _over_http(f"{WEB_SCHEMES[protocol.scheme]}://{host}{quote(_below(protocol.prefix, path))}")
    if not ranked:
        return "it has no protocol for reading over the WAN"
    schemes = ", ".join(dict.fromkeys(protocol.scheme for protocol in ranked))
    return f"it was not tried, since it has only {schemes}; this check supports only HTTP and WebDAV"


def _below(prefix: str, path: str) -> str:
    return f"{'' if prefix.startswith('/') else '/'}{prefix.removesuffix('/')}/{path}"


def _over_http(url: str) -> Optional[str]:
    # No host needs a check: the policy keeps to the one that the operator's own RSE names.
    connections = Connections(None, check_host=lambda host: None, is_strict=False, policy=HttpPolicy.DOCTOR_STORAGE)
    try:
        with closing(connections):
            status = connections.first_byte_status(url, TIMEOUT_S)
    except (ReplicaFailed, ConfigError) as error:
        return f"{url}: {error}"
    return None if status in (HTTPStatus.OK, HTTPStatus.PARTIAL_CONTENT) else f"{url} answers {status}"
