"""Takes a DID of this organisation out of the shared namespace, and shares it again (R7.10)."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import NamedTuple, Optional

from sqlalchemy import select, text

from nsync.core.namespace.keys import Did, did_of
from nsync.core.namespace.ops import Retract, Statement
from nsync.errors import ConfigError, some_of
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.host.sidecar import is_sidecar
from nsync.rucio_access.tables import opendata
from nsync.rucio_access.tables.lookup import names_of
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.capture import outbox, withdrawal_parts
from nsync.rucio_bridge.capture.captured_tables import CAPTURED, CLOSURE
from nsync.rucio_bridge.capture.withdrawal_parts import PartPlan
from nsync.rucio_bridge.drain.sharing import is_public
from nsync.rucio_bridge.publisher import Publisher
from nsync.store import schema, withdrawn
from nsync.store.catalogue import withdrawals
from nsync.store.inheritance import children_by_parent, reached_from
from nsync.store.logs.stamps import signing_ms
from nsync.store.parked_codes import ReasonCode
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import retry_conflicts
from nsync.wording import counted

LOG = logging.getLogger(__name__)

SQLITE_PAUSE_S = 0.11
"""The pause between two parts. SQLite has no queue for its lock: who waits tries every 0.1 s."""

Tell = Callable[[str], None]
"""Gets a line of progress."""
WithdrawalChange = Callable[[RucioTransaction], None]


class Withdrawn(NamedTuple):
    """Says how a DID is after a withdrawal, or after its end."""

    shared: bool
    """Tells whether the shared namespace shows it."""
    open_here: tuple[Did, ...]
    """The PUBLIC DIDs through which the open-data listing of this Rucio shows it."""
    holds_shared: bool
    """Tells whether something that it contains is shared."""


def withdraw(
    database: RucioDatabase, publisher: Publisher, did: Did, now_ms: int, tell: Tell = LOG.info, reason: str = ""
) -> Withdrawn:
    """Publishes that `did` is withdrawn, and keeps it out. It may have left the shared namespace
    before. Raises ConfigError."""
    if not withdrawals.is_reason(reason):
        raise ConfigError(f"a reason must be one line of at most {withdrawals.REASON_CHARS_MAX} printable characters")

    def begin(tx: RucioTransaction) -> None:
        """Lists the DID as withdrawn, so that the drain retracts it, and publishes the first
        part."""
        was_shared = withdrawals.was_shared(tx.catalogue, did)
        if not withdrawn.among(tx.connection, [did]):
            if not was_shared:
                raise ConfigError(f"the shared namespace shows no {did}, so there is nothing to withdraw")
            withdrawn.add(tx.connection, did, signing_ms(tx.connection, now_ms))  # it is compared with stamps
        if _is_inherited(tx, did):
            _hide_inherited(tx, did)
        _capture(tx, did)
        # A name that has never left this Rucio must not get into the logs.
        statements = _new_statements(tx, did, reason, publisher.links_max) if was_shared else []
        publisher.publish(tx, now_ms, plan=PartPlan(publisher.links_max, statements=statements))
        publisher.finish_withdrawals(tx, now_ms)

    return _run(database, publisher, did, now_ms, begin, tell)


def undo(database: RucioDatabase, publisher: Publisher, did: Did, now_ms: int, tell: Tell = LOG.info) -> Withdrawn:
    """Lets `did` be shared like any other DID again. Raises ConfigError."""

    def begin(tx: RucioTransaction) -> None:
        """Takes the DID off the list of withdrawn ones, and publishes it again: a large one in
        parts with its state last, and any other at once."""
        statements = []
        if withdrawals.of(tx.catalogue, [did]):
            statements.append(Retract(withdrawals.key(did)))
            _release_restored_rows(tx, did)
        if not withdrawn.remove(tx.connection, did):
            if did in withdrawal_parts.waiting_for(tx.connection, withdrawal_parts.PUBLIC_AGAIN):
                return  # an undo was interrupted, and this one goes on with it
            raise ConfigError(f"{did} is not withdrawn here; 'nsync did withdrawn' lists the withdrawn DIDs")
        without_parent = _show_inherited(tx, did) if _is_inherited(tx, did) else []
        _capture(tx, did)
        outbox.put_in_outbox(tx.connection, [(CLOSURE, *names_of(did), None, None)])
        # Reopened open data return whole: only their state keeps them closed for others (R6.5).
        is_large = withdrawal_parts.is_large(tx.session, [did], publisher.links_max)
        if is_large and not without_parent and not tx.rows.reopened([did]):
            withdrawal_parts.request_last(tx.connection, withdrawal_parts.PUBLIC_AGAIN, did)
            publisher.publish(tx, now_ms, plan=PartPlan(without_content=[did], statements=statements))
            publisher.request_content(tx, {did})
        else:
            _capture_content(tx, did)
            publisher.publish(tx, now_ms, plan=PartPlan(statements=statements, shared_anyway=without_parent))

    with database.reading() as tx:
        is_leaving = withdrawal_parts.EMPTIED in withdrawal_parts.remaining(tx.connection)
    if is_leaving:  # what is being emptied must have left before it can return
        _run(database, publisher, did, now_ms, lambda _: None, tell)
    return _run(database, publisher, did, now_ms, begin, tell)


def _is_inherited(tx: RucioTransaction, did: Did) -> bool:
    """Tells whether this is a sidecar that has `did` from another instance. Neither a user nor an
    import can change its rows then, so these commands set its state."""
    if not is_sidecar():
        return False
    part = schema.imported_part.c
    imported = select(part.item).where(part.scope == did.scope, part.name == did.name).limit(1)
    return tx.connection.execute(imported).first() is None


def _hide_inherited(tx: RucioTransaction, did: Did) -> None:
    """Suspends a DID that a sidecar has inherited. Raises ConfigError if an own shared collection
    contains it."""
    parents = [parent for parent, children in tx.rows.ancestors_of([did]).items() if did in children]
    own = [parent for parent in parents if tx.charter.is_home(tx.me, parent.scope)]
    if shared := sorted(map(str, tx.catalogue.entries(own))):
        raise ConfigError(
            f"nothing is changed: {did} is in {some_of(shared)}, and nobody could detach it on this sidecar"
            " afterwards. First let the curator detach it, or withdraw that collection (docs/operator/ending.md)"
        )
    if is_public(tx.rows.read_states([did]).get(did)):
        opendata.suspend(tx.session, [did])


def _show_inherited(tx: RucioTransaction, did: Did) -> list[Did]:
    """Makes open data PUBLIC again. Returns `did` if it is no open data: it must be shared as it
    is, so that the curator can attach it again."""
    row = tx.rows.read_states([did]).get(did)
    if row is None:
        raise ConfigError(
            f"nothing is changed: this sidecar has no rows of {did}, since it was withdrawn or detached at another"
            " instance. The curator can publish the data under a new name"
        )
    if row.opendata is None:
        return [did]
    opendata.make_public(tx.session, [did])
    return []


def _new_statements(tx: RucioTransaction, did: Did, reason: str, links_max: int) -> list[Statement]:
    """Returns the statement of the withdrawal, unless the logs have it. An earlier reason stays if
    no new one is given."""
    stated = withdrawals.of(tx.catalogue, [did]).get(did)
    if stated is not None:
        reason = reason or stated.reason
        if stated.is_finished and reason == stated.reason:
            return []
    is_large = withdrawal_parts.is_large(tx.session, [did], links_max)
    return [withdrawals.statement(did, reason, is_finished=not is_large)]


def _release_restored_rows(tx: RucioTransaction, did: Did) -> None:
    """Lets the rows be shared again that were parked when this withdrawal came from a log. What had
    left the namespace before it stays out."""
    if not withdrawn.among(tx.connection, [did]):
        return
    since_ms = withdrawn.since_ms(tx.connection, did)
    for facts in chunks([row.fact for row in parked.leftovers(tx.session) if row.code is ReasonCode.WITHDRAWN]):
        covering, slots = withdrawals.covering(tx.catalogue, set(map(did_of, facts))), tx.catalogue.slots(facts)
        released = []
        for fact in facts:
            withdrawal = covering.get(did_of(fact))
            has_left_with_it = fact == did or any(slot.stamp.ms >= since_ms for slot in slots.get(fact, ()))
            if withdrawal is not None and withdrawal.did == did and has_left_with_it:
                released.append(fact)
        parked.release(tx.session, released)


def _capture(tx: RucioTransaction, did: Did) -> None:
    """Lets the next drain read `did`, its replicas, and the links to its parents."""
    outbox.capture_again(tx.connection, {did, *tx.rows.links_of([did])}, tx.me.name)


def _capture_content(tx: RucioTransaction, did: Did) -> None:
    """Lets the next drain read the links from `did` to its content."""
    for table in (table for table in CAPTURED if "child_name" in table.names):
        named = text(table.insert_names("r.scope = :scope AND r.name = :name"))
        tx.connection.execute(named, dict(zip(("scope", "name"), names_of(did))))


def _run(
    database: RucioDatabase, publisher: Publisher, did: Did, now_ms: int, begin: WithdrawalChange, tell: Tell
) -> Withdrawn:
    """Commits `begin`, and then each part that waits. A running node does some of them."""

    def first_part() -> Optional[Withdrawn]:
        with database.writing_known_rucio("nothing is changed") as tx:
            _require_right(tx, publisher, did)
            begin(tx)
            return _result(tx, did)

    def next_part() -> Optional[Withdrawn]:
        with database.writing_known_rucio("the node does the remaining parts later") as tx:
            publisher.continue_withdrawal(tx, now_ms, publisher.publish(tx, now_ms))
            return _result(tx, did)

    result = retry_conflicts(first_part)
    while result is None:
        with database.reading() as tx:
            parts = sum(withdrawal_parts.remaining(tx.connection).values())
        tell(f"{counted(parts, 'part')} left to publish; the node continues if this command is stopped")
        if database.engine.dialect.name == "sqlite":
            time.sleep(SQLITE_PAUSE_S)
        time.sleep(publisher.rest_s())
        result = retry_conflicts(next_part)
    return result


def _require_right(tx: RucioTransaction, publisher: Publisher, did: Did) -> None:
    home = tx.charter.home(did.scope)
    if not tx.charter.is_home(tx.me, did.scope):
        who = "no member" if home is None else home.name
        raise ConfigError(
            f"only the home of a DID can withdraw it, and {did} belongs to {who}; an heir runs this on its sidecar."
            " 'nsync did hide' takes a DID of another organisation out of this Rucio"
        )
    if not publisher.may_sign():
        raise ConfigError("nothing is changed, since this instance may not sign now; 'nsync status' says why")


def _result(tx: RucioTransaction, did: Did) -> Optional[Withdrawn]:
    """Returns how `did` is now; None while parts wait."""
    if withdrawal_parts.remaining(tx.connection):
        return None
    children_of = children_by_parent(tx.inheritance.passing(tx.rows.links_above([did])))
    above = tx.rows.read_states(
        [ancestor for ancestor in (did, *children_of) if did in reached_from([ancestor], children_of)]
    )
    return Withdrawn(
        shared=bool(tx.catalogue.entries([did])),
        open_here=tuple(sorted(did for did, row in above.items() if is_public(row))),
        holds_shared=holds_shared(tx, did),
    )


def holds_shared(tx: RucioTransaction, did: Did) -> bool:
    """Tells whether something that a collection contains in this Rucio is shared."""
    children = tx.connection.execute(_SHARED_CHILD, dict(zip(("scope", "name"), names_of(did))))
    return children.first() is not None


_SHARED_CHILD = text(
    """
    SELECT 1 FROM contents c JOIN nsync_did e ON e.scope = c.child_scope AND e.name = c.child_name
    WHERE c.scope = :scope AND c.name = :name AND e.type IS NOT NULL LIMIT 1
    """
)
