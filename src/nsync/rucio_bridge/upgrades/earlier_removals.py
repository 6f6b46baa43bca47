"""Reports what grantees have removed from own records while this instance ran nsync 0.6.0 or older
(R5.7). It runs once after an upgrade (`STEPS`).

For example, atlas let cms write in its scope, and cms removed a file from a record of atlas. Today
atlas stores a *note* about the record when that happens, so that its operator restores the file or
accepts the removal (`completeness.grantee_removals`). The old releases stored none.

So this repair finds in the logs the DIDs and links that grantees have retracted, and the own
records that have ever contained them. A record gets a note if it still lacks something that a
grantee has removed since the record first became open data.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from more_itertools import chunked
from sqlalchemy import select

from nsync.core.log.branches import LogPosition
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, did_of, typed_key
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.completeness import grantee_removals
from nsync.store import schema
from nsync.store.catalogue.changes import PART_FACTS
from nsync.store.logs.op_reader import RETRACT


def search_logs(tx: RucioTransaction) -> None:
    """Stores a note for each own record that lacks what a grantee has retracted."""
    if not grantee_removals.has_grantees(tx):
        return
    retractions, notes = grantee_removals.Retractions(tx), grantee_removals.removal_notes(tx.connection)
    for record in sorted(retractions.stated_records_among(_ever_above(tx, _retracted_by_grantees(tx)))):
        if missing := retractions.since_publication(record):
            notes[record] = grantee_removals.note_of(tx, record, missing, notes.get(record))
    grantee_removals.store_notes(tx.connection, notes.values())


def _ever_above(tx: RucioTransaction, facts: Iterable[Fact]) -> set[Did]:
    """Returns the DIDs of `facts`, and all that have ever contained them."""
    dids = set[Did]()
    for part in chunked(facts, PART_FACTS):
        level = set(map(did_of, part))
        while level := level - dids:
            dids |= level
            # These include the links to `level` that are retracted. `did_of(link)` is the parent.
            keys = (key for about in tx.catalogue.about(level).values() for key in about.slots)
            level = {did_of(key) for key in keys if isinstance(key, (Attachment, Constituent))}
    return dids


def _retracted_by_grantees(tx: RucioTransaction) -> Iterator[Fact]:
    """Yields the DIDs and links that are retracted in the ops of other organisations about the
    scopes of this one. The table `decider` lists these ops."""
    decider = schema.decider.c
    query = select(decider.branch, decider.seq).where(decider.home == tx.me.organisation)
    for rows in tx.connection.execute(query).partitions(PART_FACTS):
        for _, op in tx.catalogue.statements.ops(LogPosition(*row) for row in rows):
            facts = (typed_key(key) for key, value in op.values.items() if value is RETRACT)
            yield from (fact for fact in facts if isinstance(fact, (Did, Attachment, Constituent)))
