"""Lets each instance of a home learn from the logs what its organisation has withdrawn (R7.10).

This matters to a restored database, to an heir, and to a second instance of the organisation.
Other instances only look after their leftover rows here.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

from nsync.core.namespace.keys import Did, did_of, ends_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import opendata
from nsync.rucio_bridge.status import parked
from nsync.rucio_bridge.status.shared_rows import SharedRows
from nsync.store import withdrawn
from nsync.store.catalogue import withdrawals
from nsync.store.catalogue.withdrawals import StatedWithdrawal
from nsync.store.parked_codes import Reason, ReasonCode
from nsync.store.sql.queries import chunks

LOG = logging.getLogger(__name__)

_UNDONE = Reason(ReasonCode.LOCAL, "its withdrawal is undone, but it is not back in the shared namespace")


def add_leftovers_to_changes(tx: RucioTransaction) -> None:
    """Adds the leftovers that a new withdrawal of another home covers to the changes. So they are
    cleared with it or parked, and what this instance reports of the withdrawal holds for them."""
    scopes = {did.scope for did in tx.catalogue.changed_withdrawals}
    homes = [tx.charter.home(scope) for scope in scopes if not tx.charter.is_home(tx.me, scope)]
    if not homes:
        return
    leftovers = parked.leftovers_not_withdrawn(tx.connection, lambda scope: tx.charter.home(scope) in homes)
    for dids in chunks(leftovers):
        if covered := withdrawals.covering(tx.catalogue, dids):
            tx.catalogue.changes.add(covered)


def follow_logs(tx: RucioTransaction) -> None:
    """Updates the local list of withdrawn DIDs, and suspends the open data that are new on it."""
    _follow_foreign(tx)  # first, since it reads `changed_withdrawals` too
    changed = {did for did in tx.catalogue.changed_withdrawals if tx.charter.is_home(tx.me, did.scope)}
    tx.catalogue.changed_withdrawals.clear()
    if not changed:
        return
    stated = withdrawals.of(tx.catalogue, changed)
    withdrawn_here = withdrawn.among(tx.connection, changed)

    learnt = sorted(stated.keys() - withdrawn_here)
    for did in learnt:
        withdrawn.add(tx.connection, did, stated[did].stated_ms)
        LOG.warning("%s, so it is withdrawn at this instance too", stated[did])
    rows = SharedRows(tx).read_states(learnt)
    opendata.suspend_unlocked(tx.session, [did for did, row in rows.items() if row.opendata is not None])
    if learnt and parked.has_any(tx.session):
        _reword_leftovers(tx, {did: stated[did] for did in learnt})

    for did in withdrawn_here - stated.keys():
        if _was_stated(tx, did):
            withdrawn.remove(tx.connection, did)


def _reword_leftovers(tx: RucioTransaction, learnt: Mapping[Did, StatedWithdrawal]) -> None:
    """Ends the advice to publish own rows again that had left before their withdrawal arrived. The
    next retry detaches them."""
    for dids in chunks(learnt):
        for fact, reason in parked.leftover_reasons(tx.connection, {*dids, *tx.rows.links_of(dids)}).items():
            if reason.code is ReasonCode.LOCAL:
                withdrawal = next(
                    learnt[end] for end in (fact, *ends_of(fact)) if isinstance(end, Did) and end in learnt
                )
                parked.change_reason(tx.session, [fact], Reason(reason.code, f"{fact} stays here, but {withdrawal}"))


def _follow_foreign(tx: RucioTransaction) -> None:
    """Calls the leftover rows of other homes withdrawn as soon as a withdrawal names them, and no
    longer once it is undone. Operators delete or rescue files by that word."""
    foreign = {did for did in tx.catalogue.changed_withdrawals if not tx.charter.is_home(tx.me, did.scope)}
    stated = withdrawals.of(tx.catalogue, foreign)
    for fact, reason in parked.leftover_reasons(tx.connection, stated).items():
        if reason.code is not ReasonCode.WITHDRAWN:
            withdrawal = str(stated[did_of(fact)])
            parked.change_reason(
                tx.session, [fact], Reason(ReasonCode.WITHDRAWN, f"{fact} stays here, but {withdrawal}", withdrawal)
            )
    if not foreign - stated.keys():
        return
    for facts in chunks([row.fact for row in parked.leftovers(tx.session) if row.code is ReasonCode.WITHDRAWN]):
        covered = withdrawals.covering(tx.catalogue, set(map(did_of, facts)))
        parked.change_reason(tx.session, [fact for fact in facts if did_of(fact) not in covered], _UNDONE)


def _was_stated(tx: RucioTransaction, did: Did) -> bool:
    """Tells whether the home has stated this entry of the list. No log can end any other entry."""
    since_ms = withdrawn.since_ms(tx.connection, did)
    for statement, _ in tx.catalogue.history(withdrawals.key(did)):
        slot = statement.slot
        author = tx.charter.by_author(slot.dot.author)
        is_by_home = author is not None and author.organisation == tx.me.organisation
        if is_by_home and not slot.retract and slot.stamp.ms >= since_ms:
            return True
    return False
