"""Checks whether PUBLIC collections are complete here, stores the verdicts, and publishes the
inventories of own collections (R7.9).

For example, atlas publishes the inventory of a dataset with 100 files. If cms has rows for only 99,
its verdict is "incomplete", and it logs a warning.

A change of a collection *marks* it in the table `store.due.COMPARISONS`, and it is then *due* for a
comparison. `completeness.inspection` does the comparing.

`read_due` reads the rows without a lock, which can take a minute for a very large new collection.
In a short transaction, `record` then stores each result, unless the collection was marked again in
the meantime.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from typing import NamedTuple, Optional

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did
from nsync.core.namespace.ops import Assert, encode_op
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.capture import outbox
from nsync.rucio_bridge.completeness.digests import RowDigester
from nsync.rucio_bridge.completeness.inspection import Inspected, Inspector
from nsync.rucio_bridge.outgoing.publisher import Publisher
from nsync.rucio_bridge.sums.summing import Sums
from nsync.store import comparisons
from nsync.store.comparisons import COMPLETE, INCOMPLETE, Verdict
from nsync.store.due import COMPARISONS, DueRow
from nsync.store.transaction import Applied

LOG = logging.getLogger(__name__)

COLLECTIONS_MAX = 500
"""How many collections are read in one snapshot."""
READ_S_MAX = 2.0
"""After how long no further collection is begun in one snapshot."""


class Compared(NamedTuple):
    """Holds the result for a collection, and its row of `COMPARISONS` as it was read."""

    did: Did
    row: DueRow
    result: Inspected


def read_due(sums: Sums, digester: RowDigester) -> list[Compared]:
    """Compares the collections that have waited longest. It writes nothing."""
    compared: list[Compared] = []
    began_s = time.monotonic()
    if due := {row.did: row for row in COMPARISONS.take(sums.tx.connection, COLLECTIONS_MAX)}:
        for results in Inspector(sums, digester).inspect(due):
            compared += [Compared(did, due[did], result) for did, result in results.items()]
            if time.monotonic() - began_s > READ_S_MAX:
                break
    return compared


def record(
    tx: RucioTransaction,
    publisher: Publisher,
    results: Sequence[Compared],
    now_ms: int,
    further_ops: Sequence[bytes] = (),
) -> list[Applied]:
    """Stores results, and publishes the inventories that have changed. The caller's
    `further_ops` go into the same changeset.

    The changes of users are published first. That marks their collections, so no outdated result is
    stored.

    There is one exception: the outbox has only replicas, which the node is gathering for a larger
    changeset. While cms copies a dataset, each changeset of replicas makes a comparison due. If
    that comparison published the next few replicas, none would ever gather. So they wait, and mark
    their collections when they are published.
    """
    is_gathering = publisher.gathers_replicas and outbox.has_only_replicas(tx.connection)
    published, has_backlog = ([], False) if is_gathering else publisher.publish_next(tx, now_ms)
    if has_backlog:
        results = []  # they may rest on changes that are not published yet
    ops = list(further_ops)
    before = comparisons.last_causes(tx.connection, [compared.did for compared in results])
    rows = {row: verdict and verdict.as_row() for _, row, (verdict, _) in results}
    saved = COMPARISONS.save(tx.connection, rows, now_ms)
    for did, _, (verdict, inventory) in results:
        if did in saved:  # otherwise it has changed since it was read
            _log_change(did, before.get(did, ""), verdict)
            if inventory is not None:
                ops.append(encode_op([Assert(Attribute(did, fields.INVENTORY), inventory)]))
    if not ops:
        return published
    return [*published, publisher.publish_ops(tx, ops, now_ms)]


def _log_change(did: Did, before: str, verdict: Optional[Verdict]) -> None:
    if verdict is not None and verdict.state == INCOMPLETE and verdict.cause != before:
        LOG.warning("%s is incomplete here: %s; %s", did, verdict.text, verdict.fix)
    elif verdict is not None and verdict.state == COMPLETE and before in comparisons.CAUSES:
        LOG.info("%s is complete again", did)
