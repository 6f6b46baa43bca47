"""Withdraws what is bound to leave this Rucio and has not left yet, as when no node runs (R7.10).

These DIDs only enter the local list, so that no log gets their names. That must happen before the
first withdrawal is published, since its drain would share them.
"""

from __future__ import annotations

from collections.abc import Collection

from sqlalchemy import select

from nsync.core.namespace.keys import Did, did_of
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_bridge.capture import outbox
from nsync.rucio_bridge.withdrawal.own_content import own_content
from nsync.store import schema, withdrawn
from nsync.store.catalogue import withdrawals
from nsync.store.logs.stamps import signing_ms
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import retried


def may_leave(tx: RucioTransaction, did: Did) -> bool:
    """Tells whether a DID has a row in a shared scope, or as open data, or below them."""
    rows = tx.rows.read_states({did, *map(did_of, tx.rows.links_above([did]))})
    return did in rows and (any(row.opendata for row in rows.values()) or did.scope in _shared_scopes(tx))


def hold_back(database: RucioDatabase, roots: Collection[Did], with_content: bool, now_ms: int) -> None:
    """Lists those of `roots` as withdrawn that were never shared, and their unsent content."""
    with database.reading() as tx:
        named = [did for did in roots if not withdrawals.was_shared(tx.catalogue, did)]
        content = _in_shared_scopes(tx, roots) if with_content else []
        unsent = [did for dids in chunks(content) for did in set(dids).difference(tx.catalogue.entries(dids))]
        since_ms = signing_ms(tx.connection, now_ms)
    for dids in chunks(named):
        _hold(database, dids, since_ms)
    for dids in chunks(unsent):
        _hold(database, dids, withdrawn.WITH_COLLECTION_MS)


def release_content(database: RucioDatabase, root: Did) -> None:
    """Lets the next drain share what `hold_back` has listed with `root`."""
    with database.reading() as tx:
        if not withdrawn.among(tx.connection, [root]) or not withdrawn.has_unsent_content(tx.connection):
            return
        own, needed = own_content(tx, [root])
        held = withdrawn.unsent_content(tx.connection, [*own, *needed])
    for dids in chunks(sorted(held)):
        _release(database, dids)


def _in_shared_scopes(tx: RucioTransaction, roots: Collection[Did]) -> list[Did]:
    """Other content needs no entry: nothing enters through a withdrawn collection."""
    scopes = _shared_scopes(tx)
    return sorted(did for did in own_content(tx, roots).own if did.scope in scopes) if scopes else []


def _shared_scopes(tx: RucioTransaction) -> set[str]:
    return set(tx.connection.scalars(select(schema.shared_scope.c.scope)))


@retried
def _hold(database: RucioDatabase, dids: Collection[Did], since_ms: int) -> None:
    with database.writing_known_rucio("nothing further is withdrawn") as tx:
        # A running node may have shared some meanwhile. These need a statement.
        unsent = set(tx.rows.read_states(dids)).difference(tx.catalogue.entries(dids))
        for did in sorted(unsent - withdrawn.among(tx.connection, dids)):
            withdrawn.add(tx.connection, did, since_ms)


@retried
def _release(database: RucioDatabase, dids: Collection[Did]) -> None:
    with database.writing_known_rucio("nothing further is shared again") as tx:
        for did in withdrawn.unsent_content(tx.connection, dids):
            withdrawn.remove(tx.connection, did)
        outbox.capture_again(tx.connection, {*dids, *tx.rows.links_to(dids)}, tx.me.name)
