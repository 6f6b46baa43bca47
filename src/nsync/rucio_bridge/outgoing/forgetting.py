"""Retracts what an instance has published (`nsync leave --forget`). Its Rucio stays as it is."""

from __future__ import annotations

from typing import NamedTuple, Optional

from sqlalchemy import select, tuple_

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Fact, Rse, Scope, fact_of, scope_of
from nsync.core.namespace.ops import Retract
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.outgoing.ordering import ops_of
from nsync.store import schema
from nsync.store.sql.long_keys import key_in

DIDS_MAX = 5000
"""How many DIDs of the catalogue one transaction reads."""

BEGINNING = ("", "")


class Retractions(NamedTuple):
    """Holds a part of what is retracted."""

    ops: list[bytes]
    until: Optional[tuple[str, str]]
    """The scope and name after which the next part begins; None at the end."""


def next_retractions(tx: RucioTransaction, after: tuple[str, str]) -> Retractions:
    """Returns the ops that retract the next facts of this instance: the DIDs that it published in
    the scopes of its organisation, and at the end its RSEs and these scopes, if it is the last
    instance there. Attachments and replicas disappear with what they belong to."""
    did, entry = schema.did.c, schema.entry.c
    later = select(did.scope, did.name).where(did.type.is_not(None), tuple_(did.scope, did.name) > after)
    rows = tx.connection.execute(later.order_by(did.scope, did.name).limit(DIDS_MAX)).all()
    facts: list[Fact] = [Did(*row) for row in rows]
    if not facts:  # the last part; DIDs with very long names are not in the table that was read
        scopes_and_rses = (
            select(entry.key, entry.whole).where(entry.kind.in_((fields.SCOPE, fields.RSE))).order_by(entry.key)
        )
        facts = [
            *tx.catalogue.tables.long_dids(),
            *(fact_of(key_in(row)) for row in tx.connection.execute(scopes_and_rses)),
        ]
    shown = tx.catalogue.entries(facts)
    statements = [Retract(fact) for fact in facts if fact in shown and _is_own(tx, fact, shown[fact])]
    return Retractions(list(ops_of(statements)), (rows[-1].scope, rows[-1].name) if rows else None)


def _is_own(tx: RucioTransaction, fact: Fact, entry: Entry) -> bool:
    """Tells whether `fact` leaves with this instance. A scope stays while another instance of the
    organisation is a member."""
    if isinstance(fact, Rse):
        return fact.instance == tx.me.name
    if not tx.charter.is_home(tx.me, scope_of(fact) or ""):
        return False
    if isinstance(entry, DidEntry):
        return entry.origin == tx.me.name
    return isinstance(fact, Scope) and not any(
        instance.organisation == tx.me.organisation and instance.name != tx.me.name and not instance.is_closed
        for instance in tx.charter.instances
    )
