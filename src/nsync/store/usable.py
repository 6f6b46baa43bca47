"""Decides which DIDs may be used now: for mirrors, the follower and programs (R7.29).

    public    A DID is PUBLIC itself, or has no state and is reached from a PUBLIC collection. The
              way there passes no other state, and only links that the child's home wants (R5.9).
    settled   States and links do not count while the log that has just stated them lags (R7.21).
    content   A rule copies all that is in a collection. So each collection in it, and each file of
              another home, must be public too, and no lagging log may have changed the content.
              No file in it may be SUSPENDED, also not in an archive. Such files are few, so they
              are followed upwards, and no dataset is read for them.
    rows      A rule copies by Rucio's rows. So beside one, those of each collection in it must be
              what the catalogue says.

It reads the catalogue, so it needs no Rucio. Beside one, the caller passes a way to read its rows.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cached_property
from typing import Any, NamedTuple, Optional

from more_itertools import chunked
from sqlalchemy import select

from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, did_of
from nsync.store import backlog, schema
from nsync.store.backlog import StoredBacklog
from nsync.store.catalogue import withdrawals
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.catalogue.index import OTHER_END
from nsync.store.inheritance import ContentLink, Inheritance, children_by_parent, reached_from
from nsync.store.records.index import is_behind
from nsync.store.sql.bound_rows import is_among
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.queries import using_indexes
from nsync.store.transaction import Transaction

PART_DIDS = 1000
"""How many DIDs are judged at once."""


class RucioRows(NamedTuple):
    """Reads what the rows of a Rucio say beyond the catalogue."""

    own_states: Callable[[Catalogue, Collection[Did]], Mapping[Did, Optional[str]]]
    """Returns those of some DIDs that are present here, each with its own state."""
    links_to_taken_back: Callable[[Catalogue], set[Attachment]]
    """Returns the attachments of the files that are suspended here, and of withdrawn DIDs."""
    differing: Callable[[Catalogue, Collection[Did]], set[Did]]
    """Returns those of some collections whose rows are not what the catalogue says."""


class Usability:
    """Answers within one transaction."""

    def __init__(self, tx: Transaction, rucio: Optional[RucioRows] = None) -> None:
        self._catalogue = tx.catalogue
        self._inheritance = Inheritance(tx, me=None)
        self._rucio = rucio

    def usable(self, dids: Collection[Did], with_content: bool = True) -> set[Did]:
        """Returns those of `dids` that may be used. Without `with_content`, it does not ask what is
        in them."""
        usable = set()
        for some in chunked(dids, PART_DIDS):
            public = self._public(some)
            usable |= self._with_public_content(public) if with_content and public else public
        return usable

    @cached_property
    def taken_back_in(self) -> dict[Did, Did]:
        """The DIDs that hold a suspended file at any depth, or here still list a withdrawn DID.
        Each comes with one of these."""
        files = _files_in_state(self._catalogue, fields.SUSPENDED)
        if self._backlog.lagging(self._catalogue.branches):  # the end of a suspension does not count yet
            files |= self._backlog.new_states(self._catalogue, _files_in_state(self._catalogue, fields.PUBLIC))
        links = _links_above(self._catalogue, files)
        if self._rucio is not None:
            links |= self._rucio.links_to_taken_back(self._catalogue)
        holders: dict[Did, Did] = {}
        while links:
            level = {did_of(link): holders.get(link.child, link.child) for link in sorted(links, reverse=True)}
            level = {parent: did for parent, did in level.items() if parent not in holders}
            holders.update(level)
            links = _links_above(self._catalogue, level)
        return holders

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
            above = _attachments_above(self._catalogue, [did for did, state in states.items() if state is None])
            passing = self._inheritance.passing(above)
            passing -= self._backlog.new_links(self._catalogue, passing)
            links |= passing
            level = {link.parent for link in passing} - seen
            seen |= level
        return reached_from(records, children_by_parent(links)).intersection(dids)

    def _own_states(self, dids: Collection[Did]) -> dict[Did, Optional[str]]:
        """Returns the states of those of `dids` that are shown, and are not about to change."""
        entries: Any = self._catalogue.outlines(dids)
        if self._rucio is not None:  # the node keeps new states out of the rows itself
            states = dict(self._rucio.own_states(self._catalogue, entries))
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
        if self._rucio is not None:
            collections = of_type(self._catalogue, (public | parts) - flawed, fields.DATASET + fields.CONTAINER)
            flawed |= self._rucio.differing(self._catalogue, collections)
        parents: dict[Did, set[Did]] = {}
        for link in links:
            parents.setdefault(link.child, set()).add(link.parent)
        return public - reached_from(flawed, parents) - self.taken_back_in.keys()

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


def _files_in_state(catalogue: Catalogue, state: str) -> set[Did]:
    """Returns the files that have this state themselves. The search index knows them."""
    named, record = schema.did.c, schema.record.c
    if is_behind(catalogue.connection):  # then any file can have it that is not packed
        query = select(named.scope, named.name).where(named.type == fields.FILE, named.branch.is_(None))
    else:
        did_type = select(named.type).where(named.scope == record.scope, named.name == record.name).scalar_subquery()
        query = select(record.scope, record.name).where(record.state == state, did_type == fields.FILE)
    files = set[Did]()
    for rows in chunked(catalogue.connection.execute(query).all(), PART_DIDS):
        entries: Any = catalogue.outlines([Did(*row) for row in rows])
        files.update(did for did, entry in entries.items() if entry.opendata == state)
    return files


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


def _attachments_above(catalogue: Catalogue, children: Collection[Did]) -> set[Attachment]:
    """Returns the shown attachments of `children` to their parents."""
    return {link for link in _links_above(catalogue, children) if isinstance(link, Attachment)}


def holders_of(catalogue: Catalogue, dids: Collection[Did]) -> set[Did]:
    """Returns the collections and archives that contain `dids` at any depth."""
    found, level = set[Did](), set(dids)
    while level:
        level = {did_of(link) for link in _links_above(catalogue, level)} - found
        found |= level
    return found


def _links_above(catalogue: Catalogue, children: Collection[Did]) -> set[ContentLink]:
    """Returns the shown links of `children` to their parents and archives."""
    links = set[ContentLink]()
    for some in chunked(children, PART_DIDS):
        keys = (key for about in catalogue.about(some).values() for key in about.slots)
        stated = {key for key in keys if isinstance(key, (Attachment, Constituent))}
        links |= stated.intersection(catalogue.entries(stated))
    return links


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
