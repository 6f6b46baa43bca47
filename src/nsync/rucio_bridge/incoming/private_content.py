"""Finds the private rows that the changeset of another instance may have put into open data (R5.9).

For example, atlas has a shared dataset with files that only its own Rucio has. With the permission
of atlas, cms makes that dataset PUBLIC, or attaches it to a PUBLIC container. The files are now in
open data, but no trigger at atlas reports that, since nsync itself has written the change.

So `materialise` asks here for the links to such content, which then go into the outbox. The next
drain decides whether they are shared.

Only the links count that *pass* an open-data state on to their child: those within one home, and
those that the child's home has made or permitted (`store.inheritance`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did, Fact
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.content_links import ATTACHED, INTO_OTHER_SCOPES, links_from


def links_to_read(tx: RucioTransaction, resumed: set[Did]) -> set[Fact]:
    """Returns the links to private own DIDs, at any depth below two kinds of collections:

    - those that were shared before, and that this transaction has made PUBLIC or attached to a
      container. If such a collection is an own one, it is returned too;
    - those in `resumed`, whose rows were parked or postponed until now. While they waited, no
      content could become shared through them.

    Call it after the rows of these changes are written. It follows the links in Rucio's tables, and
    would miss those that have just come.
    """
    seen: set[Did] = set()
    reached = _newly_reached(tx)
    # A DRAFT keeps its document and DOI private. If cms makes one of atlas PUBLIC, atlas must read
    # its row again to share them.
    to_private: set[Fact] = {did for did in reached if not tx.inheritance.is_foreign(did.scope)}
    level = reached | resumed
    while level:
        seen |= level
        types = _shared_types(tx, level)
        next_level: set[Did] = set()
        for links in _passing_links_from(tx, types):
            shown = tx.catalogue.outlines({link.child for link in links})
            for link in links:
                if link.child not in shown and not tx.inheritance.is_foreign(link.child.scope):
                    to_private.add(link)
                if types[link.parent] == fields.CONTAINER:
                    next_level.add(link.child)
        level = next_level - seen
    return to_private


def _passing_links_from(tx: RucioTransaction, types: Mapping[Did, str]) -> Iterator[set[Attachment]]:
    """Yields, in parts, the links by which these collections may pass their state to own DIDs."""
    # The own files in a foreign dataset are in another scope than the dataset, so most of its links
    # need not be read.
    foreign_datasets = [did for did in types if types[did] == fields.DATASET and tx.inheritance.is_foreign(did.scope)]
    for part in links_from(tx.session, INTO_OTHER_SCOPES, foreign_datasets):
        yield tx.inheritance.passing(part)
    for part in links_from(tx.session, ATTACHED, types.keys() - foreign_datasets):
        yield tx.inheritance.passing(part)


def _newly_reached(tx: RucioTransaction) -> set[Did]:
    """Returns the collections that were shared before, and have now become PUBLIC or were attached
    to a container."""
    new, reached = _new_and_newly_public(tx)
    for part in tx.catalogue.changes.parts(fields.ATTACHMENT):
        shown = (link for link, entry in part.items() if isinstance(link, Attachment) and entry is not None)
        links = [link for link in shown if link.child not in new and link.child not in reached]
        types = _shared_types(tx, {link.parent for link in links})
        in_containers = (link for link in links if types.get(link.parent) == fields.CONTAINER)
        reached.update(link.child for link in tx.inheritance.passing(in_containers))
    return reached


def _new_and_newly_public(tx: RucioTransaction) -> tuple[set[Did], set[Did]]:
    """Returns the changed collections that were not shared before, and those of the others that
    have become PUBLIC."""
    new: set[Did] = set()
    newly_public: set[Did] = set()
    for part in tx.catalogue.changes.parts(fields.DID):
        for did, entry in part.items():
            if not isinstance(did, Did) or not isinstance(entry, DidEntry) or entry.identity.type == fields.FILE:
                continue
            before = part.before.get(did)
            if not isinstance(before, DidEntry):
                new.add(did)
            elif entry.opendata == fields.PUBLIC and before.opendata != fields.PUBLIC:
                newly_public.add(did)
    return new, newly_public


def _shared_types(tx: RucioTransaction, dids: Collection[Did]) -> dict[Did, str]:
    """Returns the types of those of `dids` that are shared."""
    entries = tx.catalogue.outlines(dids) if dids else {}
    return {did: entry.identity.type for did in dids if isinstance(entry := entries.get(did), DidEntry)}
