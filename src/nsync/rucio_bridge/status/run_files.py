"""Finds the files that cannot take part in a run.

A *run* is the same kind of change to many files, such as a new replica of each at one RSE. Its
*topic* names the scope and that RSE. Runs are published and written in bulk, which is fast but
knows no exceptions. So both the sender and the receiver ask here which files they must handle one
by one.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from nsync.core.namespace.keys import Did, Fact, did_of, fact_of
from nsync.core.namespace.runs import RunTopic
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.status import parked
from nsync.store import withdrawn, withheld


def special(tx: RucioTransaction, topic: RunTopic, names: Sequence[str]) -> set[str]:
    """Returns the names of the files that must be handled one by one: the file, or its replica at
    the RSE of `topic`, is parked, withheld or withdrawn."""
    if not (parked.has_any(tx.session) or withheld.codes(tx.connection) or withdrawn.has_any(tx.connection)):
        return set()
    dids = [Did(topic.scope, name) for name in names]
    facts = dids if topic.rse is None else [*dids, *topic.facts(names)]
    return {did_of(fact).name for fact in parked_or_withheld(tx, facts).union(withdrawn.among(tx.connection, dids))}


def parked_or_withheld(tx: RucioTransaction, facts: Collection[Fact]) -> set[Fact]:
    """Returns the `facts` that are parked, or of which something is withheld."""
    found = {row.fact for row in withheld.of(tx.connection, facts if withheld.codes(tx.connection) else ())}
    return found.union(map(fact_of, parked.among(tx.session, facts if parked.has_any(tx.session) else ())))
