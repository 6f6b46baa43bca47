"""Withdraws *unsent* DIDs: they are about to be shared, but the node has not published them yet
(R7.10).

For example, a user at atlas makes a dataset PUBLIC by mistake while the node is stopped, and the
operator withdraws it.

These DIDs only enter the local list of withdrawn DIDs, so that no log gets their names. That must
happen before the first withdrawal is published, since its drain would share them.
"""

from __future__ import annotations

from collections.abc import Collection

from nsync.core.namespace.keys import Did, did_of
from nsync.records.versions import predecessors_in
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables.private_values import parsed_document
from nsync.rucio_bridge.capture import outbox
from nsync.rucio_bridge.withdrawal.own_content import ever_shared, own_content, shared_among, shared_scopes
from nsync.store import withdrawn
from nsync.store.logs.stamps import signing_ms
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import retried


def is_withdrawable(tx: RucioTransaction, did: Did) -> bool:
    """Tells whether a DID has a row in a shared scope, or as open data, or below them.

    This is wider than the rule of `drain.sharing`, on purpose: a draft can be withdrawn before it
    leaves. It never decides what is shared.
    """
    rows = tx.rows.read_states({did, *map(did_of, tx.rows.links_above([did]))})
    return did in rows and (any(row.opendata for row in rows.values()) or did.scope in shared_scopes(tx))


def hold_back(database: RucioDatabase, roots: Collection[Did], content: Collection[Did], now_ms: int) -> None:
    """Lists as withdrawn the `roots` that were never shared, and their unsent content."""
    with database.reading() as tx:
        named = sorted(set(roots) - ever_shared(tx, roots))
        # Other content needs no entry: nothing enters through a withdrawn collection.
        scopes = shared_scopes(tx)
        in_scopes = {did for did in content if did.scope in scopes}
        unsent = sorted(in_scopes.difference(shared_among(tx, in_scopes)))
        since_ms = signing_ms(tx.connection, now_ms)
    for dids in chunks(named):
        _hold(database, dids, since_ms)
    for dids in chunks(unsent):
        _hold(database, dids, withdrawn.WITH_COLLECTION_MS)


def hold_borrowed(database: RucioDatabase, spared: Collection[Did]) -> None:
    """Lists as withdrawn those of some spared content that drafts of new versions have
    borrowed. A PUBLIC container around such a draft would publish them again (R9.11)."""
    with database.reading() as tx:
        links = [link for link in tx.rows.links_above(spared) if link.child in spared]
        parents = tx.rows.read_dids(list(set(map(did_of, links))))
        drafts = {did: row for did, row in parents.items() if row.opendata is None}
        versions = {did for did, row in drafts.items() if predecessors_in(parsed_document(row.opendata_meta))}
        borrowed = {link.child for link in links if did_of(link) in versions}
        own = sorted(did for did in borrowed if tx.charter.is_home(tx.me, did.scope))
    for dids in chunks(own):
        _hold(database, dids, withdrawn.WITH_COLLECTION_MS)


def share_content(database: RucioDatabase, roots: Collection[Did]) -> None:
    """Lets the next drain share what `hold_back` and `hold_borrowed` have listed with `roots`."""
    with database.reading() as tx:
        if not (listed := withdrawn.among(tx.connection, roots)) or not withdrawn.has_unsent_content(tx.connection):
            return
        own, needed = own_content(tx, listed)
        held = withdrawn.unsent_content(tx.connection, [*own, *needed])
    for dids in chunks(sorted(held)):
        _share_again(database, dids)


@retried
def _hold(database: RucioDatabase, dids: Collection[Did], since_ms: int) -> None:
    with database.writing_known_rucio("nothing further is withdrawn") as tx:
        # A running node may have shared some meanwhile. These need a statement.
        unsent = set(tx.rows.read_states(dids)).difference(tx.catalogue.entries(dids))
        withdrawn.add_all(tx.connection, unsent - withdrawn.among(tx.connection, dids), since_ms)


@retried
def _share_again(database: RucioDatabase, dids: Collection[Did]) -> None:
    with database.writing_known_rucio("nothing further is shared again") as tx:
        withdrawn.remove(tx.connection, *withdrawn.unsent_content(tx.connection, dids))
        outbox.capture_again(tx.connection, {*dids, *tx.rows.links_to(dids)}, tx.me.name)
