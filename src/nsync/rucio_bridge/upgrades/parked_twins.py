"""Corrects the DIDs that releases up to 0.7.0 have parked for a private scope (R7.27).

They were parked as if the private rows of their names were theirs. So these rows would be merged
when the operator hands the scope over. Rows that are merged already stay shared.
"""

from __future__ import annotations

from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.incoming.checks import EntryChecks
from nsync.rucio_bridge.status import parked, twins


def repair(tx: RucioTransaction) -> None:
    """Notes that these DIDs have never had a row, and that twins are told apart from now on."""
    twins.begin(tx.connection)
    checks = EntryChecks(tx)
    for dids in parked.dids_with_rows(tx.session):
        parked.note_without_row(tx.session, checks.in_private_scopes(dids))
