"""Marks the hits of a search whose records are incomplete, have data in parts, or are superseded.

To count a record as its page does takes a dozen queries. So the results that the node has stored
decide, with a few queries for all hits. Only a record that they leave in doubt is counted, such as
one that has changed since.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import nullcontext
from typing import Any, Optional, TypeVar

from sqlalchemy.exc import OperationalError

from nsync.core.namespace.fields import PUBLIC
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.records.relations import PART, relations_in
from nsync.store import comparisons
from nsync.store.records.documents import may_name_parts, published_documents
from nsync.store.records.versions import Successions
from nsync.web.public.hidden_parts import hides_parts
from nsync.web.public.holdings import Extent, extent
from nsync.web.public.records import count_missing_parts, describe_related, inner_parts
from nsync.web.public.view import PublicView

LOG = logging.getLogger(__name__)

COUNTING_S_MAX = 1.0
"""After this time no further hit of a page is counted, so that the search still answers."""
_IS_INCOMPLETE = {"": False, comparisons.UNSTATED: False, comparisons.UNREADABLE: True, comparisons.SHORT: True}
"""What the causes of comparisons mean for readers. Any other may or may not be about files."""
_T = TypeVar("_T")


def mark_incomplete(view: PublicView, hits: Sequence[dict[str, Any]]) -> None:
    """Gives each hit `is_incomplete`, which is None if that is not known. One that is counted also
    gets the size of its page. Released clients take a hit with the key `incomplete` for a whole
    record, so this one has another name."""
    view.sums_s_max = COUNTING_S_MAX
    dids = [Did(view.rename(hit["scope"]), hit["name"]) for hit in hits]
    public = {did for did, hit in zip(dids, hits) if hit["did_type"] != "FILE" and hit["state"] == PUBLIC}
    verdicts = comparisons.verdicts(view.session.connection(), public, for_readers=True)
    causes = {did: verdicts.get(did, comparisons.IS_DUE).cause for did in public}
    compared = {did for did, cause in causes.items() if cause != comparisons.DUE}
    hides = hides_parts(view, compared)
    in_doubt = {did for did, cause in causes.items() if cause not in _IS_INCOMPLETE or hides[did]}
    counted = _in_time(view, [did for did in dict.fromkeys(dids) if did in in_doubt], _counted)
    lacking = _lacks_named_parts(view, set(dids))
    for did, hit in zip(dids, hits):
        hit.update(counted.get(did, {"is_incomplete": None}))
        if hit["did_type"] == "FILE":
            hit["is_incomplete"] = False
        elif did in compared and _IS_INCOMPLETE.get(causes[did]):
            hit["is_incomplete"] = True
        elif did in compared and did not in in_doubt:
            hit["is_incomplete"] = hides[did]
        if did in lacking and not hit["is_incomplete"]:
            hit["is_incomplete"] = lacking[did]
    mark_parts(view, hits)
    mark_superseded(view, hits)


def mark_parts(view: PublicView, lines: Sequence[dict[str, Any]]) -> None:
    """Gives each line about a DID `has_parts`, which is None if that is not known. Only a DID
    without parts keeps its size, since that of another may be only its README's."""
    dids = [Did(view.rename(line["scope"]), line["name"]) for line in lines]
    containers = {did for did, line in zip(dids, lines) if line["did_type"] == "CONTAINER"}
    in_doubt = containers | may_name_parts(view.session.connection(), set(dids))

    def has_parts(view: PublicView, did: Did) -> bool:
        document = dict(published_documents(view.catalogue, [did])).get(did)
        if any(relation.kind == PART for relation in relations_in(document)):
            return True
        return did in containers and bool(inner_parts(view, did))

    found = _in_time(view, [did for did in dict.fromkeys(dids) if did in in_doubt], has_parts)
    for did, line in zip(dids, lines):
        line["has_parts"] = found.get(did) if did in in_doubt else False
        if line["has_parts"] is not False:
            line.update(length=None, bytes=None)


def mark_superseded(view: PublicView, lines: Sequence[dict[str, Any]]) -> None:
    """Gives each line about a superseded record the key `superseded_by`."""
    dids = [Did(view.rename(line["scope"]), line["name"]) for line in lines]
    successions = Successions(view.catalogue, dids, view.public_among)
    for did, line in zip(dids, lines):
        line.update(successions.mark(did, view.rename))


def _lacks_named_parts(view: PublicView, dids: Collection[Did]) -> dict[Did, Optional[bool]]:
    """Returns True for each record whose document names a part that readers cannot get here, and
    None for each that was not read in time."""
    unread = sorted(may_name_parts(view.session.connection(), dids))
    lacking: dict[Did, Optional[bool]] = dict.fromkeys(unread)
    ends_s = time.monotonic() + COUNTING_S_MAX
    for did, document in published_documents(view.catalogue, unread):
        if time.monotonic() >= ends_s:
            break
        parts = [relation for relation in relations_in(document) if relation.kind == PART]
        if parts and count_missing_parts(describe_related(view, did, parts)):
            lacking[did] = True
        else:
            del lacking[did]
    return lacking


def _in_time(view: PublicView, dids: Sequence[Did], examine: Callable[[PublicView, Did], _T]) -> dict[Did, _T]:
    """Examines as many of `dids` as the time allows, so that no huge record makes a search fail."""
    examined, ends_s = {}, time.monotonic() + COUNTING_S_MAX
    for did in dids:
        if time.monotonic() >= ends_s:
            break
        try:
            with view.session.connection().begin_nested() if view.is_postgresql else nullcontext():
                examined[did] = examine(view, did)
        except (ConfigError, OperationalError) as error:  # the time limits of the sums and of a query
            LOG.warning("a search cannot tell whether %s is complete: %s", did, error)
            break
    return examined


def _counted(view: PublicView, did: Did) -> dict[str, Any]:
    located = view.visibility.above(did.scope, [did.name]).get(did)
    if located is None:
        return {"is_incomplete": None}
    counted = extent(view, located, dict(published_documents(view.catalogue, [did])).get(did))
    is_incomplete: Optional[bool] = counted.incomplete is not None
    if not is_incomplete and _may_lack_copies(view, did, counted):
        is_incomplete = None
    return {"length": counted.length, "bytes": counted.bytes, "is_incomplete": is_incomplete}


def _may_lack_copies(view: PublicView, did: Did, counted: Extent) -> bool:
    """Tells whether there is a sign of a file without a readable copy. The node must judge it."""
    if any(view.open_rses.keys().isdisjoint(placement.available_at()) for placement, _ in counted.shown):
        return True
    return comparisons.last_causes(view.session.connection(), {did}).get(did) == comparisons.UNREADABLE
