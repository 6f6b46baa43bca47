"""Tells what the node would do with records that the present transaction makes PUBLIC (R9.10).

It runs the node's own drain on these records, and undoes what that writes. Nothing is signed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from typing import NamedTuple

from sqlalchemy import insert

from nsync.core.log.segment import split_into_changesets
from nsync.core.namespace.keys import Did
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import internal
from nsync.rucio_bridge.capture.captured_tables import CLOSURE
from nsync.rucio_bridge.outgoing.drain import Drain
from nsync.rucio_bridge.outgoing.publish_limit import PublishLimit
from nsync.store import schema, withheld
from nsync.store.withheld import Withheld


class Forecast(NamedTuple):
    """Holds what would keep records from arriving whole and at once."""

    withheld: list[Withheld]
    changesets: int


def forecast(tx: RucioTransaction, records: Collection[Did], files: Collection[Did], files_max: int) -> Forecast:
    """Returns what a node with this `publish_max` would withhold of `records` and their `files`,
    and how many changesets it would make of the rest."""
    with tx.session.begin_nested() as trial:
        # With negative ids, the drain reads none of the rows that wait for the node.
        rows = [
            {"id": -number, "kind": CLOSURE, "a": internal(did.scope), "b": did.name}
            for number, did in enumerate(records, 1)
        ]
        tx.session.execute(insert(schema.outbox), rows)
        drained = Drain(tx, limit=PublishLimit(tx, files_max)).drain(until=-1)
        assert drained is not None, "the outbox names the records"
        changesets = 0
        for ops in split_into_changesets(drained.ops):
            deque(ops, maxlen=0)  # the next one begins where this one ends
            changesets += 1
        listed = [*withheld.of(tx.connection, [*records, *files]), *withheld.content_of(tx.connection, records)]
        trial.rollback()
    return Forecast(listed, changesets)
