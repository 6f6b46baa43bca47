"""Lists what is in a collection, page by page, so that the first item does not wait for the rest.

Each page has a transaction of its own, and yet the list has all that was there when it began, if
it is still shown. Links that were stated later are ignored. One that has ended meanwhile is found
in the feed of changes. So a file that moves within a container is not missed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any

from nsync.core.catalogue.entries import DidEntry
from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, did_of
from nsync.library import reading
from nsync.library.arguments import Name
from nsync.library.database import LibraryDatabase
from nsync.library.reading import FileReplica
from nsync.store import feed
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.catalogue.statements import LinkRow
from nsync.store.sql.fact_set import FactSet

PAGE_LINKS = 500
"""How many attachments one transaction reads."""

ContentPage = list[tuple[Did, DidEntry]]


def pages(database: LibraryDatabase, name: Name, files: bool) -> Iterator[ContentPage]:
    """Returns the pages of a DID's content, or with `files` of its files at any depth. It reads the
    first one at once, and raises KeyError if the DID is not shown."""
    with database.reading() as tx:
        root, entry = reading.require_shown(tx.catalogue, name)
        if files and entry.identity.type == fields.FILE:
            return iter([[(root, entry)]])
        listing = Listing(tx.catalogue, root, files)
        return _pages_from(database, listing, listing.next_page(tx.catalogue))


def replicas(database: LibraryDatabase, name: Name) -> Iterator[FileReplica]:
    """Returns the replicas of a DID's files, read page by page. Raises KeyError at once."""
    file_pages = pages(database, name, files=True)
    return (replica for page in file_pages for replica in _replicas_of(database, page))


def _replicas_of(database: LibraryDatabase, page: ContentPage) -> list[FileReplica]:
    with database.reading() as tx:
        found = reading.replicas(tx.catalogue, [did for did, _ in page])
    return [reading.file_replica(key, entry) for key, entry in found.items()]


def _pages_from(database: LibraryDatabase, listing: Listing, first: ContentPage) -> Iterator[ContentPage]:
    """Yields the page `first` of a listing, and reads the others as they are asked for."""
    yield first
    while listing.has_more:
        with database.reading() as tx:
            page = listing.next_page(tx.catalogue)
        yield page


class Listing:
    """Lists the content of one DID. With `files`, it lists the files at any depth instead."""

    def __init__(self, catalogue: Catalogue, root: Did, files: bool) -> None:
        self._lists_files = files
        self._until = {id: branch.applied for id, branch in catalogue.branches.by_id.items()}
        self._cursor = feed.newest(catalogue.connection)
        self._changed = FactSet()
        """The links that were shown or hidden since the beginning."""
        self._seen = FactSet()
        self._parents = [_ParentReader(root)]
        """The DIDs that are not read to their end. The last one is next, so files come early."""

    @property
    def has_more(self) -> bool:
        """Tells whether there may be another page."""
        return bool(self._parents)

    def next_page(self, catalogue: Catalogue) -> ContentPage:
        """Returns the next DIDs with their entries. The page may be empty."""
        self._note_changes(catalogue)
        links = self._next_links(catalogue)
        entries: Any = catalogue.entries([*links, *(link.child for link in links)])
        changed = self._changed.among(links)
        page = []
        for child in self._seen.add_new(link.child for link in links if link in entries or link in changed):
            entry = entries.get(child)
            if self._lists_files and (entry is None or entry.identity.type != fields.FILE):
                self._parents.append(_ParentReader(child))
            elif entry is not None:
                page.append((child, entry))
        return page

    def _note_changes(self, catalogue: Catalogue) -> None:
        while (following := feed.next_after(catalogue.connection, self._cursor)) is not None:
            self._cursor, record = following
            self._changed.update(
                fact for fact in record.facts(catalogue) if isinstance(fact, (Attachment, Constituent))
            )

    def _next_links(self, catalogue: Catalogue) -> list[Any]:
        parents: set[Did] = set()
        positions: list[LogPosition] = []
        while self._parents and len(positions) < PAGE_LINKS:
            reader = self._parents[-1]
            parents.add(reader.did)
            positions += reader.take(catalogue, PAGE_LINKS - len(positions))
            if reader.is_read:
                self._parents.pop()
        earlier = {position for position in positions if position.seq <= self._until.get(position.branch, 0)}
        kinds = (Attachment,) if self._lists_files else (Attachment, Constituent)
        stated = catalogue.statements.links_at(earlier)
        return [link for link in stated if isinstance(link, kinds) and did_of(link) in parents]


class _ParentReader:
    """Reads the positions of the ops that link something to one DID."""

    def __init__(self, did: Did) -> None:
        self.did = did
        self._rows: deque[LinkRow] = deque()
        self._last = LinkRow(-1, 0, 0)
        self._has_all_rows = False

    @property
    def is_read(self) -> bool:
        """Tells whether all positions are taken."""
        return self._has_all_rows and not self._rows

    def take(self, catalogue: Catalogue, most: int) -> list[LogPosition]:
        """Returns up to `most` further positions."""
        if not self._rows:
            self._rows += catalogue.statements.link_rows(self.did, self._last, PAGE_LINKS)
            self._has_all_rows = len(self._rows) < PAGE_LINKS
            self._last = self._rows[-1] if self._rows else self._last
        positions: list[LogPosition] = []
        while self._rows and len(positions) < most:
            more, branch, first = self._rows.popleft()
            count = min(more + 1, most - len(positions))
            positions += (LogPosition(branch, seq) for seq in range(first, first + count))
            if count <= more:
                self._rows.appendleft(LinkRow(more - count, branch, first + count))
        return positions
