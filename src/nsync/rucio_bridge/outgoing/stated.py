"""Reads which facts the logs have that this instance would retract if their rows were gone."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Any

from more_itertools import chunked

from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, Fact, did_of
from nsync.rucio_access.database import RucioTransaction
from nsync.store.inheritance import ContentLink
from nsync.store.sql import fact_set


class StatedFacts:
    """Reads within one transaction."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx, self._catalogue = tx, tx.catalogue

    def shown(self, facts: Collection[Fact]) -> set[Fact]:
        """Returns those of `facts` that the catalogue shows."""
        return set(self._catalogue.outlines(facts)) if facts else set()

    def among(self, facts: Collection[Fact]) -> set[Fact]:
        """Returns the facts that are shown, or were signed from the rows here. Another hidden link
        has never had a row, so that its absence says nothing."""
        shown = self.shown(facts)
        return shown | self._tx.signed_here(set(facts) - shown)

    def about(self, dids: set[Did]) -> set[Fact]:
        """Returns what is stated of `dids`, of their replicas, and of their links to their
        parents."""
        if not dids:
            return set()
        keys = (key for about in self._catalogue.about(dids).values() for key in about.slots)
        return self._in_rows([key for key in keys if not isinstance(key, Attribute)])

    def parent_links(self, dids: set[Did]) -> list[ContentLink]:
        """Returns the stated links from `dids` to their parents."""
        return _links(self.about(dids))

    def ancestors(self, did: Did) -> set[Did]:
        """Returns the collections and archives in which `did` is stated to lie, at any depth."""
        ancestors, level = set[Did](), {did}
        while level := set(map(did_of, self.parent_links(level))) - ancestors:
            ancestors |= level
        return ancestors

    def content(self, dids: set[Did]) -> Iterator[list[ContentLink]]:
        """Yields in parts the stated links from `dids` to their content."""
        return self.links_in(self._catalogue.links_to(dids))

    def links_in(self, facts: Iterable[Any]) -> Iterator[list[ContentLink]]:
        """Yields in parts the stated links among any number of facts."""
        return (_links(self._in_rows(part)) for part in chunked(facts, fact_set.PART_FACTS))

    def _in_rows(self, facts: Collection[Fact]) -> set[Fact]:
        """Returns the stated facts without hidden links in foreign collections, whose rows nsync
        itself deletes."""
        foreign = {fact for fact in facts if not self._tx.charter.is_home(self._tx.me, did_of(fact).scope)}
        return self.shown(foreign) | self.among(set(facts) - foreign)


def _links(facts: Iterable[Fact]) -> list[ContentLink]:
    return [fact for fact in facts if isinstance(fact, (Attachment, Constituent))]
