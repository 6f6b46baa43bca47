"""Applies the checks that earlier releases did not have to what they have stored."""

from __future__ import annotations

from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.capture import audit, stale
from nsync.store.catalogue import withdrawals


def compare_again(tx: RucioTransaction) -> None:
    """Makes all comparisons due. Earlier releases called a container complete although a part of it
    was not, or was not public. They could also send advice to the wrong member."""
    stale.mark_all_comparisons(tx)


def index_withdrawn_bytes(tx: RucioTransaction) -> None:
    """Indexes earlier withdrawals by size and checksum. Until then, each upload reads them all."""
    withdrawals.index_missing(tx.catalogue)


def look_for_slips(tx: RucioTransaction) -> None:
    """Lets an audit look for slips among the stored patterns of private fields (R7.28)."""
    if tx.private.patterns:
        audit.request(tx.connection, "[nsync] private_metadata is checked for typos")
