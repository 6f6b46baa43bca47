"""Takes a DID of this organisation out of the shared namespace, and shares it again (R7.10)."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from more_itertools import sliced
from sqlalchemy import select, text

from nsync.common.wording import counted
from nsync.core.namespace.keys import Did, did_of
from nsync.core.namespace.ops import Retract, Statement
from nsync.errors import ConfigError, some_of
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.host.sidecar import is_sidecar
from nsync.rucio_access.tables import opendata
from nsync.rucio_access.tables.lookup import names_of
from nsync.rucio_bridge.capture import outbox
from nsync.rucio_bridge.capture.captured_tables import CAPTURED, CLOSURE
from nsync.rucio_bridge.outgoing import backlog
from nsync.rucio_bridge.outgoing.publisher import Publisher
from nsync.rucio_bridge.outgoing.sharing import is_public
from nsync.rucio_bridge.status import parked, withdrawal_parts
from nsync.rucio_bridge.status.shared_rows import SharedRows
from nsync.rucio_bridge.status.withdrawal_parts import PartPlan
from nsync.rucio_bridge.withdrawal import redacted_rows, undone_state
from nsync.rucio_bridge.withdrawal.own_content import shared_among
from nsync.rucio_bridge.withdrawal.unsent import hold_back, is_withdrawable, share_content
from nsync.store import schema, withdrawn
from nsync.store.catalogue import withdrawals
from nsync.store.inheritance import children_by_parent, reached_from
from nsync.store.logs.stamps import signing_ms
from nsync.store.parked_codes import ReasonCode
from nsync.store.sql.queries import chunks
from nsync.store.sql.transactions import retry_conflicts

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


def check(
    database: RucioDatabase, publisher: Publisher, dids: Collection[Did], is_undo: bool, even_private: bool = False
) -> None:
    """Raises ConfigError if one of several DIDs would be refused, before the first is changed."""
    with database.reading() as tx:
        for did in dids:
            try:
                _require_right(tx, publisher, did)
                if is_undo:
                    _require_withdrawn(tx, did)
                    redacted_rows.require_corrected(tx, _all_returning(tx, did))
                else:
                    _require_known(tx, did, even_private)
            except ConfigError as error:
                if len(dids) == 1:
                    raise
                raise ConfigError(f"none of the {len(dids)} DIDs is changed: {error}") from error


def check_reason(reason: str) -> None:
    """Raises ConfigError if a log cannot take this text."""
    if not withdrawals.is_reason(reason):
        raise ConfigError(f"a reason must be one line of at most {withdrawals.REASON_CHARS_MAX} printable characters")


def is_known(tx: RucioTransaction, did: Did) -> bool:
    """Tells whether a DID is withdrawn, was ever shared, or is on its way into the namespace."""
    return (
        bool(withdrawn.among(tx.connection, [did]))
        or withdrawals.was_shared(tx.catalogue, did)
        or is_withdrawable(tx, did)
    )


def _require_known(tx: RucioTransaction, did: Did, even_private: bool) -> None:
    if not is_known(tx, did) and not (even_private and tx.rows.read_states([did])):
        raise ConfigError(
            f"the shared namespace shows no {did}, so there is nothing to withdraw under this name. The DID of a file"
            " can differ from its path: 'rucio did content list SCOPE:RECORD' shows it"
        )


def _require_withdrawn(tx: RucioTransaction, did: Did) -> None:
    returning = withdrawal_parts.waiting_for(tx.connection, withdrawal_parts.PUBLIC_AGAIN)
    if not withdrawn.among(tx.connection, [did]) and did not in returning:
        raise ConfigError(f"{did} is not withdrawn here; 'nsync did withdrawn' lists the withdrawn DIDs")


def withdraw(
    database: RucioDatabase,
    publisher: Publisher,
    roots: Sequence[Did],
    content: Mapping[Did, Did],
    now_ms: int,
    tell: Tell,
    reason: str,
) -> dict[Did, Withdrawn]:
    """Publishes that `roots` are withdrawn, and keeps them out. So it does with what remains shared
    of `content`, which has each DID with its root. Call `check` first. Raises ConfigError."""

    def begin(tx: RucioTransaction) -> None:
        """Lists and states all roots at once, and the content with waiting changes, since the drain
        signs whatever else waits."""
        _list(tx, roots, now_ms)
        statements = _list_content(tx, shared_among(tx, outbox.named_among(tx, content)), content, now_ms, reason)
        for root in roots:
            if _is_inherited(tx, root):
                _hide_inherited(tx, root, roots)
            if withdrawals.was_shared(tx.catalogue, root):  # else its name must not get into the logs
                statements += _new_statements(tx, root, reason, publisher.links_max)
        publish(tx, roots, statements)
        if not all(stated.is_finished for stated in withdrawals.of(tx.catalogue, roots).values()):
            publisher.finish_withdrawals(tx, now_ms)

    def take_content(dids: Collection[Did], tx: RucioTransaction) -> None:
        publish(tx, dids, _list_content(tx, dids, content, now_ms, reason))

    def publish(tx: RucioTransaction, dids: Collection[Did], statements: Sequence[Statement]) -> None:
        plan = PartPlan(publisher.links_max, statements=statements)
        publisher.publish(tx, now_ms, plan=plan, part=backlog.next_part(tx, withdrawn=dids))

    hold_back(database, roots, content, now_ms)
    _run(database, publisher, roots[0], now_ms, begin, tell)
    with database.reading() as tx:
        # Files first, so that a collection is empty when its turn comes.
        shared = sorted(shared_among(tx, content), key=tx.rows.collections_below(roots, set).__contains__)
    for dids in _counted_down(shared, publisher.links_max, tell):
        _run(database, publisher, roots[0], now_ms, partial(take_content, dids), tell)
    with database.reading() as tx:
        return {root: _result(tx, root) for root in roots}


def _list(tx: RucioTransaction, dids: Collection[Did], now_ms: int) -> None:
    since_ms = signing_ms(tx.connection, now_ms)  # it is compared with stamps
    for did in withdrawn.unsent_content(tx.connection, dids):  # it no longer returns with its collection
        withdrawn.remove(tx.connection, did)
    for did in sorted(set(dids) - withdrawn.among(tx.connection, dids)):
        withdrawn.add(tx.connection, did, since_ms)
    _capture(tx, dids)


def _list_content(
    tx: RucioTransaction, dids: Collection[Did], root_of: Mapping[Did, Did], now_ms: int, reason: str
) -> list[Statement]:
    """Lists some content, and returns its statements. These name no root that is private."""
    _list(tx, dids, now_ms)
    roots = {root for root in {root_of[did] for did in dids} if withdrawals.was_shared(tx.catalogue, root)}
    earlier = {root: stated.reason for root, stated in withdrawals.of(tx.catalogue, roots).items()}
    statements: list[Statement] = []
    for did in dids:
        root = root_of[did]
        within, why = (root, reason or earlier.get(root, "")) if root in roots else (None, "")
        statements.append(withdrawals.statement(did, why, is_finished=True, within=within))
    return statements


def _all_returning(tx: RucioTransaction, root: Did) -> Iterator[Did]:
    """Yields the DIDs that an undo may share again."""
    yield from SharedRows(tx).with_content(root).union(_returning_with(tx, root))


def _returning_with(tx: RucioTransaction, root: Did) -> list[Did]:
    """Returns the content that was withdrawn with `root`, even if it is detached by now."""
    within = {did: stated.within for did, stated in withdrawals.in_effect(tx.catalogue).items() if stated.within}
    if not within or not withdrawn.among(tx.connection, [root]):
        return []
    # A file of two collections that were withdrawn together names only one of them.
    its_content = SharedRows(tx).with_content(root) - {root}
    own = [did for did in within if tx.charter.is_home(tx.me, did.scope)]
    return sorted(did for did in own if within[did] == root or did in its_content)


def _undo_content(database: RucioDatabase, publisher: Publisher, root: Did, now_ms: int, tell: Tell) -> None:
    """Ends the withdrawals of the content that has left with `root`."""

    def begin(dids: Collection[Did], tx: RucioTransaction) -> None:
        _unpark_restored_rows(tx, dids)
        for did in dids:
            withdrawn.remove(tx.connection, did)
        outbox.capture_again(tx.connection, {*dids, *tx.rows.links_to(dids)}, tx.me.name)
        publisher.publish(tx, now_ms, plan=PartPlan(statements=[Retract(withdrawals.key(did)) for did in dids]))

    with database.reading() as tx:
        content = _returning_with(tx, root)
    for dids in _counted_down(content, publisher.links_max, tell):
        _run(database, publisher, root, now_ms, partial(begin, dids), tell)


def _counted_down(dids: Sequence[Did], size: int, tell: Tell) -> Iterator[Sequence[Did]]:
    left = len(dids)
    for part in sliced(dids, size):
        yield part
        left -= len(part)
        if left:
            tell(f"{counted(left, 'DID')} of its content left; if this command is stopped, run it again")


def undo(database: RucioDatabase, publisher: Publisher, did: Did, now_ms: int, tell: Tell = LOG.info) -> Withdrawn:
    """Lets `did` be shared like any other DID again. Call `check` first. Raises ConfigError."""
    notes: list[str] = []

    def begin(tx: RucioTransaction) -> None:
        """Takes the DID off the list of withdrawn ones, and publishes it again: a large one in
        parts with its state last, and any other at once."""
        notes.clear()  # the transaction may be repeated
        if not withdrawn.among(tx.connection, [did]):
            return  # it has returned with its collection, or this undo goes on with an interrupted one
        statements = []
        if withdrawals.of(tx.catalogue, [did]):
            statements.append(Retract(withdrawals.key(did)))
            _unpark_restored_rows(tx, [did])
        shared_anyway = [did] if undone_state.restore(tx, did, _is_inherited(tx, did), notes.append) else []
        withdrawn.remove(tx.connection, did)
        _capture(tx, [did])
        outbox.put_in_outbox(tx.connection, [(CLOSURE, *names_of(did), None, None)])
        # Reopened open data return whole: only their state keeps them closed for others (R6.5).
        is_large = withdrawal_parts.is_large(tx.session, [did], publisher.links_max)
        if is_large and not shared_anyway and not tx.rows.reopened([did]):
            withdrawal_parts.request_last(tx.connection, withdrawal_parts.PUBLIC_AGAIN, did)
            publisher.publish(tx, now_ms, plan=PartPlan(without_content=[did], statements=statements))
            publisher.request_content(tx, {did})
        else:
            _capture_content(tx, did)
            publisher.publish(tx, now_ms, plan=PartPlan(statements=statements, shared_anyway=shared_anyway))

    publisher.options.require_none_misread("nothing is shared again")
    with database.reading() as tx:
        is_leaving = withdrawal_parts.EMPTIED in withdrawal_parts.remaining(tx.connection)
    if is_leaving:  # what is being emptied must have left before it can return
        _run(database, publisher, did, now_ms, lambda _: None, tell)
    share_content(database, did)
    _undo_content(database, publisher, did, now_ms, tell)  # first, so that it is whole when it is PUBLIC
    _run(database, publisher, did, now_ms, begin, tell)
    for note in notes:
        tell(note)
    with database.reading() as tx:
        return _result(tx, did)


def _is_inherited(tx: RucioTransaction, did: Did) -> bool:
    """Tells whether this is a sidecar that has `did` from another instance. Neither a user nor an
    import can change its rows then, so these commands set its state."""
    if not is_sidecar():
        return False
    part = schema.imported_part.c
    imported = select(part.item).where(part.scope == did.scope, part.name == did.name).limit(1)
    return tx.connection.execute(imported).first() is None


def _hide_inherited(tx: RucioTransaction, did: Did, roots: Collection[Did]) -> None:
    """Suspends a DID that a sidecar has inherited. Raises ConfigError if an own shared collection
    contains it, other than `roots`."""
    parents = [did_of(link) for link in SharedRows(tx).links_above([did]) if link.child == did]
    own = [parent for parent in parents if parent not in roots and tx.charter.is_home(tx.me, parent.scope)]
    if shared := sorted(map(str, tx.catalogue.entries(own))):
        raise ConfigError(
            f"nothing is changed: {did} is in {some_of(shared)}, and nobody could detach it on this sidecar"
            " afterwards. First let the curator detach it, or withdraw that collection (docs/operator/ending.md)"
        )
    if is_public(SharedRows(tx).read_states([did]).get(did)):
        opendata.suspend(tx.session, [did])


def _new_statements(tx: RucioTransaction, did: Did, reason: str, links_max: int) -> list[Statement]:
    """Returns the statement of the withdrawal, unless the logs have it. An earlier reason stays if
    no new one is given."""
    stated = withdrawals.of(tx.catalogue, [did]).get(did)
    if stated is not None:
        reason = reason or stated.reason
        if stated.is_finished and reason == stated.reason and stated.within is None:
            return []
    is_large = withdrawal_parts.is_large(tx.session, [did], links_max)
    # The rows cannot tell how much is still to leave of a DID that Rucio has erased or emptied.
    is_erased = bool(tx.catalogue.entries([did])) and not SharedRows(tx).read_states([did])
    is_emptying = did in withdrawal_parts.waiting_for(tx.connection, withdrawal_parts.EMPTIED)
    return [withdrawals.statement(did, reason, is_finished=not (is_large or is_erased or is_emptying))]


def _unpark_restored_rows(tx: RucioTransaction, dids: Collection[Did]) -> None:
    """Lets the rows be shared again that were parked when these withdrawals came from a log. What
    had left the namespace before stays out."""
    since_ms = {did: withdrawn.since_ms(tx.connection, did) for did in withdrawn.among(tx.connection, dids)}
    for facts in chunks([row.fact for row in parked.leftovers(tx.session) if row.code is ReasonCode.WITHDRAWN]):
        covering, slots = withdrawals.covering(tx.catalogue, set(map(did_of, facts))), tx.catalogue.slots(facts)
        released = []
        for fact in facts:
            withdrawal = covering.get(did_of(fact))
            if withdrawal is None or withdrawal.did not in since_ms:
                continue
            if fact == withdrawal.did or any(slot.stamp.ms >= since_ms[withdrawal.did] for slot in slots.get(fact, ())):
                released.append(fact)
        parked.unpark(tx.session, released)


def _capture(tx: RucioTransaction, dids: Collection[Did]) -> None:
    """Lets the next drain read `dids`, their replicas, and the links to their parents."""
    outbox.capture_again(tx.connection, {*dids, *tx.rows.links_of(dids)}, tx.me.name)


def _capture_content(tx: RucioTransaction, did: Did) -> None:
    """Lets the next drain read the links from `did` to its content."""
    for table in (table for table in CAPTURED if "child_name" in table.names):
        named = text(table.insert_names("r.scope = :scope AND r.name = :name"))
        tx.connection.execute(named, dict(zip(("scope", "name"), names_of(did))))


def _run(
    database: RucioDatabase, publisher: Publisher, did: Did, now_ms: int, begin: WithdrawalChange, tell: Tell
) -> None:
    """Commits `begin`, and then each part that waits. A running node does some of them."""

    def first_part() -> int:
        with database.writing_known_rucio("nothing is changed") as tx:
            _require_right(tx, publisher, did)
            begin(tx)
            return sum(withdrawal_parts.remaining(tx.connection).values())

    def next_part() -> int:
        with database.writing_known_rucio("the node does the remaining parts later") as tx:
            mine, has_backlog = publisher.publish_next(tx, now_ms)
            if not has_backlog:  # a part would take all of it along
                publisher.continue_withdrawal(tx, now_ms, bool(mine))
            return sum(withdrawal_parts.remaining(tx.connection).values())

    parts = retry_conflicts(first_part)
    while parts:
        tell(f"{counted(parts, 'part')} left to publish; the node continues if this command is stopped")
        if database.engine.dialect.name == "sqlite":
            time.sleep(SQLITE_PAUSE_S)
        time.sleep(publisher.rest_s())
        parts = retry_conflicts(next_part)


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


def _result(tx: RucioTransaction, did: Did) -> Withdrawn:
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
