"""Does for a program what a node does as the home of its scopes.

It acknowledges grantees and closes what they ask (R5.6), revokes grants whose time is over (R5.2),
states the scopes that it uses, and states the inventory of each of its public collections (R7.9).
It finds the last two by following the feed of changes, with a cursor in the database.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Optional

from sqlalchemy import func, select

from nsync.common.clocks import wall_ms
from nsync.core.charter.charter import Instance
from nsync.core.log.heads import PeerStatusReport, heads_digest
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Scope
from nsync.core.namespace.ops import ACKNOWLEDGE, Assert, Retract, Statement, encode_op
from nsync.library import clock_guard, inventories, reading
from nsync.library.database import LibraryDatabase
from nsync.library.effects import telling_accepted
from nsync.store import feed, schema
from nsync.store.catalogue.acknowledgements import owes_acknowledgement
from nsync.store.feed import FeedCursor
from nsync.store.logs import progress
from nsync.store.peers import peer_table
from nsync.store.redaction import blanking
from nsync.store.sql import named_values
from nsync.store.transaction import Transaction

_CURSOR = "duties cursor"
_RECORD = schema.record.c


def answer_grantees(database: LibraryDatabase) -> None:
    """Publishes the acknowledgement and the revocations that are due."""
    me, key = database.signer()
    with database.reading() as tx:
        if not _owed(tx, me):
            return
    if database.why_not_signing() is not None:
        return
    with database.writing() as tx, telling_accepted(tx, me):
        list(tx.publish_all(_owed(tx, me), me.author, key.sign, wall_ms()))  # it adds the closes


def _owed(tx: Transaction, me: Instance) -> list[bytes]:
    revocations, _ = tx.ended_grants(me.organisation, wall_ms())
    return revocations or ([ACKNOWLEDGE] if owes_acknowledgement(tx.catalogue, me) else [])


def describe_own_data(database: LibraryDatabase) -> None:
    """Publishes the scopes and inventories that have changed. They are summed up without the write
    lock. What changes meanwhile lies after the cursor, and is summed up again by the next call."""
    me, key = database.signer()
    with database.reading() as tx:
        before, cursor = _cursor(tx), feed.newest(tx.connection)
        if before == cursor:
            return
        scopes = [scope for scope in reading.scopes(tx.catalogue) if tx.charter.is_home(me, scope)]
        statements = [*_changed_scopes(tx, me, scopes), *inventories.outdated(tx, me, scopes, before)]
    if statements and database.why_not_signing() is not None:
        return
    with database.writing() as tx:
        if _cursor(tx) != before:  # another process was faster, and its sums belong to its cursor
            return
        is_unchanged = feed.newest(tx.connection) == cursor and not _owed(tx, me)
        list(tx.publish_all((encode_op([statement]) for statement in statements), me.author, key.sign, wall_ms()))
        if is_unchanged:  # these statements need no new sums
            cursor = feed.newest(tx.connection)
        named_values.write(tx.connection, _CURSOR, str(cursor).encode())


def _cursor(tx: Transaction) -> Optional[FeedCursor]:
    stored = named_values.read(tx.connection, _CURSOR)
    return None if stored is None else FeedCursor.read(stored.decode())


def _changed_scopes(tx: Transaction, me: Instance, used: list[str]) -> Iterator[Statement]:
    """States the scopes that have DIDs, and takes back those that have none any more: a peer may
    have parked one for its name."""
    column = schema.entry.c
    shown = set(tx.connection.execute(select(column.scope).where(column.scope.is_not(None))).scalars())
    yield from (Assert(Scope(scope), True) for scope in used if scope not in shown)
    unused = [Scope(scope) for scope in sorted(shown.difference(used)) if tx.charter.is_home(me, scope)]
    for key, slots in tx.catalogue.slots(unused).items():
        if all(tx.charter.name_of(slot.dot.author) == me.name for slot in slots):
            yield Retract(key)


def status_report(tx: Transaction) -> PeerStatusReport:
    """Returns what a program tells its peers: it has no Rucio, and so compares no collection."""
    did = schema.did.c
    public = select(func.count()).where(_RECORD.state == fields.PUBLIC, did.type != fields.FILE)
    count = tx.connection.execute(public.where(did.scope == _RECORD.scope, did.name == _RECORD.name)).scalar_one()
    is_busy = progress.has_work(tx.connection, tx.branches) or _cursor(tx) != feed.newest(tx.connection)
    return PeerStatusReport(
        heads_digest(tx.stored_heads()),
        pending=1 if is_busy else 0,
        uncompared=count,
        incomplete=0,
        examples=(),
        redacted=blanking.reported(tx.connection, tx.branches),
    )


def problems(database: LibraryDatabase, tx: Transaction) -> list[str]:
    """Returns what `nsync status` at the peers asks of this instance."""
    instance = database.instance or ""
    found, me = (
        database.federation.problems(tx) + clock_guard.stamp_problems(tx, instance),
        tx.charter.by_name(instance),
    )
    if me is not None and len(tx.branches.of(me.author)) > 1:
        found.append(
            "two databases have signed with this key, as after a restore; stop the other program, and rotate the key"
        )
    if database.process.gossip_failure is not None:
        found.append(f"the gossip has ended: {database.process.gossip_failure}")
    for peer in peer_table.load(tx.connection):
        if peer.refusal:
            found.append(peer.refusal)
        if peer.compared is not None and (parked := peer.compared.parked_of(instance)[0]) is not None:
            batch, reason = parked
            more = dict(peer.compared.parked_counts).get(instance, 1) - 1
            others = f", and so {'is' if more == 1 else 'are'} {more} more" if more > 0 else ""
            found.append(f"changeset {batch} is parked at {peer.name}{others}: {reason or 'ask its operator why'}")
    return found
