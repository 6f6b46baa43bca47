"""Finds the files that cannot take part in a run.

A *run* is the same kind of change to many files, such as a new replica of each at one RSE. Its
*topic* names the scope and that RSE. Runs are published and written in bulk, which is fast but
knows no exceptions. So both the sender and the receiver ask here which files they must handle one
by one.

Words:

    parked     received, but not written, because it does not fit this Rucio
    withheld   present in this Rucio, but not published
    withdrawn  taken out of the shared namespace by the operator of its home
"""

from __future__ import annotations

from collections.abc import Sequence

from nsync.core.namespace.keys import Did, did_of
from nsync.core.namespace.runs import RunTopic
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.status import parked
from nsync.store import withdrawn, withheld


def special(tx: RucioTransaction, topic: RunTopic, names: Sequence[str]) -> set[str]:
    """Returns the names of the files that must be handled one by one: the file, or its replica at
    the RSE of `topic`, is parked, withheld or withdrawn."""
    has_parked, withholds = parked.has_any(tx.session), bool(withheld.codes(tx.connection))
    if not (has_parked or withholds or withdrawn.has_any(tx.connection)):
        return set()
    dids = [Did(topic.scope, name) for name in names]
    facts = dids if topic.rse is None else [*dids, *topic.facts(names)]
    special_facts = {*withdrawn.among(tx.connection, dids), *parked.among(tx.session, facts if has_parked else ())}
    special_facts.update(row.fact for row in withheld.of(tx.connection, facts if withholds else ()))
    return {did_of(fact).name for fact in special_facts}
