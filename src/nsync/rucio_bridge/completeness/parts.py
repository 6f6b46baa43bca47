"""Reads the inventories and the sizes of the *parts* of a container: the collections in it, whoever
their homes are (R7.9).

For example, a container of atlas holds a dataset of cms. If cms loses a file, only the inventory of
cms says so.

The inventory of a container is made from the rows of its home. These rows follow each loss of
another home, so only the inventories of that other home can tell that something is missing.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple, Optional

from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.inventory import is_compared
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did
from nsync.records.file_lists import shortfall
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.sums.summing import Sums
from nsync.rucio_bridge.sums.values import SHOWN, RangeSums, amount_in, distinct_files, files_in
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.records.documents import published_documents
from nsync.store.sql.queries import chunks

ENTRIES_AT_ONCE = 100
"""How many entries of collections are read together. Each may have a large document."""


class Stated(NamedTuple):
    """Holds the last inventory that the home of a PUBLIC collection has published."""

    inventory: Optional[fields.Inventory]
    is_current: bool
    """The home retracts it with each change, also with a loss, and states the next only later."""


def inventories(catalogue: Catalogue, dids: Collection[Did]) -> dict[Did, Stated]:
    """Returns the last inventories of the PUBLIC collections among `dids`."""
    found = {}
    for some in chunks(sorted(dids), ENTRIES_AT_ONCE):
        entries = catalogue.outlines(some)
        for did in some:
            entry = entries.get(did)
            if not isinstance(entry, DidEntry) or not is_compared(entry):
                continue
            last = None if entry.inventory else catalogue.statements.last_assert(Attribute(did, fields.INVENTORY))
            found[did] = Stated(entry.inventory if last is None else fields.inventory_in(last.value), last is None)
    return found


def records_around(tx: RucioTransaction, root: Did, inside: Collection[Did]) -> set[Did]:
    """Returns the PUBLIC records outside `root` that give their state to its collections of other
    homes. Such a collection has no inventory of its own."""
    foreign = [did for did in inside if tx.inheritance.crosses(root.scope, did.scope)]
    located = tx.visibility(Audience.PRESERVATION).above_each(foreign).values()
    return {record for part in located if part.state == fields.PUBLIC for record in part.within} - {root, *inside}


def ranges_below(below: Mapping[Did, Sequence[RangeSums]], did: Did) -> dict[Did, Sequence[RangeSums]]:
    """Returns the part of the sums `below` that is about one collection, at any depth."""
    children, unread = {}, [did]
    while unread:
        parent = unread.pop()
        children[parent] = {inner for sums in below[parent] for inner in sums.inner if inner in below}
        unread += children[parent] - children.keys()
    return {parent: below[parent] for parent in children}


def container_shortfalls(
    catalogue: Catalogue, below: Mapping[Did, Sequence[RangeSums]], types: Mapping[Did, str], root: Did
) -> Iterator[tuple[Did, str]]:
    """Yields the containers in `root` that have less than their documents state, each with a text
    that says how much (R7.19)."""
    containers = sorted(did for did in below if types.get(did) == fields.CONTAINER and did != root)
    for did, document in published_documents(catalogue, containers):
        inside = ranges_below(below, did)
        ranges = [sums for inner in inside if types.get(inner) == fields.DATASET for sums in inside[inner]]
        if lacking := shortfall(document, *amount_in(ranges)):
            yield did, lacking


class NotPublic(NamedTuple):
    """Counts the files and collections in a PUBLIC collection that readers do not get."""

    parts: int
    example: Did
    parent: Did
    """The collection that holds the example."""


def not_public(sums: Sums, did: Did) -> Optional[NotPublic]:
    """Counts the content of a collection that readers do not get; None if they get all. Only
    `ReaderSums` leave out the links that do not exist for readers."""
    shown = sums.tx.visibility(Audience.READER).collections_in(did)
    ranges = sums.of(shown)
    hidden: dict[Did, NotPublic] = {}
    for parent in sorted(shown):
        if shown[parent] == fields.CONTAINER:
            inner = {part for its_range in ranges[parent] for part in its_range.inner}
            hidden.update({part: NotPublic(1, part, parent) for part in inner - shown.keys()})
    files = distinct_files({parent: ranges[parent] for parent in shown if shown[parent] == fields.DATASET})
    parent_of = {(at.scope, amount.example): parent for parent in shown for at, amount in files_in(ranges[parent])}
    for placement, amount in sums.as_readers_see(files):
        if placement.visibility != SHOWN:
            file = Did(placement.scope, amount.example)
            hidden[file] = NotPublic(amount.files, file, parent_of[file.names])
    if not hidden:
        return None
    return hidden[min(hidden)]._replace(parts=sum(part.parts for part in hidden.values()))
