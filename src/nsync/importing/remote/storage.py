"""Reads the RSEs of a source as a client from outside sees them, and finds the path of a replica.

The path is cut out of the address that the source itself lists. So it is right for any naming
algorithm, and a peer that has the same protocol builds the same address.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Optional

from nsync.core.namespace import fields, storage
from nsync.core.namespace.storage import StorageProtocol
from nsync.errors import ConfigError
from nsync.foreign_storage import protocol_problem
from nsync.importing.remote.calls import RucioCalls
from nsync.importing.remote.choice import SourceChoice
from nsync.importing.writer.items import ImportedReplica, ImportedRse
from nsync.rucio_access.host import release
from nsync.rucio_access.host.naming_rules import is_valid
from nsync.rucio_access.tables import rse_rows

_MULTIRANGE = re.compile(r"&#multirange=false&nconnections=\d+$")
"""Matches what Rucio adds to an address for the attribute `simulate_multirange`."""
_SIGNATURE = re.compile(r"[?&](X-Amz-Signature|Signature|temp_url_sig|authz)=", re.IGNORECASE)


class SourceStorage:
    """Holds the chosen RSEs of a source, as they are at the start of a round."""

    def __init__(self, calls: RucioCalls, choice: SourceChoice) -> None:
        """Raises ConfigError if none of them can be read from outside."""
        self.names = calls.rses(choice.rse)
        self.left_out: list[str] = []
        """Which RSEs and protocols are not taken, and why."""
        found = {name: self._described(name, *calls.rse(name), calls.release, choice.schemes) for name in self.names}
        self.rses = {
            name: rse._replace(name=dict(choice.renames).get(name, name)) for name, rse in found.items() if rse
        }
        """The RSEs with their names here, by their names at the source."""
        if not self.rses:
            raise ConfigError(f"no RSE of --rse {choice.rse} can be used: {'; '.join(self.left_out)}")
        self._require_valid_names()
        readable = [[protocol for protocol in rse.protocols if protocol.wan is not None] for rse in self.rses.values()]
        self.best_schemes = {min(protocols, key=lambda protocol: protocol.wan or 0).scheme for protocols in readable}
        self.all_schemes = {protocol.scheme for protocols in readable for protocol in protocols}
        self.unused_options = list(self._unused_options(calls, choice))
        """Which values of --rse and --scheme match nothing."""
        self._heads = {
            name: sorted({head for protocol in rse.protocols for head in _heads(protocol)}, key=len, reverse=True)
            for name, rse in self.rses.items()
        }

    def replicas(self, line: Any) -> tuple[tuple[ImportedReplica, ...], list[str]]:
        """Returns the replicas in a line of /replicas/list, and the RSEs at which the file has no
        single path. A copy that is still written, or already deleted, is no replica."""
        found, misfits = [], []
        for rse, state in sorted(line.get("states", {}).items()):
            if rse in self.rses and state in fields.STATES:
                paths = {self._path(rse, pfn) for pfn in line["rses"].get(rse, ())}
                if len(paths) == 1 and (path := paths.pop()):
                    found.append(ImportedReplica(self.rses[rse].name, path, state))
                else:
                    misfits.append(rse)
        return tuple(found), misfits

    def _require_valid_names(self) -> None:
        """Raises ConfigError for names such as T3_CH_CERN_OpenData: most schemas allow only
        capitals."""
        refused = {name: rse.name for name, rse in self.rses.items() if not is_valid("rse", rse.name)}
        if refused:
            options = [
                f"--rename {name}={here.upper() if is_valid('rse', here.upper()) else 'NAME'}"
                for name, here in refused.items()
            ]
            raise ConfigError(
                f"this Rucio's schema does not allow {', '.join(refused.values())} as the name of an RSE; give"
                f" {' '.join(options)}"
            )

    def _unused_options(self, calls: RucioCalls, choice: SourceChoice) -> Iterator[str]:
        for scheme in sorted(set(choice.schemes) - self.all_schemes):
            yield f"--scheme {scheme} matches no protocol for reading at --rse {choice.rse}"
        is_plain_union = "|" in choice.rse and not re.search(r"[()&\\]", choice.rse)
        if is_plain_union:
            for part in sorted(set(choice.rse.split("|")) - set(self.names)):
                try:
                    calls.rses(part)
                except ConfigError:
                    yield f"{part} in --rse matches no RSE at the source"

    def _path(self, rse: str, pfn: str) -> Optional[str]:
        head = next((prefix for prefix in self._heads[rse] if pfn.startswith(prefix)), None)
        if head is None or _SIGNATURE.search(pfn):
            return None
        path = _MULTIRANGE.sub("", pfn[len(head) :])
        if path.startswith("/") and head.count("/") == 3:  # root://host//a is not root://host/a
            return None
        return path.lstrip("/")

    def _described(
        self, name: str, columns: Any, attributes: Any, listed: Any, version: str, schemes: Sequence[str]
    ) -> Optional[ImportedRse]:
        if attributes.get("sign_url"):
            self.left_out.append(f"the RSE {name} is left out: only the source can sign its URLs")
            return None
        protocols = []
        for protocol in storage.from_outside(_protocol(protocol, version) for protocol in listed):
            problem = protocol_problem(protocol) or ("uses rclone" if ".rclone." in protocol.impl else None)
            if schemes and protocol.scheme not in schemes:
                continue
            if problem is None:
                protocols.append(protocol._replace(lan=None))
            else:
                self.left_out.append(f"a protocol of the RSE {name} is left out: it {problem}")
        if all(protocol.wan is None for protocol in protocols):
            wanted = " or ".join(schemes) or "usable"
            self.left_out.append(f"the RSE {name} is left out: it has no {wanted} protocol for reading over the WAN")
            return None
        shared = {key: attributes.get(key) for key in rse_rows.SHARED_ATTRIBUTES}
        shared |= {key: columns.get(key) for key, _ in rse_rows.SHARED_COLUMNS}
        return ImportedRse(name, tuple(protocols), rse_rows.shared_attributes({**shared, "OpenData": True}))


def _protocol(listed: Mapping[str, Any], version: str) -> StorageProtocol:
    """Returns a protocol without what only writers need, and without secrets."""
    wan = listed["domains"]["wan"]
    stored = (wan.get("read"), wan.get("third_party_copy_read"))
    read, copy = (None if value == 0 and release.zero_is_off(version) else value for value in stored)
    extended = listed["extended_attributes"] if isinstance(listed.get("extended_attributes"), dict) else {}
    texts = {key: value for key, value in extended.items() if isinstance(value, str)}
    scheme, impl = listed["scheme"], listed["impl"]
    path = texts.get("web_service_path", "" if scheme == "srm" else None)
    user = texts.get("user") if impl.startswith("rucio.rse.protocols.ssh.") else None
    place = (listed["hostname"] or "", listed["port"] or 0, listed["prefix"] or "")
    return StorageProtocol(scheme, *place, impl, None, read, copy, path, user)


def _heads(protocol: StorageProtocol) -> Iterator[str]:
    """Yields how an address of this protocol can begin. Rucio's classes differ in whether they
    write the port and the path of the web service."""
    prefix = protocol.prefix if protocol.prefix.startswith("/") else f"/{protocol.prefix}"
    host = f"{protocol.user}@{protocol.hostname}" if protocol.user else protocol.hostname
    for port in (f":{protocol.port}", ""):
        for service in (protocol.web_service_path or "", ""):
            yield f"{protocol.scheme}://{host}{port}{service}{prefix}{'' if prefix.endswith('/') else '/'}"
