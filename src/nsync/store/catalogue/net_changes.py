"""Adds up the changes of several small changesets, so that their rows are written once (R7.3)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Optional

from nsync.core.catalogue.entries import DidEntry, Entry, entry_from_wire
from nsync.core.namespace import codec
from nsync.core.namespace.keys import Did, Fact, typed_key
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.catalogue.entries import ChangedFact

CHANGESET_FACTS_MAX = 1000
"""How many entries one of these changesets may change. The files of sheets and runs are written one
by one here, which pays only for a few."""


class NoNetResult(Exception):
    """Says that the rows would differ from those of a node that applies the changesets singly."""


class NetChanges:
    """Collects what `Catalogue.changes` has after each changeset."""

    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue = catalogue
        self._listings: dict[bytes, list[ChangedFact]] = {}
        """By the key of each fact, how each changeset that changed it has listed it first."""

    def __len__(self) -> int:
        return len(self._listings)

    def take(self) -> None:
        """Adds the changes of the changeset that was just applied. Raises NoNetResult."""
        catalogue = self._catalogue
        if len(catalogue.changes) > CHANGESET_FACTS_MAX:
            raise NoNetResult("a changeset is large")
        # A later changeset may change one of these files before it has rows.
        catalogue.expand_sheets()
        catalogue.expand_runs()
        first_listings: dict[bytes, ChangedFact] = {}
        for listing in catalogue.changes.as_stored():
            _, key, _, _ = listing
            first_listings.setdefault(key, listing)
        for key, listing in first_listings.items():
            self._listings.setdefault(key, []).append(listing)

    def put(self) -> list[Fact]:
        """Makes the net result the changes of the catalogue. Returns the facts that may have come
        and gone: a row of such a name need not be theirs. Raises NoNetResult."""
        # For each fact the first listing counts, since it has the entry before all changesets. Only
        # facts that several changesets have changed need a closer look.
        repeated = {_fact(listings[0]): listings for listings in self._listings.values() if len(listings) > 1}
        entries = self._catalogue.entries(repeated) if repeated else {}
        net = {key: listings[0] for key, listings in self._listings.items()}
        transient = []
        for fact, listings in repeated.items():
            kind, key, whole, was = listings[0]
            if was is None and fact not in entries:
                transient.append(fact)
            elif was is not None and isinstance(fact, Did):
                net[key] = (kind, key, whole, _entry_before(fact, listings, entries.get(fact)))
        self._catalogue.changes.clear()
        self._catalogue.changes.put(list(net.values()))
        return transient


def _fact(listing: ChangedFact) -> Fact:
    _, key, whole, _ = listing
    return typed_key(codec.load(whole or key))  # type: ignore[return-value]


def _entry_before(did: Did, listings: Sequence[ChangedFact], now: Optional[Entry]) -> bytes:
    """Returns the first entry of a DID. A field that was changed and changed back has a value from
    in between, since it must be written like any changed one (R7.5)."""
    entries = []
    for *_, was in listings:
        if was is None:
            raise NoNetResult(f"{did} has left and returned")
        entry = entry_from_wire(did, codec.load(was))
        assert isinstance(entry, DidEntry)
        entries.append(entry)
    first, *between = entries
    if not isinstance(now, DidEntry):
        return codec.pack(first)
    before, after, changed_back = first.stated(), now.stated(), {}
    for values in (entry.stated() for entry in between):
        for field in values.keys() | after.keys():
            if before.get(field) == after.get(field) != values.get(field):
                changed_back[field] = values.get(field)
    return codec.pack(first.with_values(changed_back))
