"""Reads DIDs, their content, parents and replicas from the catalogue, as streams.

A stream reads part by part. No transaction is open while the caller has an item.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple, Optional, Protocol, TypeVar

from sqlalchemy import Select, select, text, tuple_

from nsync.core.catalogue.entries import DidEntry, ReplicaEntry, RseEntry
from nsync.core.catalogue.explain import Explanation
from nsync.core.namespace import fields, storage
from nsync.core.namespace import names as public
from nsync.core.namespace.fields import ReplicaState
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, Replica, Rse, did_of
from nsync.core.namespace.large_values import large_field
from nsync.core.namespace.ops import Grant
from nsync.library import arguments
from nsync.library.arguments import Name
from nsync.records import addresses
from nsync.records.pfn import address
from nsync.store import schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.catalogue.sizes import in_parts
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

    did: public.Did
    """The file."""
    rse: public.Rse
    """The RSE that stores the replica."""
    path: str
    """The path below the prefix of the RSE's protocols."""
    state: ReplicaState
    """The state of the replica."""


class DidDetails(NamedTuple):
    """Holds all that the namespace has of one DID, except its content."""

    entry: DidEntry
    """Its identity, state and metadata."""
    parents: list[public.Did]
    """The collections and archives that contain it directly."""
    replicas: list[FileReplica]
    """Its replicas, in any state."""


def file_replica(key: Replica, entry: Any) -> FileReplica:
    """Returns a replica as programs see it."""
    _, scope, name, instance, rse = key
    return FileReplica(public.Did(scope, name), public.Rse(instance, rse), entry.path, entry.state)


def with_public_dids(pairs: Iterable[tuple[Did, T]]) -> Iterator[tuple[public.Did, T]]:
    """Yields the pairs with each DID as programs see it."""
    return ((public.public_did(did), value) for did, value in pairs)


def entries(read: Read, parts: Iterable[Collection[Did]]) -> Iterator[tuple[Did, Optional[DidEntry]]]:
    """Yields each DID with its entry, or with None if it is not shown."""
    for part in by_size(read, parts):
        found = read(partial(_entries_of, part))
        yield from ((did, found.get(did)) for did in part)


def by_size(read: Read, parts: Iterable[Collection[Did]]) -> Iterator[Collection[Did]]:
    """Splits the parts whose entries are too large to be in memory together, and leaves out empty
    ones."""
    for part in filter(None, parts):
        yield from in_parts(part, lambda dids: read(lambda tx: tx.catalogue.tables.sizes(dids)))


def _entries_of(dids: Collection[Did], tx: Transaction) -> Any:
    return tx.catalogue.entries(dids)


def shown(read: Read, parts: Iterable[Collection[Did]]) -> Iterator[tuple[Did, DidEntry]]:
    """Yields each DID that is shown, with its entry."""
    return ((did, entry) for did, entry in entries(read, parts) if entry is not None)


def matching(
    read: Read, scope: Optional[str], name: str, types: str, state: Optional[str], after: Optional[Did]
) -> Iterator[tuple[Did, DidEntry]]:
    """Yields the `names` whose entry has one of the types, and the state if one is given."""
    for did, entry in shown(read, names(read, scope, name, types, state, after)):
        if entry.identity.type in types and state in (None, entry.opendata):
            yield did, entry


def names(
    read: Read, scope: Optional[str], name: str, types: str, state: Optional[str] = None, after: Optional[Did] = None
) -> Iterator[list[Did]]:
    """Yields the shown DIDs that match, in order and in parts. Names that are too long for the
    index are among them, whatever their type and state."""
    query = _names_query(scope, name, types, state)
    last = after or Did("", "")
    long_names = read(lambda tx: tx.catalogue.tables.long_dids(scope)) if name == "*" else []

    def next_page(tx: Transaction) -> list[Did]:
        is_later = tuple_(query.selected_columns.scope, query.selected_columns.name) > (last.scope, last.name)
        return [Did(*row) for row in tx.connection.execute(query.where(is_later))]

    while len(page := read(next_page)) == PAGE_DIDS:
        yield sorted([*page, *(did for did in long_names if last < did < page[-1])])
        last = page[-1]
    yield sorted([*page, *(did for did in long_names if last < did)])


def _names_query(scope: Optional[str], name: str, types: str, state: Optional[str]) -> Select[Any]:
    column = (schema.did if state is None else schema.record).c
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
    return query


# ---- within one transaction


