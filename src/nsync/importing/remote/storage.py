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
from nsync.importing.remote.calls import RucioCalls
from nsync.importing.remote.choice import SourceChoice
from nsync.importing.writer.items import ImportedReplica, ImportedRse
from nsync.rucio_access.foreign_storage import protocol_problem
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
        self._attributes = calls.rses(choice.rse)
        self.names = list(self._attributes)
        self.left_out: list[str] = []
        """Which RSEs and protocols are not taken, and why."""
        self.unsupported: list[str] = []
        """The RSEs that are left out although the source offers them to readers."""
        self.rses = self._usable_rses(calls, choice)
        """The RSEs with their names here, by their names at the source."""
        if not self.rses:
            reasons = "; ".join(self.left_out) or "they stand for the storage of other members"
            raise ConfigError(f"no RSE of --rse {choice.rse} can be used: {reasons}")
        self._require_valid_names()
        self.all_schemes: set[str] = set()
        self.best_schemes: set[str] = set()
        """The scheme that each RSE prefers for reading over the WAN."""
        for rse in self.rses.values():
            readable = [protocol for protocol in rse.protocols if protocol.wan is not None]
            self.all_schemes.update(protocol.scheme for protocol in readable)
            self.best_schemes.add(min(readable, key=lambda protocol: protocol.wan or 0).scheme)
        self.unused_options = list(self._unused_options(calls, choice))
        """Which values of --rse and --scheme match nothing."""
        self._heads = {name: _longest_heads_first(rse) for name, rse in self.rses.items()}

    def _usable_rses(self, calls: RucioCalls, choice: SourceChoice) -> dict[str, ImportedRse]:
        renames, usable = dict(choice.renames), {}
        for name, attributes in self._attributes.items():
            columns, protocols = calls.rse(name)
            if rse := self._described(name, columns, attributes, protocols, calls.release, choice.schemes):
                usable[name] = rse._replace(name=renames.get(name, name))
        return usable

    def replicas(self, line: Any) -> tuple[tuple[ImportedReplica, ...], list[str]]:
        """Returns the replicas in a line of /replicas/list, and the RSEs at which the file has no
        single path. A copy that is still written, or already deleted, is no replica."""
        replicas, misfits = [], []
        for rse, state in sorted(line.get("states", {}).items()):
            if rse in self.rses and state in fields.STATES:
                paths = {self._path(rse, pfn) for pfn in line["rses"].get(rse, ())}
                if len(paths) == 1 and (path := paths.pop()):
                    replicas.append(ImportedReplica(self.rses[rse].name, path, state))
                else:
                    misfits.append(rse)
        return tuple(replicas), misfits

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
        """Returns the path in an address of an RSE; None if a peer could not build that address
        again."""
        head = next((prefix for prefix in self._heads[rse] if pfn.startswith(prefix)), None)
        if head is None or _SIGNATURE.search(pfn):
            return None
        path = _MULTIRANGE.sub("", pfn[len(head) :])
        if path.startswith("/") and head.count("/") == 3:  # root://host//a is not root://host/a
            return None
        return path.lstrip("/")

    def _described(
        self, name: str, columns: Any, attributes: Any, source_protocols: Any, version: str, schemes: Sequence[str]
    ) -> Optional[ImportedRse]:
        """Returns an RSE with the protocols that can be used from outside; None if no reader could
        use it. What is left out is noted in `left_out`."""
        if attributes.get("sign_url"):
            self.left_out.append(f"the RSE {name} is left out: only the source can sign its URLs")
            return None
        protocols, is_offered = [], False
        for protocol in storage.from_outside(_protocol(protocol, version) for protocol in source_protocols):
            problem = protocol_problem(protocol) or ("uses rclone" if ".rclone." in protocol.impl else None)
            if schemes and protocol.scheme not in schemes:
                continue
            is_offered = is_offered or protocol.wan is not None
            if problem is None:
                protocols.append(protocol._replace(lan=None))
            else:
                self.left_out.append(f"a protocol of the RSE {name} is left out: it {problem}")
        if all(protocol.wan is None for protocol in protocols):
            kind = " or ".join(schemes) or "usable"
            self.left_out.append(f"the RSE {name} is left out: it has no {kind} protocol for reading over the WAN")
            if is_offered:
                self.unsupported.append(name)
            return None
        shared = {key: attributes.get(key) for key in rse_rows.SHARED_ATTRIBUTES}
        shared |= {key: columns.get(key) for key, _ in rse_rows.SHARED_COLUMNS}
        return ImportedRse(name, tuple(protocols), rse_rows.shared_attributes({**shared, "OpenData": True}))


def _protocol(row: Mapping[str, Any], version: str) -> StorageProtocol:
    """Returns a protocol without what only writers need, and without secrets."""
    wan = row["domains"]["wan"]
    stored = (wan.get("read"), wan.get("third_party_copy_read"))
    read, copy = (None if value == 0 and release.zero_is_off(version) else value for value in stored)
    extended = row["extended_attributes"] if isinstance(row.get("extended_attributes"), dict) else {}
    texts = {key: value for key, value in extended.items() if isinstance(value, str)}
    scheme, impl = row["scheme"], row["impl"]
    path = texts.get("web_service_path", "" if scheme == "srm" else None)
    user = texts.get("user") if impl.startswith("rucio.rse.protocols.ssh.") else None
    address = (row["hostname"] or "", row["port"] or 0, row["prefix"] or "")
    return StorageProtocol(scheme, *address, impl, None, read, copy, path, user)


def _longest_heads_first(rse: ImportedRse) -> list[str]:
    """Returns how an address at an RSE can begin. One head may be the beginning of another."""
    heads = {head for protocol in rse.protocols for head in _heads(protocol)}
    return sorted(heads, key=len, reverse=True)


def _heads(protocol: StorageProtocol) -> Iterator[str]:
    """Yields how an address of this protocol can begin. Rucio's classes differ in whether they
    write the port and the path of the web service."""
    prefix = protocol.prefix if protocol.prefix.startswith("/") else f"/{protocol.prefix}"
    host = f"{protocol.user}@{protocol.hostname}" if protocol.user else protocol.hostname
    for port in (f":{protocol.port}", ""):
        for service in (protocol.web_service_path or "", ""):
            yield f"{protocol.scheme}://{host}{port}{service}{prefix}{'' if prefix.endswith('/') else '/'}"
