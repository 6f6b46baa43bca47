"""Reads DIDs, their content, parents and replicas from the catalogue, as streams.

A stream reads part by part. No transaction is open while the caller has an item.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple, Optional, Protocol, TypeVar

from sqlalchemy import select, text, tuple_

from nsync.core.catalogue.entries import DidEntry, ReplicaEntry, RseEntry
from nsync.core.namespace import fields, storage
from nsync.core.namespace.keys import Attachment, Constituent, Did, Replica, Rse, did_of
from nsync.records import addresses
from nsync.records.pfn import address
from nsync.store import schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql import long_keys
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.name_patterns import matches_later, parameters
from nsync.store.transaction import Transaction

PAGE_DIDS = 1000
"""How many DIDs are listed at once."""


T = TypeVar("T")


class Read(Protocol):
    """Calls a function within a transaction that reads (`LibraryDatabase.read`)."""

    def __call__(self, function: Callable[[Transaction], T], /) -> T: ...


class FileReplica(NamedTuple):
    """Describes a replica."""

    did: Did
    """The file."""
    rse: Rse
    """The RSE that stores the replica."""
    path: str
    """The path below the prefix of the RSE's protocols."""
    state: str
    """The state of the replica, such as "AVAILABLE"."""


def entries(read: Read, parts: Iterable[Collection[Did]]) -> Iterator[tuple[Did, Optional[DidEntry]]]:
    """Yields each DID with its entry, or with None if it is not shown."""
    for part in filter(None, parts):
        found = read(partial(_entries_of, part))
        yield from ((did, found.get(did)) for did in part)


def _entries_of(dids: Collection[Did], tx: Transaction) -> Any:
    return tx.catalogue.entries(dids)


def shown(read: Read, parts: Iterable[Collection[Did]]) -> Iterator[tuple[Did, DidEntry]]:
    """Yields each DID that is shown, with its entry."""
    return ((did, entry) for did, entry in entries(read, parts) if entry is not None)


def names(read: Read, scope: Optional[str], name: str, types: str, state: Optional[str] = None) -> Iterator[list[Did]]:
    """Yields the shown DIDs that match, in parts. The last part has the names that are too long for
    the index, of any type and state."""
    column, after = (schema.did if state is None else schema.record).c, ("", "")
    query = select(column.scope, column.name).order_by(column.scope, column.name).limit(PAGE_DIDS)
    if state is not None:
        query = query.where(column.state == state)
    else:
        query = query.where(column.type.in_(list(types)))
        if fields.FILE not in types:
            query = query.where(text("type IN ('C', 'D')"))  # as the index of collections spells it
    if scope is not None:
        query = query.where(column.scope == scope)
    if name != "*":
        query = query.where(matches_later(column.name)).params(parameters(name))

    def next_page(tx: Transaction) -> list[Did]:
        return [Did(*row) for row in tx.connection.execute(query.where(tuple_(column.scope, column.name) > after))]

    while len(page := read(next_page)) == PAGE_DIDS:
        yield page
        after = (page[-1].scope, page[-1].name)
    yield page
    if name == "*":
        yield read(lambda tx: tx.catalogue.tables.long_dids(scope))


# ---- within one transaction


def links_from(catalogue: Catalogue, holders: Collection[Did]) -> FactSet:
    """Returns the attachments and constituents of `holders` that have any statement."""
    return FactSet(catalogue.links_to(holders))


def children(catalogue: Catalogue, holders: Collection[Did]) -> Iterator[tuple[Any, DidEntry]]:
    """Yields the shown attachments and constituents of `holders`, each with its child's entry."""
    for links in links_from(catalogue, holders).parts():
        found: Any = catalogue.entries([*links, *(link.child for link in links)])
        yield from ((link, found[link.child]) for link in links if link in found)


def below(catalogue: Catalogue, root: Did) -> Iterator[tuple[Any, DidEntry]]:
    """Yields the same for `root` and for all that is in it, also in archives, each link once."""
    level, seen = {root}, {root}
    while level:
        holders, level, files_found = level, set(), []
        for link, entry in children(catalogue, holders):
            yield link, entry
            if entry.identity.type != fields.FILE:
                level.add(link.child)
            else:
                files_found.append(link.child)
                if len(files_found) == PAGE_DIDS:
                    level.update(catalogue.statements.last_links_to(files_found))  # the archives among them
                    files_found = []
        level.update(catalogue.statements.last_links_to(files_found))
        level -= seen
        seen |= level


def parents(catalogue: Catalogue, dids: Collection[Did]) -> set[Did]:
    """Returns the collections and archives that hold one of `dids` directly."""
    return set(map(did_of, links_to_parents(catalogue, dids)))


def links_to_parents(catalogue: Catalogue, dids: Collection[Did]) -> Iterable[Any]:
    """Returns the shown attachments and constituents whose children are `dids`."""
    stated = (key for about in catalogue.about(dids).values() for key in about.slots)
    return catalogue.entries([key for key in stated if isinstance(key, (Attachment, Constituent))])


def replicas(catalogue: Catalogue, dids: Collection[Did]) -> list[FileReplica]:
    """Returns the replicas of these files."""
    stated = [key for about in catalogue.about(dids).values() for key in about.slots if isinstance(key, Replica)]
    found = catalogue.entries(stated)
    return [
        FileReplica(key.did, key.rse, entry.path, entry.state)
        for key in sorted(stated)
        if isinstance(entry := found.get(key), ReplicaEntry)
    ]


def rses(catalogue: Catalogue) -> dict[Rse, RseEntry]:
    """Returns all shown RSEs."""
    column, first = schema.entry.c, bytes([0x93, fields.RSE])  # an array of three in msgpack
    rows = catalogue.connection.execute(
        select(column.key, column.whole).where(column.key.between(first, first + b"\xff"))
    )
    keys: list[Any] = sorted(map(long_keys.key_in, rows))
    found: Any = catalogue.entries(keys)
    return {key: found[key] for key in keys}


def urls(catalogue: Catalogue, did: Did) -> list[str]:
    """Returns the addresses of a file's available replicas on disk, by the priorities of the
    protocols."""
    available = [replica for replica in replicas(catalogue, [did]) if replica.state == fields.AVAILABLE]
    places, ranked = catalogue.entries([replica.rse for replica in available]), []
    for replica in available:
        place = places[replica.rse]
        assert isinstance(place, RseEntry), "the ends of a shown replica are shown"
        if storage.is_readable_disk(place.attributes) and ".." not in replica.path.split("/"):
            for protocol in place.protocols:
                if protocol.wan is not None:
                    ranked.append((protocol.wan, addresses.pfn_of(protocol, replica.path)))
    return [address(pfn) for _, pfn in sorted(ranked)]


def in_rucio(catalogue: Catalogue, did: Did) -> Optional[Did]:
    """Returns the name of a shown DID in Rucio's tables; None if it is parked."""
    connection, parked, renamed = catalogue.connection, schema.parked.c, schema.scope_name.c
    is_parked = connection.execute(select(parked.key).where(parked.key == long_keys.key_column(did))).first()
    if is_parked or not catalogue.entries([did]):
        return None
    local = connection.execute(select(renamed.local).where(renamed.scope == did.scope)).scalar()
    return Did(local or did.scope, did.name)
