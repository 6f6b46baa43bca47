"""Decides which DIDs may be used now: for mirrors, the follower and programs (R7.29).

    public    A DID is PUBLIC itself, or has no state and is reached from a PUBLIC collection. The
              way there passes no other state, and only links that the child's home wants (R5.9).
    settled   States and links do not count while the log that has just stated them lags (R7.21).
    content   A rule copies all that is in a collection. So each collection in it, and each file of
              another home, must be public too, and no lagging log may have changed the content.

It reads the catalogue, so it needs no Rucio. Beside one, the caller passes the states of its rows.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cached_property
from typing import Any, Optional

from more_itertools import chunked
from sqlalchemy import select

from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did, did_of
from nsync.store import backlog, schema
from nsync.store.backlog import StoredBacklog
from nsync.store.catalogue import withdrawals
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.catalogue.index import OTHER_END
from nsync.store.inheritance import Inheritance, children_by_parent, reached_from
from nsync.store.sql.bound_rows import is_among
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.queries import using_indexes
from nsync.store.transaction import Transaction

PART_DIDS = 1000
"""How many DIDs are judged at once."""

OwnStates = Callable[[Catalogue, Collection[Did]], Mapping[Did, Optional[str]]]
"""Returns those of some DIDs that are present here, each with its own state."""


class Usability:
    """Answers within one transaction."""

    def __init__(self, tx: Transaction, states_in_rucio: Optional[OwnStates] = None) -> None:
        self._catalogue = tx.catalogue
        self._inheritance = Inheritance(tx, me=None)
        self._states_in_rucio = states_in_rucio

    def usable(self, dids: Collection[Did], with_content: bool = True) -> set[Did]:
        """Returns those of `dids` that may be used. Without `with_content`, it does not ask what is
        in them."""
        usable = set()
        for some in chunked(dids, PART_DIDS):
            public = self._public(some)
            usable |= self._with_public_content(public) if with_content else public
        return usable

    @cached_property
    def _backlog(self) -> StoredBacklog:
        return backlog.load(self._catalogue.connection)

    def _public(self, dids: Collection[Did]) -> set[Did]:
        """Walks up to the nearest records, and passes the state of the PUBLIC ones down again."""
        records, links = set[Did](), set[Attachment]()
        level, seen = set(dids), set(dids)
        while level:
            states = self._own_states(level)
            records.update(did for did, state in states.items() if state == fields.PUBLIC)
            above = attachments_above(self._catalogue, [did for did, state in states.items() if state is None])
            passing = self._inheritance.passing(above)
            passing -= self._backlog.new_links(self._catalogue, passing)
            links |= passing
            level = {link.parent for link in passing} - seen
            seen |= level
        return reached_from(records, children_by_parent(links)).intersection(dids)

    def _own_states(self, dids: Collection[Did]) -> dict[Did, Optional[str]]:
        """Returns the states of those of `dids` that are shown, and are not about to change."""
        entries: Any = self._catalogue.outlines(dids)
        if self._states_in_rucio is not None:  # the node keeps new states out of the rows itself
            states = dict(self._states_in_rucio(self._catalogue, entries))
        else:
            unsettled = self._backlog.new_states(self._catalogue, entries)
            states = {did: entry.opendata for did, entry in entries.items() if did not in unsettled}
        # A large collection is still shown while its content is being withdrawn.
        withdrawn = withdrawals.of(self._catalogue, [did for did in states if entries[did].did_type != "FILE"])
        return {did: state for did, state in states.items() if did not in withdrawn or withdrawn[did].is_finished}

    def _with_public_content(self, public: set[Did]) -> set[Did]:
        """Returns those of some public DIDs in which nothing is found that is not public."""
        links = attachments_below(self._catalogue, public)
        parts = {link.child for link in links} - public
        flawed = parts - self.usable(parts, with_content=False)
        flawed |= self._backlog.grown(self._catalogue, public | parts)
        flawed |= self._with_hidden_files(of_type(self._catalogue, (public | parts) - flawed, fields.DATASET))
        parents: dict[Did, set[Did]] = {}
        for link in links:
            parents.setdefault(link.child, set()).add(link.parent)
        return public - reached_from(flawed, parents)

    def _with_hidden_files(self, datasets: Collection[Did]) -> set[Did]:
        """Returns the datasets that list a file which another home has not made public."""

        def crosses(link: Any) -> bool:
            return isinstance(link, Attachment) and self._inheritance.crosses(link.parent.scope, link.child.scope)

        mixed = {link.parent for link in _sample_links(self._catalogue, datasets) if crosses(link)}
        flawed = set[Did]()
        for links in attachments_in(self._catalogue, mixed):
            crossing = list(filter(crosses, links))
            public = self.usable({link.child for link in crossing}, with_content=False)
            flawed.update(link.parent for link in crossing if link.child not in public)
        return flawed


def _sample_links(catalogue: Catalogue, parents: Collection[Did]) -> Iterator[Any]:
    """Yields the stated links to `parents`, but of a sheet only the first: it has one scope."""
    statements, about = catalogue.statements, schema.about.c
    for some in chunked(parents, PART_DIDS):
        nodes = [statements.hashes.node(parent, OTHER_END) for parent in some]
        query = select(about.branch, about.seq).where(is_among(catalogue.connection, about.node, nodes))
        with using_indexes(catalogue.connection):
            positions = {LogPosition(*row) for row in catalogue.connection.execute(query)}
        yield from (link for link in statements.links_at(positions) if did_of(link) in parents)


def of_type(catalogue: Catalogue, dids: Collection[Did], types: str) -> set[Did]:
    """Returns those of `dids` that are shown with one of these types."""
    entries: Any = catalogue.outlines(dids)
    return {did for did, entry in entries.items() if entry.identity.type in types}


def attachments_above(catalogue: Catalogue, children: Collection[Did]) -> set[Attachment]:
    """Returns the shown attachments of `children` to their parents."""
    stated = [key for about in catalogue.about(children).values() for key in about.slots if isinstance(key, Attachment)]
    return set(stated).intersection(catalogue.entries(stated))


def attachments_in(catalogue: Catalogue, parents: Collection[Did]) -> Iterator[set[Attachment]]:
    """Yields the shown attachments to `parents`, in parts."""
    for stated in FactSet(link for link in catalogue.links_to(parents) if isinstance(link, Attachment)).parts():
        yield set(stated).intersection(catalogue.entries(stated))


def attachments_below(catalogue: Catalogue, roots: Collection[Did]) -> set[Attachment]:
    """Returns the shown attachments of collections to `roots`, at any depth. It reads no file."""
    links, level, seen = set[Attachment](), set(roots), set(roots)
    while containers := of_type(catalogue, level, fields.CONTAINER):
        found = set[Attachment]().union(*attachments_in(catalogue, containers))
        links |= found
        level = {link.child for link in found} - seen
        seen |= level
    return links
