"""Describes the *extent* of a report: single facts, or a DID with its content and the collections
above it.

`reasons` uses it to select the waiting changes that concern the DID which the operator asks about.

The content of a small DID is listed. That of a large one is never read. There the few facts that
wait are followed upwards to their collections, so a report costs by what waits, and not by the size
of the record.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import chain, islice
from typing import NamedTuple, Optional

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, Replica, Rse, Scope, did_of
from nsync.rucio_access.database import RucioTransaction
from nsync.store.inheritance import ContentLink, reached_from

CONTENT_LINKS = 1000
"""Up to how many links the content of a DID is listed, unless the operator asks for more."""


class Extent(NamedTuple):
    """Holds the facts that a report is about."""

    facts: Collection[Fact]
    """Those that are looked up by their keys."""
    unpublished: Collection[Fact] = ()
    """Those of them whose rows are known to say more than the logs."""
    did: Optional[Did] = None
    """The DID that is meant with all its content."""
    above: frozenset[Did] = frozenset()
    """The collections that contain it. Their states decide who gets it."""
    is_listed: bool = True
    """Whether `facts` has all the content."""

    def ignores(self, fact: Fact, field: str) -> bool:
        """Tells whether this is a value of a collection above, which means nothing for the DID."""
        return fact in self.above and field not in ("", fields.OPENDATA)


def of_did(tx: RucioTransaction, did: Did, stated: Collection[Fact] = (), links_max: int = CONTENT_LINKS) -> Extent:
    """Returns the extent of a DID, with the facts that the logs have `stated` about it."""
    links_above, content = tx.rows.links_above([did]), _content(tx, did, links_max)
    above = frozenset(map(did_of, links_above)) - {did}
    dids = {did, *(link.child for link in content or ())}
    stated_keys = (key for about in tx.catalogue.about(dids).values() for key in about.slots)
    placed = chain(tx.rows.links_of(dids), stated_keys, tx.catalogue.packed.entries_of(dids))
    replicas = [key for key in placed if isinstance(key, Replica)]
    facts = {*stated, *dids, *(content or ()), *replicas, *above, *links_above}
    return Extent(facts, did=did, above=above, is_listed=content is not None)


def _content(tx: RucioTransaction, did: Did, links_max: int) -> Optional[set[ContentLink]]:
    """Returns the links below a DID, by the rows and by the logs; None if they are too many."""
    content: set[ContentLink] = set()
    seen, level = {did}, {did}
    while level:
        in_rows = chain.from_iterable(tx.rows.content_of(level))
        links: set[ContentLink] = set()
        for source in (in_rows, tx.catalogue.links_to(level)):
            read = list(islice(source, links_max + 1))
            links.update(link for link in read if isinstance(link, (Attachment, Constituent)))
            if max(len(read), len(content) + len(links)) > links_max:
                return None
        content |= links
        level = {link.child for link in links} - seen
        seen |= level
    return content


def writers_of(tx: RucioTransaction, extent: Extent) -> set[str]:
    """Returns the instances that may state more than their replicas in the scopes of `extent`."""
    scopes = {fact.child.scope for fact in extent.facts if isinstance(fact, (Attachment, Constituent))}
    scopes.update(fact.scope for fact in extent.facts if isinstance(fact, Did))
    return {
        instance.name
        for instance in tx.charter.instances
        if any(tx.charter.is_home(instance, scope) for scope in scopes)
        or not scopes.isdisjoint(tx.catalogue.rulings.granted_scopes(instance))
    }


def within(tx: RucioTransaction, extent: Extent, facts: Iterable[Fact]) -> set[Fact]:
    """Returns the facts among `facts` that are about the DID of `extent` or its content, or that
    decide whether a collection above passes its state on to it."""
    assert extent.did is not None
    of_dids = {fact for fact in facts if not isinstance(fact, (Scope, Rse))}
    subjects = set(map(did_of, of_dids))
    if extent.is_listed:
        inside = subjects.intersection(extent.facts) - extent.above
    else:
        inside = {extent.did, *reached_from([extent.did], tx.rows.ancestors_of(subjects))}
    way_down = {extent.did, *extent.above}
    return {
        fact
        for fact in of_dids
        if did_of(fact) in inside
        or fact in extent.above
        or (isinstance(fact, (Attachment, Constituent)) and fact.child in way_down)
    }
