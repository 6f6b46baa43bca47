"""Marks the hits of a search whose records are incomplete.

To count a record as its page does takes a dozen queries. So the results that the node has stored
decide, with a few queries for all hits. Only a record that they leave in doubt is counted.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Sequence
from contextlib import nullcontext
from typing import Any

from sqlalchemy import select
from sqlalchemy.exc import OperationalError

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.rucio_bridge.sums import SHOWN
from nsync.store import comparisons, schema
from nsync.store.records.documents import published_documents
from nsync.store.sql.bound_rows import among_dids
from nsync.web.public.holdings import extent
from nsync.web.public.view import PublicView

LOG = logging.getLogger(__name__)

COUNTING_S_MAX = 1.0
"""After this time no further hit of a page is counted, so that the search still answers."""

_IS_INCOMPLETE = {"": False, comparisons.UNSTATED: False, comparisons.UNREADABLE: False, comparisons.SHORT: True}
"""What the causes of comparisons mean for readers. Any other may or may not be about files."""


def mark_incomplete(view: PublicView, hits: Sequence[dict[str, Any]]) -> None:
    """Gives each hit `is_incomplete`, which is None if that is not known. One that is counted also
    gets the size of its page. Released clients take a hit with the key `incomplete` for a whole
    record, so this one has another name."""
    view.sums_s_max = COUNTING_S_MAX
    dids = [Did(view.rename(hit["scope"]), hit["name"]) for hit in hits]
    causes = comparisons.last_causes(view.session.connection(), set(dids))
    compared = {did for did, cause in causes.items() if cause != comparisons.DUE}
    in_doubt = _may_hide_parts(view, compared) | {did for did in compared if causes[did] not in _IS_INCOMPLETE}
    counted = _count_in_time(view, [did for did in dict.fromkeys(dids) if did in in_doubt])
    for did, hit in zip(dids, hits):
        if hit["did_type"] == "FILE":
            hit["is_incomplete"] = False
        elif did in compared and did not in in_doubt:
            hit["is_incomplete"] = _IS_INCOMPLETE[causes[did]]
        else:
            hit.update(counted.get(did, {"is_incomplete": None}))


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


def _may_hide_parts(view: PublicView, dids: Collection[Did]) -> set[Did]:
    """Returns the collections that directly contain something which readers may not get."""
    if not dids:
        return set()
    hiding, links = set(), []
    for did, ranges in view.sums.as_stored(dids).items():
        for sums in filter(None, (summed.sums for summed in ranges)):
            are_shown = all(files.visibility == SHOWN and files.public_through is None for files in sums.placements)
            if sums.has_hidden_links or not are_shown:
                hiding.add(did)
            links += [(did, inner) for inner in sums.inner]
    suspended = _suspended_among(view, {inner for _, inner in links})
    crosses = view.sums.tx.inheritance.crosses
    return hiding | {did for did, inner in links if inner in suspended or crosses(did.scope, inner.scope)}


def _suspended_among(view: PublicView, dids: Collection[Did]) -> set[Did]:
    connection, row = view.session.connection(), schema.record.c
    query = select(row.scope, row.name).where(row.state == fields.SUSPENDED)
    conditions = among_dids(connection, schema.record, dids)
    return {Did(*names) for is_named in conditions for names in connection.execute(query.where(is_named))}
