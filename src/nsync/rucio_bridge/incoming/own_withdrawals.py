"""Lets each instance of a home learn from the logs what its organisation has withdrawn (R7.10).

An instance never publishes a DID that is on its local list of withdrawn DIDs (`store.withdrawn`).
`nsync did withdraw` fills that list only where it runs. Suppose that atlas withdraws atlas:d, and
is then restored from an older backup, in which d is PUBLIC and not on the list. Its own withdrawal
comes back from cms with its log. So atlas adds d to the list and suspends the row, and does not
publish d again. An heir and a second instance of atlas learn of the withdrawal in the same way.

    the catalogue says   the local list   the step
    withdrawn            lacks the DID    add it, and suspend its open data
    not withdrawn        has the DID      remove it, if the home has undone the withdrawal
    not withdrawn        has the DID      else leave it: its withdrawal is in no log, or not yet

This module has no state. `RowWriter` calls it after the rows of a batch are written or parked. What
a withdrawal means at cms, which is not the home, is in `leftovers`.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping

from nsync.core.namespace.keys import Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import opendata
from nsync.rucio_bridge.incoming import leftovers
from nsync.rucio_bridge.status import parked
from nsync.rucio_bridge.status.shared_rows import SharedRows
from nsync.store import withdrawn
from nsync.store.catalogue import withdrawals
from nsync.store.catalogue.withdrawals import StatedWithdrawal

LOG = logging.getLogger(__name__)


def follow_logs(tx: RucioTransaction, changed: Collection[Did]) -> None:
    """Takes the steps of the table for the own DIDs among `changed`. These are the DIDs whose
    withdrawals have just arrived in the catalogue, or have changed or ended there."""
    own = {did for did in changed if tx.charter.is_home(tx.me, did.scope)}
    if not own:
        return
    stated = withdrawals.of(tx.catalogue, own)
    withdrawn_here = withdrawn.among(tx.connection, own)
    _withdraw_here(tx, {did: stated[did] for did in sorted(stated.keys() - withdrawn_here)})
    for did in withdrawn_here - stated.keys():
        if _was_stated(tx, did):
            withdrawn.remove(tx.connection, did)


def _withdraw_here(tx: RucioTransaction, learnt: Mapping[Did, StatedWithdrawal]) -> None:
    """Adds DIDs to the local list, and suspends their open data."""
    for did, withdrawal in learnt.items():
        withdrawn.add(tx.connection, did, withdrawal.stated_ms)
        LOG.warning("%s, so it is withdrawn at this instance too", withdrawal)
    # A twin is other data, so `SharedRows` leaves it out. A locked row is skipped: the list hides
    # it from readers, and the retry of its parked batch suspends it (`attempt`).
    rows = SharedRows(tx).read_states(list(learnt))
    opendata.suspend_unlocked(tx.session, [did for did, row in rows.items() if row.opendata is not None])
    # If such a row is a leftover, its reason advises the operator to publish it again. From now on
    # it names the withdrawal instead.
    if learnt and parked.has_any(tx.session):
        leftovers.reword_own(tx, learnt)


def _was_stated(tx: RucioTransaction, did: Did) -> bool:
    """Tells whether the home has stated the withdrawal that put a DID on the local list.

    atlas withdraws d and undoes that. Then the operator withdraws d again, which is not signed yet.
    The old statement is earlier than this entry of the list, so its undo must not end the entry.
    """
    since_ms = withdrawn.since_ms(tx.connection, did)
    for statement, _ in tx.catalogue.history(withdrawals.key(did)):
        slot = statement.slot
        author = tx.charter.by_author(slot.dot.author)
        is_by_home = author is not None and author.organisation == tx.me.organisation
        if is_by_home and not slot.retract and slot.stamp.ms >= since_ms:
            return True
    return False
