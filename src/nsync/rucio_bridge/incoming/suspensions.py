"""Writes the suspensions of a batch that is parked, since a suspension never waits (R7.6).

atlas suspends a record, in a changeset that cms must park. The record is SUSPENDED at cms at once,
and the rest of the changeset waits. That is always possible: a suspension needs no other row, and
deletes nothing. If atlas erases the record instead, its rows stay at cms until the batch fits, but
they are suspended too.

A row that another transaction has locked is skipped. `rucio_bridge.readers.gate` hides its DID from
readers until a retry has written it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Optional

from sqlalchemy.exc import DBAPIError

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace.fields import PUBLIC, SUSPENDED, OpenDataState
from nsync.core.namespace.keys import Did, Fact, did_of
from nsync.rucio_access import failures
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import opendata
from nsync.rucio_bridge.incoming.checks import is_row_of
from nsync.rucio_bridge.incoming.removals import Removal
from nsync.rucio_bridge.status.changed_fields import RowTargets


def write(tx: RucioTransaction, removal: Removal, targets: RowTargets, rows: Mapping[Fact, Entry]) -> list[Did]:
    """Suspends the PUBLIC ones among `rows` that are to be suspended or removed, and returns their
    DIDs. It spares a row that is another DID of the same name."""
    public = []
    for fact, target in targets.items():
        row = rows.get(fact)
        if state_of(row) == PUBLIC and (target is None or is_row_of(row, target)):
            public.append(did_of(fact))
    return _suspend(tx, removal, targets, public)


def write_unread(tx: RucioTransaction, removal: Removal, targets: RowTargets, with_rows: Collection[Fact]) -> set[Fact]:
    """Does the same for the DIDs `with_rows`, and reads only their states (R7.7). Returns those
    that are then SUSPENDED in both their targets and their rows."""
    rows = tx.rows.read_states(list(map(did_of, with_rows)), alone=True)
    public = [did for did, row in rows.items() if row.opendata == PUBLIC]
    suspended = {did for did, row in rows.items() if row.opendata == SUSPENDED}
    suspended.update(_suspend(tx, removal, targets, public))
    return {did for did in suspended if state_of(targets[did]) == SUSPENDED}


def state_of(entry: Optional[Entry]) -> Optional[OpenDataState]:
    """Returns the open-data state of a DID's entry or row; None for anything else."""
    return entry.opendata if isinstance(entry, DidEntry) else None


def _suspend(tx: RucioTransaction, removal: Removal, targets: RowTargets, public: Collection[Did]) -> list[Did]:
    to_suspend = [did for did in public if state_of(targets[did]) == SUSPENDED]
    gone = [did for did in public if targets[did] is None]
    # A DID that users have made in an own scope is spared, unless a stolen key has published it.
    to_suspend += removal.removable(gone) | tx.forged(gone)
    return _suspend_unless_refused(tx, to_suspend)


def _suspend_unless_refused(tx: RucioTransaction, dids: list[Did]) -> list[Did]:
    """Suspends open data, and returns the DIDs for which that has worked. If a constraint or
    trigger of the site refuses one, the list is halved until that DID is found, so that it holds
    back no other."""
    if not dids:
        return []
    try:
        with tx.session.begin_nested():
            return opendata.suspend_unlocked(tx.session, dids)
    except DBAPIError as error:
        if failures.is_passing(error):
            raise
    if len(dids) == 1:
        return []
    half = len(dids) // 2
    return _suspend_unless_refused(tx, dids[:half]) + _suspend_unless_refused(tx, dids[half:])
