"""Finds what the federation would lose if the rules of a mirror ended.

It reads the rows of each file, and not the last counts: those may be old, and leave out what is not
public any more.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple, Optional

from sqlalchemy import bindparam, select, text

from nsync.core.charter.charter import organisation_of
from nsync.core.namespace.keys import Did, Rse
from nsync.preservation.copies import tables as copies
from nsync.preservation.mirrors import tables
from nsync.preservation.mirrors.tables import MIRRORED, RULED, MirroredDataset
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.tables.lookup import external
from nsync.rucio_bridge.tables.rows import RSES
from nsync.store.sql.bound_rows import FETCHED_ROWS
from nsync.store.sql.queries import using_indexes


class MirrorLoss(NamedTuple):
    """Counts the copies that only the mirror protects here. A file counts once for each of its
    rules."""

    files: int = 0
    last: int = 0
    """How many of them no other instance offers."""
    second: int = 0
    """How many of them only one other organisation offers."""
    example: Optional[Did] = None
    """Names a last copy, or else a second one."""


def loss(tx: RucioTransaction, name: str) -> MirrorLoss:
    """Returns what would lose its protection with the mirror `name`."""
    readable = set(tx.session.execute(select(RSES.c.id).where(RSES.c.availability_read, ~RSES.c.deleted)).scalars())
    others = {instance.name for instance in tx.charter.instances if instance.name != tx.me.name}
    sources = {rse.id: rse.fact for rse in tx.rows.all_rses() if rse.id in readable and rse.fact.instance in others}
    counts: Counter[int] = Counter()
    examples: dict[int, Did] = {}
    with using_indexes(tx.connection):
        for row in tables.datasets(tx.connection, name, MIRRORED.state == RULED):
            for file, holders in _holders(tx, name, row, sources):
                counts[holders] += 1
                examples.setdefault(holders, file)
    return MirrorLoss(sum(counts.values()), counts[0], counts[1], examples.get(0, examples.get(1)))


def _holders(
    tx: RucioTransaction, name: str, row: MirroredDataset, sources: dict[str, Rse]
) -> Iterator[tuple[Did, int]]:
    """Yields the copies of one rule, each with the number of organisations that offer another."""
    doubtful = _doubtful(tx, row.did)
    values = {"mirror": name, "rule": row.rule_id, "unlocks": row.is_made_locked}
    with tx.connection.execute(_COPIES, values) as rows:
        for (scope, file), replicas in groupby(rows, lambda replica: (replica.scope, replica.name)):
            rses = {sources[replica.rse_id] for replica in replicas if replica.rse_id in sources} - doubtful
            yield Did(external(scope), file), len({organisation_of(rse.instance) for rse in rses})


def _doubtful(tx: RucioTransaction, did: Did) -> set[Rse]:
    """Returns the RSEs whose rows of a dataset may be wrong: a check has found bad files that are
    not declared, or their instance has no grant to say that one is gone."""
    counted = copies.of(tx.connection, [did]).values()
    rses = (rse for dataset in counted for holding in dataset.holdings for rse in holding.rses)
    return {Rse(rse.instance, rse.rse) for rse in rses if rse.ungranted or (rse.check and rse.check.undeclared)}


_COPIES = (
    text(
        """
        SELECT k.scope, k.name, r.rse_id FROM rules u JOIN locks k ON k.rule_id = u.id
        LEFT JOIN replicas r ON r.scope = k.scope AND r.name = k.name AND CAST(r.state AS VARCHAR(1)) = 'A'
        WHERE u.id = :rule AND (:unlocks OR NOT u.locked) AND CAST(k.state AS VARCHAR(1)) = 'O' AND NOT EXISTS (
            SELECT 1 FROM locks l JOIN rules o ON o.id = l.rule_id
            WHERE l.scope = k.scope AND l.name = k.name AND l.rule_id <> k.rule_id
            AND CAST(l.state AS VARCHAR(1)) = 'O' AND (o.expires_at IS NULL OR o.locked)
            AND NOT EXISTS (SELECT 1 FROM rse_attr_map a WHERE a.rse_id = l.rse_id AND a.key = 'nsync_origin')
            AND o.id NOT IN (SELECT rule_id FROM nsync_mirrored WHERE mirror = :mirror AND rule_id IS NOT NULL)
        )
        ORDER BY k.scope, k.name
        """
    )
    .bindparams(bindparam("rule", type_=MIRRORED.rule_id.type))
    .columns(rse_id=RSES.c.id.type)
    .execution_options(yield_per=FETCHED_ROWS)
)
"""Finds the copies of a rule that no other lasting rule protects here, each with all its available
replicas."""
