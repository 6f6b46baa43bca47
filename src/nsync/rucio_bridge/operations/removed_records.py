"""Restores an own record that a grantee has erased or shrunk, or accepts that (R5.7).

For example, cms has added files to a record of atlas, and has then removed them.
`completeness.grantee_removals` reports that at atlas, whose operator chooses one of the two ways.

The home states the missing DIDs and links itself, so no daemon of a grantee can remove these again.
It states no replica, so a file whose bytes are gone makes the record incomplete.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from nsync.core.catalogue import identity, large_fields
from nsync.core.catalogue import opendata as shared_states
from nsync.core.catalogue.readings import SlotReader, close_key, open_data_key
from nsync.core.catalogue.state import DidStatements
from nsync.core.namespace.fields import PUBLIC, SUSPENDED
from nsync.core.namespace.keys import Did, Fact
from nsync.core.namespace.ops import Assert, Statement
from nsync.errors import ConfigError
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.tables import opendata
from nsync.rucio_bridge.capture import outbox
from nsync.rucio_bridge.completeness import Retractions, grantee_removals
from nsync.rucio_bridge.outgoing import accepting
from nsync.rucio_bridge.outgoing.ordering import ops_of
from nsync.rucio_bridge.outgoing.publisher import Publisher
from nsync.rucio_bridge.outgoing.sharing import links_among, named_dids
from nsync.rucio_bridge.status import parked
from nsync.rucio_bridge.status.shared_rows import SharedRows
from nsync.rucio_bridge.status.withdrawal_parts import PartPlan
from nsync.store.redaction import barred
from nsync.store.sql.transactions import retried


@retried
def accept_removal(database: RucioDatabase, record: Did) -> None:
    """Ends the report about `record`. It changes no row, and signs nothing."""
    with database.writing() as tx:
        grantee_removals.forget_removal(tx.connection, record)


def restorable(tx: RucioTransaction, record: Did) -> set[Fact]:
    """Returns the facts that a reported record lacks, without links to DIDs that another home has
    removed."""
    note = grantee_removals.removal_notes(tx.connection).get(record)
    missing = set(Retractions(tx).missing(note) if note else ())
    present = missing.union(tx.catalogue.entries(named_dids(missing)))
    return {fact for fact in missing if present.issuperset(named_dids([fact]))}


@retried
def restore_record(
    database: RucioDatabase, publisher: Publisher, record: Did, confirmed: set[Fact], now_ms: int
) -> None:
    """Publishes the `restorable` facts that the operator has `confirmed`. Raises ConfigError."""
    if not publisher.may_sign():
        raise ConfigError(f"nothing is restored: {publisher.why_not_signing}")
    with database.writing_known_rucio("nothing is restored") as tx:
        publisher.options.require_publishing_all(tx, "nothing is restored")
        publisher.publish(tx, now_ms)  # publishes local changes before rows are written
        if restorable(tx, record) != confirmed:
            raise ConfigError(f"nothing is restored, since {record} has changed meanwhile; run the command again")
        dids = {fact for fact in confirmed if isinstance(fact, Did)}
        if namesakes := parked.among(tx.session, dids, had_row=(False,)):
            raise ConfigError(f"nothing is restored, since {min(namesakes)} is parked; 'nsync conflict list' says why")
        shared_rows = SharedRows(tx)
        if private := dids - shared_rows.without_twins(dids):  # to state such a DID would publish the private row
            raise ConfigError(
                f"nothing is restored, since {min(private)} is a private DID here, which only has the name of the"
                " removed one. Let its owner move it to another name first, or accept the removal; 'nsync status'"
                " prints that command"
            )
        rows = shared_rows.read_states(dids)
        were_public = [did for did, row in rows.items() if row.opendata == SUSPENDED and _was_public(tx, did)]

        # A drain states the DIDs that have rows, since it knows which of their values are private.
        parked.unpark(tx.session, rows)
        outbox.capture_again(tx.connection, rows, tx.me.name)
        publisher.publish(tx, now_ms, plan=PartPlan(shared_anyway=set(rows), without_content=set(rows)))

        if ops := _ops_from_logs(tx, dids - rows.keys(), links_among(confirmed)):
            publisher.publish_ops(tx, ops, now_ms)

        # Last, so that no reader gets a part of a record for the whole.
        opendata.make_public(tx.session, were_public)
        outbox.capture_again(tx.connection, were_public, tx.me.name)
        publisher.publish(tx, now_ms)


def _was_public(tx: RucioTransaction, did: Did) -> bool:
    """Tells whether the last state in the logs is PUBLIC. It may have gone with the DID."""
    key = open_data_key(did)
    state, _ = shared_states.state(SlotReader(tx.catalogue.rulings), did, tx.catalogue.slots([key]).get(key, ()))
    if state is None and (last := tx.catalogue.statements.last_assert(key)) is not None:
        state = last.value
    return state == PUBLIC


def _ops_from_logs(tx: RucioTransaction, dids: Collection[Did], links: Collection[Fact]) -> list[bytes]:
    """Returns the ops that state DIDs without rows, links, and the closes that accept these."""
    statements = [*(Assert(link, True) for link in links), *accepting.closes(tx, list(links))]
    for did, about in tx.catalogue.about(dids).items():
        statements += _as_it_was(tx, did, about)
    statements = barred.without(tx.catalogue, statements)
    needed_first = accepting.needed_first(tx, {statement.key: statement for statement in statements})
    return [*ops_of(needed_first), *ops_of(statements)]


def _as_it_was(tx: RucioTransaction, did: Did, about: DidStatements) -> Iterator[Statement]:
    """Yields what shows a DID again, with the values that nobody has retracted."""
    reader = SlotReader(tx.catalogue.rulings)
    yield Assert(did, identity.first_claim(reader, did, about.claims).value)
    state, _ = shared_states.state(reader, did, about.slots.get(open_data_key(did), ()))
    is_closed, _ = shared_states.closed(reader, did, about.slots.get(close_key(did), ()), state)
    if is_closed and close_key(did) in about.slots:  # a file can have a state too
        yield Assert(close_key(did), True)
    # A new statement of the identity ends the large values, unless they are repeated (R3.8).
    large_values, _ = large_fields.merged(reader, did, about._replace(slots={**about.slots, did: about.claims}))
    for key, slots in large_values.items():
        slot = reader.value(key, slots)
        if slot is not None and reader.organisation(slot.dot.author) == tx.me.organisation:
            yield Assert(key, slot.value)
