"""Reads the rows of shared DIDs, without the private rows that only have their names (R7.27).

cms has shared the dataset d1, and a user of atlas has a private d1. `tx.rows` gives the state and
the files of the private one. Here d1 has no row, no content and no parents.

This is the way to learn anything about a shared DID from Rucio. `tx.rows` is for code that acts on
all rows, whoever has made them: `tests/repository/test_reading_rows.py` lists it.
"""

from __future__ import annotations

from collections.abc import Collection

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace.keys import Did, Fact
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.did_rows import DidState
from nsync.rucio_bridge.status import twins
from nsync.store.inheritance import ContentLink


class SharedRows:
    """Has the methods of `Rows`. It judges each DID once, so make a new one after a write."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx
        self._judged: set[Did] = set()
        self._twins: set[Did] = set()

    def without_twins(self, dids: Collection[Did]) -> set[Did]:
        """Returns the DIDs that have no twin here."""
        self._twins |= twins.among(self._tx, set(dids) - self._judged)
        self._judged.update(dids)
        return set(dids) - self._twins

    def read_dids(self, dids: Collection[Did]) -> dict[Did, DidEntry]:
        """Returns the entries of the DIDs that have rows."""
        return self._tx.rows.read_dids(self.without_twins(dids))

    def read_states(self, dids: Collection[Did]) -> dict[Did, DidState]:
        """Returns the states of the DIDs that have rows."""
        return self._tx.rows.read_states(self.without_twins(dids))

    def links_in(self, dids: Collection[Did]) -> list[ContentLink]:
        """Returns the links from collections and archives to their content."""
        return self._tx.rows.links_in(self.without_twins(dids))

    def with_content(self, *dids: Did) -> set[Did]:
        """Returns `dids` with everything that lies in them, at any depth, also in archives."""
        reached: set[Did] = set()
        level = set(dids)
        while level := self.without_twins(level - reached):
            reached |= level
            level = {link.child for link in self.links_in(level)}
        return reached

    def collections_below(self, dids: Collection[Did]) -> set[Did]:
        """Returns `dids` with the collections in them, at any depth."""
        return self._tx.rows.collections_below(dids, self.without_twins)

    def links_of(self, dids: Collection[Did]) -> set[Fact]:
        """Returns the links to the parents of `dids`, and their replicas at shared RSEs."""
        return self._tx.rows.links_of(self.without_twins(dids))

    def links_above(self, dids: Collection[Did]) -> set[ContentLink]:
        """Returns the links by which `dids` lie in collections and archives, at any depth. A parent
        may be a twin, which holds shared data as any private collection does."""
        return self._tx.rows.links_above(self.without_twins(dids))
