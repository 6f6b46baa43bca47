"""Finds out whether `rucio download` can read from the web server of imported records.

Rucio's class for WebDAV (rucio/rse/protocols/webdav.py) needs more than a browser does. Its
`connect` demands the status 200 for a HEAD of the RSE's folder, and its `path2pfn` takes any
address that does not begin with "https" for a path. It does not escape the path of a file.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from http import HTTPStatus
from typing import Optional

from nsync.client.storage.failures import ReplicaFailed
from nsync.client.storage.https import Connections
from nsync.core.namespace.storage import StorageProtocol
from nsync.errors import ConfigError
from nsync.instance.dialogue import Dialogue
from nsync.records.addresses import SCHEMES, pfn_of
from nsync.records.pfn import address

TIMEOUT_S = 4.0
"""The time for each step of the request. The import waits for it, once for each folder."""


def report(rse: str, protocols: Sequence[StorageProtocol], how_to_add_https: str, dialogue: Dialogue) -> None:
    """Tells the operator whether Rucio's client can use a web address of an RSE. The client tries
    them all, so the problems are warnings only if none works."""
    at_web = [protocol for protocol in protocols if protocol.impl == SCHEMES["https"].impl and protocol.wan is not None]
    warnings = []
    for protocol in sorted(at_web, key=lambda protocol: protocol.wan or 0):
        where = f"{pfn_of(protocol, '')} of the RSE {rse}"
        if protocol.scheme != "https":
            if not any(other.scheme == "https" for other in at_web):
                warnings.append(
                    f"'rucio download' cannot use {where}, since it reads a web server only at https://."
                    f" 'nsync download' can. If the server has such an address, {how_to_add_https}"
                )
            continue
        try:
            problem = _problem(protocol)
        except (ReplicaFailed, ConfigError) as error:
            warnings.append(
                f"it is not known whether 'rucio download' can use {where}: {error}. That command needs the status 200"
                " for a HEAD of this folder"
            )
            continue
        if problem is None:
            dialogue.note(
                f"'rucio download' can use {where}, if its user has an X.509 proxy or an OIDC login. Files whose path"
                " has '#', '?' or an escape such as '%41' need 'nsync download'."
            )
            return
        warnings.append(f"'rucio download' cannot use {where}: {problem}. 'nsync download' does not need that")
    for warning in warnings:
        dialogue.warn(warning)


def _problem(protocol: StorageProtocol) -> Optional[str]:
    """Says what must change at an HTTPS server; None if nothing. Raises ReplicaFailed or
    ConfigError."""
    # No host needs a check: the operator has chosen these records, and nothing is read.
    with closing(Connections(None, check_host=lambda host: None, is_strict=False)) as connections:
        status = connections.head_status(address(pfn_of(protocol, "")), TIMEOUT_S)
    if status == HTTPStatus.OK:
        return None
    return (
        f"the server answers {status} for this folder, and Rucio's client needs 200. Put an empty index.html there, or"
        " let the server list the folder"
    )
