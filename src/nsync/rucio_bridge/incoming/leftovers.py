"""Keeps the reasons of leftover rows true when a withdrawal comes later, or is undone (R7.10).

atlas:f has left the namespace, and its row stays at cms because a local rule needs it. Later, atlas
withdraws f. No entry changes by that, so nothing else would look at the leftover again. But the
operator of cms decides by its reason whether to delete the file or to rescue it.

`RowWriter` calls the first function before it writes a batch, and the second one afterwards. Both
get the DIDs whose withdrawals have just arrived in the catalogue, or have changed or ended there.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from nsync.core.namespace.keys import Did, did_of, ends_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.status import parked
from nsync.store.catalogue import withdrawals
from nsync.store.parked_codes import Reason, ReasonCode
from nsync.store.sql.queries import chunks

_UNDONE = Reason(ReasonCode.LOCAL, "its withdrawal is undone, but it is not back in the shared namespace")


def add_withdrawn_to_changes(tx: RucioTransaction, changed: Collection[Did]) -> None:
    """Adds the leftovers that a new withdrawal of another home covers to the changes. So they are
    cleared with it or parked, and what this instance reports of the withdrawal holds for them."""
    scopes = {did.scope for did in changed}
    homes = [tx.charter.home(scope) for scope in scopes if not tx.charter.is_home(tx.me, scope)]
    if not homes:
        return
    # All leftovers of these homes are asked about, since a withdrawn collection covers its content.
    leftovers = parked.leftovers_not_withdrawn(tx.connection, lambda scope: tx.charter.home(scope) in homes)
    for dids in chunks(leftovers):
        if covered := withdrawals.covering(tx.catalogue, dids):
            tx.catalogue.changes.add(covered)


def reword_foreign(tx: RucioTransaction, changed: Collection[Did]) -> None:
    """Calls the leftovers of other homes withdrawn as soon as a withdrawal names them, and no
    longer once it is undone."""
    foreign = {did for did in changed if not tx.charter.is_home(tx.me, did.scope)}
    stated = withdrawals.of(tx.catalogue, foreign)
    for fact, reason in parked.leftover_reasons(tx.connection, stated).items():
        if reason.code is not ReasonCode.WITHDRAWN:
            withdrawal = str(stated[did_of(fact)])
            new_reason = Reason(ReasonCode.WITHDRAWN, f"{fact} stays here, but {withdrawal}", withdrawal)
            parked.change_reason(tx.session, [fact], new_reason)

    undone = foreign - stated.keys()
    if undone:  # an undone collection may have covered any leftover, so all are checked
        for facts in chunks([row.fact for row in parked.leftovers(tx.session) if row.code is ReasonCode.WITHDRAWN]):
            covered = withdrawals.covering(tx.catalogue, set(map(did_of, facts)))
            parked.change_reason(tx.session, [fact for fact in facts if did_of(fact) not in covered], _UNDONE)


def reword_own(tx: RucioTransaction, learnt: Mapping[Did, withdrawals.StatedWithdrawal]) -> None:
    """Ends the advice to publish own rows again, for the DIDs that `own_withdrawals` has just
    `learnt` to be withdrawn, and for their links. The next retry detaches them."""
    for dids in chunks(learnt):
        for fact, reason in parked.leftover_reasons(tx.connection, {*dids, *tx.rows.links_of(dids)}).items():
            if reason.code is ReasonCode.LOCAL:
                did = next(end for end in (fact, *ends_of(fact)) if isinstance(end, Did) and end in learnt)
                parked.change_reason(tx.session, [fact], Reason(reason.code, f"{fact} stays here, but {learnt[did]}"))
