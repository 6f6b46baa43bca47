"""Lists the rows that a drain has compared with the catalogue, whether they differed or not.

The drain fills the list, which lasts for one transaction. `stale` then uses it to find the stored
sums, verdicts and counts that must be computed again.

A row can change without a statement. For example, a replica at atlas gets a tombstone, or a new
value is withheld. Nothing is signed, so the changes of the catalogue do not name these rows, and
this list does.

A drain reads rows in three forms: as sheets, as runs, and all others one by one, as *single facts*.
The names are kept compressed in memory, since there can be millions.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import zstandard
from sqlalchemy import Connection

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace import codec
from nsync.core.namespace.keys import Attachment, Did, Fact, did_of, typed_key
from nsync.core.namespace.sheets import Sheet, SheetParent
from nsync.rucio_access.tables import opendata
from nsync.rucio_access.tables.parents import parents_of


class DrainedNames:
    """Holds the names of one drain, in the three forms in which it reads them."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._facts: list[bytes] = []
        self._retracted: list[bytes] = []
        self._sheets: list[tuple[str, Sequence[SheetParent], bytes]] = []
        self._runs: list[tuple[str, bytes]] = []
        self.public: dict[Did, str] = {}
        """The types of the DIDs among the single facts whose rows are PUBLIC."""
        self.with_states: set[Did] = set()
        """The DIDs among the single facts whose rows are PUBLIC or SUSPENDED."""
        self.with_local_links: set[Did] = set()
        """The collections that have got or lost an attachment which only this Rucio has."""
        self.with_changed_files: set[Did] = set()
        """The datasets and archives that contain a file whose columns were read in a run."""
        self.with_changed_replicas: set[Did] = set()
        """The datasets and archives that contain a file whose replicas were read in a run. If that
        file is an archive, the files in it are here too: they are read through its replicas."""

    def add_facts(self, facts: Collection[Fact]) -> None:
        """Adds single facts."""
        if facts:
            self._facts.append(_compressed(facts))

    def add_public(self, rows: Mapping[Fact, Entry]) -> None:
        """Notes which of these rows are PUBLIC, and which are PUBLIC or SUSPENDED."""
        self.public.update(opendata.public_among(rows))
        self.with_states.update(
            did_of(fact) for fact, row in rows.items() if isinstance(row, DidEntry) and row.opendata
        )

    def add_unstated(self, facts: Collection[Fact]) -> None:
        """Notes the collections of the attachments among these single facts, which the catalogue
        does not show and the drain does not publish."""
        self.with_local_links.update(fact.parent for fact in facts if isinstance(fact, Attachment))

    def add_retracted(self, dids: Collection[Did]) -> None:
        """Notes that these DIDs among the single facts leave the namespace."""
        if dids:
            self._retracted.append(_compressed(dids))

    def add_sheet(self, sheet: Sheet) -> None:
        """Adds the files whose rows were read as this sheet."""
        self._sheets.append((sheet.scope, sheet.parents, _compressed(sheet.names)))

    def add_run(self, scope: str, names: Collection[str], of_replicas: bool) -> None:
        """Adds the packed files of a run. The drain has read their columns or, with `of_replicas`,
        their replicas at one RSE."""
        self._runs.append((scope, _compressed(names)))
        parents = self.with_changed_replicas if of_replicas else self.with_changed_files
        parents.update(parents_of(self._connection, scope, names, with_content=of_replicas))

    def facts(self) -> Iterator[list[Any]]:
        """Yields the single facts in parts."""
        return map(_facts_in, self._facts)

    def retracted(self) -> Iterator[list[Any]]:
        """Yields the DIDs that leave the namespace, in parts."""
        return map(_facts_in, self._retracted)

    def sheets(self) -> Iterator[tuple[str, Sequence[SheetParent], Sequence[str]]]:
        """Yields the scope, the shared parents and the files of each sheet."""
        for scope, parents, names in self._sheets:
            yield scope, parents, _items_in(names)

    def runs(self) -> Iterator[tuple[str, Sequence[str]]]:
        """Yields the scope and the files of each run."""
        for scope, names in self._runs:
            yield scope, _items_in(names)


def _compressed(items: Collection[Any]) -> bytes:
    return zstandard.compress(codec.pack(list(items)), 1)


def _items_in(compressed: bytes) -> Any:
    return codec.load(zstandard.decompress(compressed))


def _facts_in(compressed: bytes) -> list[Any]:
    return [typed_key(wire) for wire in _items_in(compressed)]
