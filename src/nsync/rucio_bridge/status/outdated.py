"""Lists the DIDs whose values or content in this Rucio are known to be outdated (R9.4). Readers
without an account get "cannot tell" for them (`rucio_bridge.readers.gate`).

For example, atlas adds files to a dataset, and cms parks that change. The rows at cms then show too
few files. A DID is listed for one of two reasons:

    parked     a DID, the parent of a link, and the collections above both
    replayed   the records and the content that a changeset has changed while a log lags, whose
               rest may change them again (R7.21)

The list changes in the transaction that parks, unparks or replays. So a reader needs one look-up,
however large the changeset is.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from sqlalchemy import Connection, delete, select

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did, Fact, did_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.status import parked
from nsync.rucio_bridge.status.changed_fields import has_same_row
from nsync.store import feed, schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.parked_codes import BatchKind
from nsync.store.sql import query_cache
from nsync.store.sql.bound_rows import BoundQuery, among_dids, same
from nsync.store.sql.long_keys import name_column

_REPLAYED = ""
_ROW = schema.outdated.c
_ADD = BoundQuery(
    ("scope", "name", "cause"),
    lambda sql: (
        f"INSERT INTO nsync_outdated SELECT s.scope, s.name, s.cause FROM {sql.rows} WHERE TRUE ON CONFLICT DO NOTHING"
    ),
)
_AMONG = BoundQuery(
    ("scope", "name"), lambda sql: sql.select("t.scope, t.name", "nsync_outdated t", same("t", "scope", "name"))
)


def has_any(connection: Connection) -> bool:
    """Tells whether any DID is outdated."""
    return connection.execute(select(_ROW.cause).limit(1)).first() is not None


def among(connection: Connection, dids: Collection[Did]) -> set[Did]:
    """Returns the outdated DIDs among `dids`."""
    return {Did(*row) for row in _AMONG.rows(connection, [did.names for did in dids])}


def is_listed(connection: Connection, changeset: str) -> bool:
    """Tells whether a parked changeset has its DIDs here."""
    return connection.execute(select(_ROW.cause).where(_ROW.cause == changeset).limit(1)).first() is not None


def follow_parked(tx: RucioTransaction, changesets: Iterable[str], can_read_rows: bool = True) -> None:
    """Renews the list of DIDs that are outdated because facts of these changesets are parked."""
    for changeset in sorted(changesets):
        before = _collections_of(tx.connection, changeset)
        tx.connection.execute(delete(schema.outdated).where(_ROW.cause == changeset))
        for kind in (BatchKind.WHOLE, BatchKind.PARTIAL):
            batch = parked.Batch(changeset, kind)
            for had_row in parked.in_batch(tx.session, batch.name):
                add_parked(tx, batch, had_row, can_read_rows)
        # No fact need be released for that, as when the operator accepts to lack one (R7.29).
        if ended := before - among(tx.connection, before):
            feed.add_facts(tx.connection, "no longer outdated", ended)


def _collections_of(connection: Connection, changeset: str) -> set[Did]:
    named = schema.did.c
    did_type = select(named.type).where(named.scope == _ROW.scope, named.name == _ROW.name).scalar_subquery()
    query = select(_ROW.scope, _ROW.name).where(_ROW.cause == changeset, did_type != fields.FILE)
    return {Did(*row) for row in connection.execute(query)}


def add_parked(
    tx: RucioTransaction, batch: parked.Batch, had_row: Mapping[Fact, bool], can_read_rows: bool = True
) -> None:
    """Lists the DIDs that are outdated because these facts of a batch are parked."""
    if not had_row:
        return
    dids = {fact for fact in had_row if isinstance(fact, Did)}
    changed = {did for did in dids if had_row[did]}
    # What the operator has accepted to lack is reported as missing, and outdates nothing.
    links = (fact for fact in had_row if isinstance(fact, Attachment))
    changed.update(link.parent for link in links if had_row[link] or batch.kind is BatchKind.WHOLE)
    above = tx.rows.links_above(changed) if can_read_rows else shown_links_above(tx.catalogue, changed)
    _add(tx.connection, {*dids, *changed, *map(did_of, above)}, batch.changeset)


def forget(connection: Connection, dids: Collection[Did], batches: Collection[parked.Batch]) -> None:
    """Takes DIDs off the list of these batches."""
    is_theirs = _ROW.cause.in_([batch.changeset for batch in batches])
    listed = [did for did in dids if name_column(did.name) is not None]
    for is_named in among_dids(connection, schema.outdated, listed):
        connection.execute(delete(schema.outdated).where(is_named, is_theirs))


def add_replayed(tx: RucioTransaction) -> None:
    """Lists the DIDs that the catalogue's changes have touched in the scopes of lagging logs."""
    if not tx.backlog.lagging(tx.branches):
        return
    changes = tx.catalogue.changes
    touched: set[Did] = set()
    for part in changes.parts(fields.ATTACHMENT):
        touched.update(map(did_of, part))
    for files in changes.sheets:
        sheet, _ = tx.catalogue.packed.read_sheet(files)
        touched.update(parent.did for parent in sheet.parents)
    touched.update(tx.rows.ancestors_of(touched))
    for part in changes.parts(fields.DID):
        for did, entry in part.items():
            if did not in part.before:
                touched.discard(did_of(did))  # it is new, so readers do not get it yet
            elif isinstance(entry, DidEntry) and entry.opendata and not has_same_row(part.before[did], entry):
                touched.add(did_of(did))
    lagging = tx.backlog.blocked_scopes(tx.catalogue, (did.scope for did in touched))
    _add(tx.connection, [did for did in touched if did.scope in lagging], _REPLAYED)


def end_replayed(tx: RucioTransaction) -> None:
    """Takes the replayed DIDs off the list in whose scopes no log lags any more."""
    if query_cache.is_known_empty(tx.connection, schema.outdated):
        return
    is_replayed = _ROW.cause == _REPLAYED
    scopes = set(tx.connection.execute(select(_ROW.scope).where(is_replayed).distinct()).scalars())
    if current := scopes - tx.backlog.blocked_scopes(tx.catalogue, scopes):
        tx.connection.execute(delete(schema.outdated).where(is_replayed, _ROW.scope.in_(current)))


def shown_links_above(catalogue: Catalogue, dids: set[Did]) -> set[Attachment]:
    """Returns the attachments by which the catalogue shows `dids` in collections, at any depth."""
    links: set[Attachment] = set()
    seen, level = set(dids), dids
    while level:
        keys = (key for about in catalogue.about(level).values() for key in about.slots)
        stated = {key for key in (*keys, *catalogue.packed.entries_of(level)) if isinstance(key, Attachment)}
        links |= stated.intersection(catalogue.entries(stated))
        level = {link.parent for link in links} - seen
        seen |= level
    return links


def _add(connection: Connection, dids: Iterable[Did], cause: str) -> None:
    _ADD.run(connection, [(*did.names, cause) for did in dids if name_column(did.name) is not None])
