"""Says which storage cannot be shared. A peer parks such a protocol, so its origin does not share
the RSE at all."""

from __future__ import annotations

import re
from typing import Optional

from rucio.common.constants import RseAttr

from nsync.core.catalogue.entries import RseEntry
from nsync.core.namespace import codec, fields, storage
from nsync.core.namespace.ops import OP_BYTES_MAX
from nsync.core.namespace.storage import StorageProtocol
from nsync.rucio_access.tables.rse_rows import LocalRse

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

_CLOSE_IT = "switch that protocol off for reading over the WAN and for third-party copies"


def protocol_problem(protocol: StorageProtocol) -> Optional[str]:
    """Says why no peer takes a protocol; None if they do."""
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


def why_not_shared(rse: LocalRse, entry: RseEntry) -> Optional[str]:
    """Says why other instances could not show an RSE as this one does, and what to do; None if they
    can."""
    if rse.attributes.get(RseAttr.SIGN_URL):
        return "its URLs are signed (attribute sign_url), which only this Rucio can do; copy the files to another RSE"
    for protocol in entry.protocols:
        if (problem := protocol_problem(protocol)) is not None:
            return f"it {problem}; change it, or {_CLOSE_IT}"
        if protocol.impl.startswith("rucio.rse.protocols.rclone."):
            return f"rclone takes its addresses from files of this site; {_CLOSE_IT}"
    value = (b"", tuple(map(tuple, entry.protocols)), entry.attributes)
    if not storage.is_storage(value) or len(codec.pack(value)) > OP_BYTES_MAX // 4:
        return (
            f"it has more than {fields.PROTOCOLS_MAX} protocols or {OP_BYTES_MAX // 4} bytes of them, a port or"
            " priority out of range, or a control character in a protocol or attribute; correct that"
        )
    return None
