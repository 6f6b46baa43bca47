"""Withholds the values of rows that an order of redaction bars (R5.10).

A row keeps its value when its DID leaves, or when its key becomes private. An import or a user can
also set the value again. Runs leave such a file to the drain, so all of them pass here.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from nsync.core.catalogue.entries import Entry
from nsync.core.namespace.keys import Attribute, Did, Fact, Key, did_of
from nsync.core.namespace.ops import Retract, Statement
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.capture import outbox
from nsync.rucio_bridge.outgoing import granted_removals
from nsync.rucio_bridge.outgoing.differences import stated_values
from nsync.rucio_bridge.outgoing.statements import Decision
from nsync.rucio_bridge.outgoing.withholding import withheld_for
from nsync.store import withheld
from nsync.store.redaction import barred, fingerprints
from nsync.store.withheld import CONFIRMED, REDACTED, Withheld


def withhold(tx: RucioTransaction, statements: Sequence[Statement], shown: Mapping[Fact, Entry]) -> Decision:
    """Takes the barred values out of `statements`, unless the operator has released them.

    The home retracts a published value that one of them has replaced, since a user may have meant
    to take that back.
    """
    listing = {key: _as_withheld(key, value) for key, value in barred.among(tx.catalogue, statements)}
    if not listing:
        return Decision(list(statements), [])
    listed = withheld.of(tx.connection, {row.fact for row in listing.values()})
    released = {(row.fact, row.field, row.digest) for row in listed if row.code == CONFIRMED}
    listing = {key: row for key, row in sorted(listing.items()) if (row.fact, row.field, row.digest) not in released}

    passing = [statement for statement in statements if statement.key not in listing]
    for key in listing:
        assert isinstance(key, Attribute)
        if key.field in stated_values(shown.get(key.fact)) and tx.charter.is_home(tx.me, did_of(key.fact).scope):
            passing.append(Retract(key))
    return Decision(passing, list(listing.values()))


def _as_withheld(key: Key, value: object) -> Withheld:
    """The row has the fingerprint of the value, so that its release lets no other one pass."""
    return withheld_for(key, REDACTED, barred.REASON)._replace(digest=fingerprints.of(key, value))


def allow(tx: RucioTransaction, did: Did) -> list[Withheld]:
    """Lets the next drain publish the barred values of a DID that are withheld. Returns them."""
    if rows := [row for row in withheld.of(tx.connection, [did]) if row.code == REDACTED]:
        granted_removals.confirm(tx, rows)
    return rows


def judge_again(tx: RucioTransaction) -> None:
    """Lets the next drain read the withheld values again, since their order may be cancelled."""
    if REDACTED in withheld.codes(tx.connection):
        outbox.capture_again(
            tx.connection, {row.fact for row in withheld.listing(tx.connection, [REDACTED])}, tx.me.name
        )
