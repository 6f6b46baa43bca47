"""Marks the hits of a search whose records are incomplete.

To count a record as its page does takes a dozen queries. So the results that the node has stored
decide, with a few queries for all hits. Only a record that they leave in doubt is counted.
"""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import nullcontext
from typing import Any, Optional

from sqlalchemy import select
from sqlalchemy.exc import OperationalError

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.rucio_bridge.sums import SHOWN
from nsync.store import comparisons, schema
from nsync.store.inheritance import reached_from
from nsync.store.records.documents import published_documents
from nsync.store.sql.bound_rows import among_dids
from nsync.web.public.holdings import extent
from nsync.web.public.view import PublicView

LOG = logging.getLogger(__name__)

COUNTING_S_MAX = 1.0
"""After this time no further hit of a page is counted, so that the search still answers."""

INNER_MAX = 200
"""How many collections within those of one page are read."""
_IS_INCOMPLETE = {"": False, comparisons.UNSTATED: False, comparisons.UNREADABLE: True, comparisons.SHORT: True}
"""What the causes of comparisons mean for readers. Any other may or may not be about files."""


def mark_incomplete(view: PublicView, hits: Sequence[dict[str, Any]]) -> None:
    """Gives each hit `is_incomplete`, which is None if that is not known. One that is counted also
    gets the size of its page. Released clients take a hit with the key `incomplete` for a whole
    record, so this one has another name."""
    view.sums_s_max = COUNTING_S_MAX
    dids = [Did(view.rename(hit["scope"]), hit["name"]) for hit in hits]
    causes = comparisons.last_causes(view.session.connection(), set(dids))
    compared = {did for did, cause in causes.items() if cause != comparisons.DUE}
    hides = hides_parts(view, compared)
    in_doubt = {did for did in compared if hides[did] or causes[did] not in _IS_INCOMPLETE}
    counted = _count_in_time(view, [did for did in dict.fromkeys(dids) if did in in_doubt])
    for did, hit in zip(dids, hits):
        hit.update(counted.get(did, {"is_incomplete": None}))
        if hit["did_type"] == "FILE":
            hit["is_incomplete"] = False
        elif did in compared and _IS_INCOMPLETE.get(causes[did]):
            hit["is_incomplete"] = True
        elif did in compared and did not in in_doubt:
            hit["is_incomplete"] = hides[did]


def _count_in_time(view: PublicView, dids: Sequence[Did]) -> dict[Did, dict[str, Any]]:
    """Counts as many of `dids` as the time allows, so that no huge record makes a search fail."""
    counted, ends_s = {}, time.monotonic() + COUNTING_S_MAX
    for did in dids:
        if time.monotonic() >= ends_s:
            break
        try:
            with view.session.connection().begin_nested() if view.is_postgresql else nullcontext():
                counted[did] = _counted(view, did)
        except (ConfigError, OperationalError) as error:  # the time limits of the sums and of a query
            LOG.warning("a search cannot tell whether %s is complete: %s", did, error)
            break
    return counted


def _counted(view: PublicView, did: Did) -> dict[str, Any]:
    located = view.visibility.above(did.scope, [did.name]).get(did)
    if located is None:
        return {"is_incomplete": None}
    counted = extent(view, located, dict(published_documents(view.catalogue, [did])).get(did))
    return {"length": counted.length, "bytes": counted.bytes, "is_incomplete": counted.incomplete is not None}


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
