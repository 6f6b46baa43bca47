"""Keeps the inventories of a program's PUBLIC collections true (R7.9).

An inventory is a sum over links. So after small changes, it is enough to subtract what the
concerned links added before, and to add what they add now. The feed says what they were before
(`FeedRecord.before`). Where it does not, or the change is large, the collection is summed up anew.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, Optional, Union

from sqlalchemy import select

from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.inventory import InventorySum, added, inventory_author, is_compared, values_as_in_rucio
from nsync.core.charter.charter import Instance
from nsync.core.namespace import fields
from nsync.core.namespace.fields import INVENTORY_DIGEST_BYTES, Inventory
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, did_of, typed_key
from nsync.core.namespace.ops import Assert
from nsync.library import reading
from nsync.library.changes import changed_dids
from nsync.store import feed, schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.catalogue.sizes import in_parts
from nsync.store.feed import DidShare, FeedCursor, FeedRecord
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.queries import chunks
from nsync.store.transaction import Transaction

DIFFERENCE_FACTS_MAX = 50_000
"""How many DIDs and links stay in memory for a difference."""

ContentLink = Union[Attachment, Constituent]
_RECORD = schema.record.c


def outdated(tx: Transaction, me: Instance, scopes: Sequence[str], cursor: Optional[FeedCursor]) -> Iterator[Assert]:
    """Yields the new inventories in the own `scopes`. Those that this database has stated must be
    true for the moment of `cursor`."""
    public = select(_RECORD.scope, _RECORD.name).where(_RECORD.scope.in_(scopes), _RECORD.state == fields.PUBLIC)
    if tx.connection.execute(public.limit(1)).first() is None:
        return
    difference, unexplained = _Difference(tx.catalogue, me), FactSet()
    while (following := feed.next_after(tx.connection, cursor)) is not None:
        cursor, record = following
        if record.read_all:
            yield from _summed_up(tx.catalogue, me, {Did(*row) for row in tx.connection.execute(public)})
            return
        if not difference.add(record):
            unexplained.update(changed_dids(tx.catalogue, record, new_files_too=False))
    yield from _corrected(tx.catalogue, me, difference, unexplained)


def _corrected(catalogue: Catalogue, me: Instance, difference: _Difference, unexplained: FactSet) -> Iterator[Assert]:
    """Yields the new inventories: by adding the difference where it is known, and else by summing
    up anew. `unexplained` has the DIDs that have changed in a way that the feed does not tell."""
    steps = difference.steps(unexplained)
    if steps is None:
        unexplained.update(difference.dids())
        steps = {}
    to_sum = _with_all_above(catalogue, unexplained)
    for did, (entry, step) in sorted(steps.items()):
        if did in to_sum or step is None or entry.inventory is None:
            to_sum.add(did)
        elif (inventory := added([entry.inventory, step])) != entry.inventory:
            yield Assert(Attribute(did, fields.INVENTORY), inventory)
    yield from _summed_up(catalogue, me, to_sum)


def _is_stated_here(catalogue: Catalogue, me: Instance, did: Did, entry: Any) -> bool:
    """Tells whether `me` states the inventory of a DID."""
    return is_compared(entry) and inventory_author(catalogue.charter, did, entry) == me.name


# ---- anew


def _with_all_above(catalogue: Catalogue, dids: FactSet) -> set[Did]:
    """Returns at least the PUBLIC collections among `dids`, and those that contain one of them."""
    reached: set[Did] = set()
    for level in dids.parts():
        for some in in_parts(level, catalogue.tables.sizes):
            entries = catalogue.tables.entries(some)  # a packed file is no collection
            reached.update(did for did in some if is_compared(entries.get(did)))
        while level:
            level = list(reading.parents(catalogue, level) - reached)
            reached.update(level)
    return reached


def _summed_up(catalogue: Catalogue, me: Instance, dids: Collection[Did]) -> Iterator[Assert]:
    for some in catalogue.batches(sorted(dids), reading.PAGE_DIDS):
        for did, entry in catalogue.entries(some).items():
            assert isinstance(did, Did) and isinstance(entry, DidEntry)
            if (
                _is_stated_here(catalogue, me, did, entry)
                and (inventory := sum_of(catalogue, did, entry)) != entry.inventory
            ):
                yield Assert(Attribute(did, fields.INVENTORY), inventory)


def sum_of(catalogue: Catalogue, did: Did, entry: DidEntry) -> Inventory:
    """Sums up all that is in a collection."""
    total = InventorySum()
    total.add(None, did, entry.identity, values_as_in_rucio(entry))
    for link, child in reading.below(catalogue, did):
        total.add(link, link.child, child.identity, values_as_in_rucio(child))
    return total.inventory()


# ---- by difference


class _Difference:
    """Holds how the catalogue was before some records of the feed."""

    def __init__(self, catalogue: Catalogue, me: Instance) -> None:
        self._catalogue, self._me = catalogue, me
        self._shares: dict[Did, Optional[DidShare]] = {}
        """The changed DIDs as they were before; None for one that was not shown."""
        self._flipped: set[ContentLink] = set()
        """The links that are shown now and were not, or the other way round."""
        self._of_new_files: set[ContentLink] = set()
        """The links that came in sheets. They were not shown before, whatever has followed."""

    def add(self, record: FeedRecord) -> bool:
        """Adds the next record. Returns False if it does not say enough, or there is no room."""
        size = len(self._shares) + len(self._flipped) + len(self._of_new_files)
        if record.before is None or size > DIFFERENCE_FACTS_MAX:
            return False
        before = record.shares_before()
        for fact in record.listed_facts():
            if isinstance(fact, Did):
                self._shares.setdefault(fact, before.get(fact))
            elif isinstance(fact, (Attachment, Constituent)):
                self._flipped ^= {fact}
        for sheet in record.sheets(self._catalogue):
            keys = ((*parent, sheet.scope, name) for parent in sheet.parents for name in sheet.names)
            self._of_new_files.update(
                link for link in map(typed_key, keys) if isinstance(link, (Attachment, Constituent))
            )
        return True

    def dids(self) -> set[Did]:
        """Returns the changed DIDs, and the parents of the changed links."""
        return {*self._shares, *map(did_of, self._flipped | self._of_new_files)}

    def steps(self, unexplained: FactSet) -> Optional[dict[Did, tuple[DidEntry, Optional[Inventory]]]]:
        """Returns each concerned collection with its entry, and what to add to its inventory, if
        that is known. Returns None if too much has moved, or one of `unexplained` is in it: DIDs
        that have changed in an unknown way."""
        if self._of_new_files:
            shown = self._catalogue.entries(self._of_new_files)
            self._flipped = (self._flipped - self._of_new_files) | (self._of_new_files & shown.keys())
        now, before = _Ancestry(self._catalogue, self._me, ()), _Ancestry(self._catalogue, self._me, self._flipped)
        links = self._concerned_links(now, before)
        if links is None or unexplained.among({end for link in links for end in (did_of(link), link.child)}):
            return None

        parts: dict[Did, list[Inventory]] = defaultdict(list)
        for some in chunks(links):
            entries: Any = self._catalogue.entries([*some, *(link.child for link in some)])
            for link in some:
                share = DidShare.of(link.child, entries.get(link.child))
                is_shown = link in entries
                was_shown = is_shown != (link in self._flipped)
                if is_shown:
                    for root in now.roots(did_of(link)):
                        parts[root].append(_sum(link, share))
                if was_shown:
                    for root in before.roots(did_of(link)):
                        parts[root].append(_negated(_sum(link, self._shares.get(link.child, share))))
        return self._with_own_values(parts)

    def _concerned_links(self, now: _Ancestry, before: _Ancestry) -> Optional[set[ContentLink]]:
        """Returns the links that may add something else to an own inventory than before."""

        def is_counted(link: ContentLink) -> bool:
            return bool(now.roots(did_of(link)) or before.roots(did_of(link)))

        links = level = set(filter(is_counted, self._flipped))
        while level:  # what is below a link comes and goes with it
            below: set[Any] = set()
            for link in self._catalogue.links_to({link.child for link in level}):
                below.add(link)
                if len(links) + len(below) > DIFFERENCE_FACTS_MAX:
                    return None
            links, level = links | below, below - links
        for some in chunks(self._shares):
            links.update(filter(is_counted, reading.links_to_parents(self._catalogue, some)))
        return links

    def _with_own_values(self, parts: dict[Did, list[Inventory]]) -> dict[Did, tuple[DidEntry, Optional[Inventory]]]:
        entries: Any = self._catalogue.tables.entries({*parts, *self._shares})
        stated_here = {
            did: entry for did, entry in entries.items() if _is_stated_here(self._catalogue, self._me, did, entry)
        }
        keys = {did: Attribute(did, fields.INVENTORY) for did in stated_here}
        own = self._catalogue.statements.last_statements(self._me, keys.values())
        steps: dict[Did, tuple[DidEntry, Optional[Inventory]]] = {}
        for did, entry in stated_here.items():
            share = DidShare.of(did, entry)
            share_before = self._shares.get(did, share)
            is_own = keys[did] in own and fields.inventory_in(own[keys[did]].value) == entry.inventory
            if is_own and share_before is not None and share_before.is_compared:
                steps[did] = entry, added([*parts[did], _sum(None, share), _negated(_sum(None, share_before))])
            else:
                steps[did] = entry, None
        return steps


class _Ancestry:
    """Finds what contains a DID, if the links `flipped` were shown the other way round."""

    def __init__(self, catalogue: Catalogue, me: Instance, flipped: Iterable[ContentLink]) -> None:
        self._catalogue, self._me = catalogue, me
        self._flipped: dict[Did, set[Did]] = defaultdict(set)
        for link in flipped:
            self._flipped[link.child].add(did_of(link))
        self._roots: dict[Did, list[Did]] = {}

    def roots(self, parent: Did) -> list[Did]:
        """Returns the collections with an own inventory that are `parent`, or have it at any
        depth."""
        if parent not in self._roots:
            above, unvisited = {parent}, [parent]
            while unvisited:
                did = unvisited.pop()
                parents = reading.parents(self._catalogue, [did]) ^ self._flipped.get(did, set())
                unvisited += parents - above
                above |= parents
            entries = self._catalogue.tables.entries(above)
            self._roots[parent] = [
                did for did in above if _is_stated_here(self._catalogue, self._me, did, entries.get(did))
            ]
        return self._roots[parent]


def _sum(link: Optional[ContentLink], share: Optional[DidShare]) -> Inventory:
    """Returns what a DID adds with its link; the collection itself has none."""
    assert share is not None, "the ends of a shown link are shown"
    total = InventorySum()
    total.add(link, Did("", ""), share.identity, {})
    return total.inventory()._replace(metadata=share.metadata)


def _negated(part: Inventory) -> Inventory:
    def minus(digest: bytes) -> bytes:
        return (-int.from_bytes(digest, "big") % (1 << 8 * len(digest))).to_bytes(INVENTORY_DIGEST_BYTES, "big")

    return Inventory(-part.files, minus(part.content), minus(part.metadata))
