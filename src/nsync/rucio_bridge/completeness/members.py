"""Reads all that a collection holds in this Rucio, at any depth, as a stream."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple, Optional, Union

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.tables.did_rows import DidRows
from nsync.rucio_bridge.tables.lookup import external, look_up, names_of
from nsync.store.sql.queries import using_indexes

_PARENT = ("c.scope", "c.name")
_READABLE = """
    (SELECT 1 FROM replicas p WHERE p.scope = {file}.scope AND p.name = {file}.name AND CAST(p.state AS text) = 'A'
     AND p.bytes = {file}.bytes AND replace(CAST(p.rse_id AS VARCHAR(36)), '-', '') IN ({rses}) LIMIT 1)
    """
_IN_ARCHIVE = """
    (SELECT 1 FROM archive_contents a JOIN dids z ON z.scope = a.scope AND z.name = a.name
     WHERE a.child_scope = d.scope AND a.child_name = d.name AND {readable} = 1 LIMIT 1)
    """
_IS_SHARED = "(SELECT 1 FROM nsync_did e WHERE e.scope = z.scope AND e.name = z.name AND e.type IS NOT NULL)"
_IS_ARCHIVE = "(SELECT 1 FROM archive_contents a WHERE a.scope = d.scope AND a.name = d.name LIMIT 1)"


class Member(NamedTuple):
    """Describes a DID in a collection, or the collection itself."""

    link: Optional[Union[Attachment, Constituent]]
    did: Did
    row: DidEntry
    is_readable: bool = True
    """False for a file of which neither a replica nor an archive can be read."""


def members(
    tx: RucioTransaction, collections: Collection[Did], rse_ids: Collection[str], for_others: bool
) -> Iterator[Member]:
    """Yields what is attached to `collections`, and what is in the archives among that. Only
    replicas at `rse_ids` can be read. `for_others`: only shared archives can."""
    reader, readable = DidRows(tx.session, tx.shared_records), _readable(rse_ids, for_others)
    columns = (
        f"{reader.columns}, c.scope AS in_scope, c.name AS in_name, {readable} AS readable, {_IS_ARCHIVE} AS holds"
    )
    kind: type[Union[Attachment, Constituent]] = Attachment
    table, holders, seen = "contents", set(collections), set[Did]()
    with using_indexes(tx.connection):
        while holders:
            source = f"{table} c JOIN dids d ON d.scope = c.child_scope AND d.name = c.child_name{reader.joins}"
            wanted, holders = list(map(names_of, holders)), set()
            for row, did, entry in reader.entries(look_up(tx.session, columns, source, _PARENT, wanted, many=True)):
                scope, name, is_readable, is_archive = row[-4:]
                if is_archive and did not in seen:
                    holders.add(did)
                link = kind(Did(external(scope), name), did)
                yield Member(link, did, entry, bool(is_readable) or entry.identity.type != fields.FILE)
            kind, table, seen = Constituent, "archive_contents", seen | holders


def files(tx: RucioTransaction, dids: Collection[Did], rse_ids: Collection[str]) -> dict[Did, Member]:
    """Returns those of these files that have a row."""
    reader = DidRows(tx.session, tx.shared_records)
    columns = f"{reader.columns}, {_readable(rse_ids)} AS readable"
    rows = look_up(tx.session, columns, reader.source, ("d.scope", "d.name"), list(map(names_of, dids)))
    return {did: Member(None, did, entry, bool(row[-1])) for row, did, entry in reader.entries(rows)}


def _readable(rse_ids: Collection[str], for_others: bool = False) -> str:
    rses = ", ".join(f"'{rse_id}'" for rse_id in sorted(rse_ids)) or "NULL"
    archive = _READABLE.format(file="z", rses=rses)
    if for_others:
        archive = f"{_IS_SHARED} = 1 AND {archive}"
    in_archive = _IN_ARCHIVE.format(readable=archive)
    return f"coalesce({_READABLE.format(file='d', rses=rses)}, {in_archive})"
