"""Turns rows of the outbox into the facts that they name."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Optional

from nsync.core.charter.charter import Charter
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, Replica, Rse, Scope
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_bridge.capture.captured_tables import ATTACHMENT, CONSTITUENT, DID, REPLICA, RSE, SCOPE


def facts_in(tx: RucioTransaction, captured: Iterable[Sequence[Optional[str]]]) -> set[Fact]:
    """Returns the facts that rows of the outbox name (`captured_tables`)."""
    facts: set[Fact] = set()
    captured = list(captured)
    rse_ids = {row[3] if row[0] == REPLICA else row[1] for row in captured if row[0] in (REPLICA, RSE)}
    rses = tx.rows.rses({rse_id for rse_id in rse_ids if rse_id is not None})
    for kind, *names in captured:
        if kind == SCOPE:
            facts.add(Scope(external(str(names[0]))))
        elif kind == DID:
            facts.add(_did(*names[:2]))
        elif kind in (ATTACHMENT, CONSTITUENT):
            facts.add((Attachment if kind == ATTACHMENT else Constituent)(_did(*names[:2]), _did(*names[2:])))
        elif kind == REPLICA and (rse := rses.get(str(names[2]))) is not None:
            facts.add(Replica(_did(*names[:2]), rse.fact))
        elif kind == RSE and (rse := rses.get(str(names[0]))) is not None:
            facts.add(rse.fact)
    return {fact for fact in facts if can_leave(tx.charter, fact)}


def _did(scope: Optional[str], name: Optional[str]) -> Did:
    return Did(external(str(scope)), str(name))


def can_leave(charter: Charter, fact: Fact) -> bool:
    """Tells whether `[nsync] scope_map` lets a fact be published: of a foreign scope that has
    another name here only replicas, and of the private scope with its name nothing."""
    if isinstance(fact, Rse) or swapped(fact[1]) == fact[1]:
        return True
    return isinstance(fact, Replica) and charter.home(fact.did.scope) is not None