def require_shown(catalogue: Catalogue, name: Name) -> tuple[Did, DidEntry]:
    """Returns the DID of a name, with its entry. Raises KeyError if it is not shown."""
    did = arguments.did(name)
    entry = catalogue.entries([did]).get(did)
    if not isinstance(entry, DidEntry):
        raise KeyError(f"the namespace has no {did}")
    return did, entry


def links_from(catalogue: Catalogue, collections: Collection[Did]) -> FactSet:
    """Returns the attachments and constituents of `collections` that have any statement."""
    return FactSet(catalogue.links_to(collections))


def children(catalogue: Catalogue, collections: Collection[Did]) -> Iterator[tuple[Any, DidEntry]]:
    """Yields the shown links from `collections`, each with its child's entry."""
    for links in links_from(catalogue, collections).parts():
        found: Any = catalogue.entries([*links, *(link.child for link in links)])
        yield from ((link, found[link.child]) for link in links if link in found)


def below(catalogue: Catalogue, root: Did) -> Iterator[tuple[Any, DidEntry]]:
    """Yields the same for `root` and for all that is in it, also in archives, each link once."""
    level, seen = {root}, {root}
    while level:
        collections, level, files_found = level, set(), []
        for link, entry in children(catalogue, collections):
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
    """Returns the collections and archives that contain one of `dids` directly."""
    return set(map(did_of, links_to_parents(catalogue, dids)))


def links_to_parents(catalogue: Catalogue, dids: Collection[Did]) -> Iterable[Any]:
    """Returns the shown attachments and constituents whose children are `dids`."""
    stated = (key for about in catalogue.about(dids).values() for key in about.slots)
    return catalogue.entries([key for key in stated if isinstance(key, (Attachment, Constituent))])


def replicas(catalogue: Catalogue, dids: Collection[Did]) -> dict[Replica, ReplicaEntry]:
    """Returns the replicas of these files, sorted."""
    stated = [key for about in catalogue.about(dids).values() for key in about.slots if isinstance(key, Replica)]
    found = catalogue.entries(stated)
    return {key: entry for key in sorted(stated) if isinstance(entry := found.get(key), ReplicaEntry)}


def details(catalogue: Catalogue, dids: Collection[Did]) -> dict[Did, DidDetails]:
    """Returns the details of those of `dids` that are shown."""
    links: list[Any] = []
    for about in catalogue.about(dids).values():
        links += [key for key in about.slots if isinstance(key, (Attachment, Constituent, Replica))]
    shown_entries: Any = catalogue.entries([*dids, *links])
    by_did = {did: DidDetails(shown_entries[did], [], []) for did in dids if did in shown_entries}
    # A link is shown only while both its ends are (R6.4).
    for link in sorted(link for link in links if link in shown_entries):
        if isinstance(link, Replica):
            by_did[link.did].replicas.append(file_replica(link, shown_entries[link]))
        else:
            by_did[link.child].parents.append(public.public_did(did_of(link)))
    return by_did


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
    available = {key.rse: entry for key, entry in replicas(catalogue, [did]).items() if entry.state == fields.AVAILABLE}
    rse_entries, ranked = catalogue.entries(available), []
    for key, replica in available.items():
        rse = rse_entries[key]
        assert isinstance(rse, RseEntry), "the ends of a shown replica are shown"
        if storage.is_readable_disk(rse.attributes) and ".." not in replica.path.split("/"):
            for protocol in rse.protocols:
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


def scopes(catalogue: Catalogue) -> list[str]:
    """Returns the scopes that have a DID."""
    return list(catalogue.names.scopes(schema.did.c.type.is_not(None)))


def grants(tx: Transaction) -> list[Grant]:
    """Returns the grants of all homes that are not revoked."""
    valid: set[Grant] = set()
    for instance in tx.charter.instances:
        valid.update(given.grant for given in tx.catalogue.rulings.grants_to(instance) if not given.revocations)
    return sorted(valid, key=str)


def explain(catalogue: Catalogue, did: Did, field: Optional[str]) -> Explanation:
    """Explains a DID, or one of its fields. That may be stated as a JSON key or a large value."""
    if field is None:
        return catalogue.explain(did)
    as_column = catalogue.explain(Attribute(did, field))
    if as_column.lines:
        return as_column
    json_key = fields.JSON_PREFIX + field
    for stated_as in (json_key, large_field(field), large_field(json_key)):
        explanation = catalogue.explain(Attribute(did, stated_as))
        if explanation.lines:
            return explanation
    return as_column
