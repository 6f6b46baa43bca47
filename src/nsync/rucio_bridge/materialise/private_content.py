"""Finds the private rows that the changeset of another instance may have put into open data (R5.9).

Somebody with a grant can make a collection PUBLIC, or attach it to one that is, while only this
Rucio has all its content. No trigger reports that. So the next drain reads the links to that
content, and decides whether they are shared.
"""

from __future__ import annotations

from collections.abc import Collection

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did, Fact
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.content_links import ATTACHED, INTO_OTHER_SCOPES, links_from


def links_to_read(tx: RucioTransaction) -> set[Fact]:
    """Returns the links to own DIDs that are not shared, below what `Catalogue.changes` has
    published or attached. Call it after the rows are written."""
    found: set[Fact] = set()
    level, seen = _opened(tx), set[Did]()
    while level:
        seen |= level
        types = _types(tx, level)
        # The own files in a foreign dataset are in another scope than the dataset.
        foreign = [did for did in types if types[did] == fields.DATASET and tx.inheritance.is_foreign(did.scope)]
        others = types.keys() - foreign
        level = set()
        for searches, parents in ((INTO_OTHER_SCOPES, foreign), (ATTACHED, others)):
            for part in links_from(tx.session, searches, parents):
                links = tx.inheritance.passing(part)
                shown = tx.catalogue.entries({link.child for link in links})
                private = (link for link in links if link.child not in shown)
                found.update(link for link in private if not tx.inheritance.is_foreign(link.child.scope))
                level.update(link.child for link in links if types[link.parent] == fields.CONTAINER)
        level -= seen
    return found


def _opened(tx: RucioTransaction) -> set[Did]:
    """Returns the collections that were shared before, and have become PUBLIC or were attached."""
    opened, new = set[Did](), set[Did]()
    for part in tx.catalogue.changes.parts(fields.DID):
        for did, entry in part.items():
            if isinstance(did, Did) and isinstance(entry, DidEntry) and entry.identity.type != fields.FILE:
                before = part.before.get(did)
                if not isinstance(before, DidEntry):
                    new.add(did)
                elif entry.opendata == fields.PUBLIC != before.opendata:
                    opened.add(did)
    for part in tx.catalogue.changes.parts(fields.ATTACHMENT):
        shown = (link for link, entry in part.items() if isinstance(link, Attachment) and entry is not None)
        links = [link for link in shown if link.child not in new and link.child not in opened]
        types = _types(tx, {link.parent for link in links})
        in_containers = (link for link in links if types.get(link.parent) == fields.CONTAINER)
        opened.update(link.child for link in tx.inheritance.passing(in_containers))
    return opened


def _types(tx: RucioTransaction, dids: Collection[Did]) -> dict[Did, str]:
    """Returns the types of those of `dids` that are shared."""
    entries = tx.catalogue.entries(dids) if dids else {}
    return {did: entry.identity.type for did in dids if isinstance(entry := entries.get(did), DidEntry)}
