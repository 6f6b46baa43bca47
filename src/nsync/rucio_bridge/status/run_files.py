"""Answers what both sides of a run ask about its files."""

from __future__ import annotations

from collections.abc import Sequence

from nsync.core.namespace.keys import Did, did_of
from nsync.core.namespace.runs import RunTopic
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.status import parked
from nsync.store import withdrawn, withheld


def special(tx: RucioTransaction, topic: RunTopic, names: Sequence[str]) -> set[str]:
    """Returns the files that must go fact by fact: those that are parked, withheld or withdrawn, or
    whose replica at the RSE of `topic` is."""
    has_parked, withholds = parked.has_any(tx.session), bool(withheld.codes(tx.connection))
    if not (has_parked or withholds or withdrawn.has_any(tx.connection)):
        return set()
    dids = [Did(topic.scope, name) for name in names]
    facts = dids if topic.rse is None else [*dids, *topic.facts(names)]
    special_facts = {*withdrawn.among(tx.connection, dids), *parked.among(tx.session, facts if has_parked else ())}
    special_facts.update(row.fact for row in withheld.of(tx.connection, facts if withholds else ()))
    return {did_of(fact).name for fact in special_facts}
