"""Tells from the node's stored sums whether collections hide something from readers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from typing import Optional

from sqlalchemy import select

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.sums import SHOWN
from nsync.store import schema
from nsync.store.inheritance import reached_from
from nsync.store.sql.bound_rows import among_dids
from nsync.web.public.view import PublicView

INNER_MAX = 200
"""How many collections within those of one page are read."""


def hides_parts(view: PublicView, dids: Collection[Did]) -> dict[Did, Optional[bool]]:
    """Tells for each collection whether something in it may be hidden from readers; None if it has
    too many collections to tell."""
    hiding, seen, unread = set[Did](), set(dids), set[Did]()
    parents: dict[Did, set[Did]] = defaultdict(set)
    level = set(dids)
    while level:
        for did, ranges in view.sums.as_stored(level).items():
            for sums in (summed.sums for summed in ranges):
                if sums is None:
                    unread.add(did)
                    continue
                are_shown = all(files.visibility == SHOWN and files.public_through is None for files in sums.placements)
                crosses = view.sums.tx.inheritance.crosses
                if (
                    sums.has_hidden_links
                    or not are_shown
                    or any(crosses(did.scope, inner.scope) for inner in sums.inner)
                ):
                    hiding.add(did)
                for inner in sums.inner:
                    parents[inner].add(did)
        level = set(sorted(parents.keys() - seen)[: len(dids) + INNER_MAX - len(seen)])
        seen |= level
    for suspended in _suspended_among(view, parents):
        hiding |= parents[suspended]
    hiding, unknown = reached_from(hiding, parents), reached_from(unread | (parents.keys() - seen), parents)
    return {did: None if did in unknown and did not in hiding else did in hiding for did in dids}


def _suspended_among(view: PublicView, dids: Collection[Did]) -> set[Did]:
    connection, row = view.session.connection(), schema.record.c
    query = select(row.scope, row.name).where(row.state == fields.SUSPENDED)
    conditions = among_dids(connection, schema.record, dids)
    return {Did(*names) for is_named in conditions for names in connection.execute(query.where(is_named))}
