"""Says which storage cannot be shared. A peer parks such a protocol, so its origin does not share
the RSE at all.
"""

from __future__ import annotations

from typing import Optional

from rucio.common.constants import RseAttr

from nsync.core.catalogue.entries import RseEntry
from nsync.core.namespace import codec, fields, storage
from nsync.core.namespace.ops import OP_BYTES_MAX
from nsync.rucio_access.foreign_storage import protocol_problem
from nsync.rucio_access.tables.rse_rows import LocalRse

_CLOSE_IT = "switch that protocol off for reading over the WAN and for third-party copies"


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
