"""Carries out `nsync did withdraw`: takes a DID of this organisation out of the shared namespace,
and shares it again if the operator undoes that (R7.10).

For example, atlas has published a dataset by mistake, and withdraws it. The rows and files stay at
atlas, but the dataset and its own content leave the namespace, so cms removes its rows of them.

A withdrawal is stored in two places. The local *list* of withdrawn DIDs (`store.withdrawn`) makes
the next drain retract them, and prevents that they are shared again. A *statement* in the log tells
the other instances that they were withdrawn, and why. A DID that was never shared is only listed,
so that no log gets its name.

The caller runs `check` for all DIDs first, so that a refusal changes nothing. Then it calls
`withdraw` or `undo`.
"""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from more_itertools import divide, sliced
from sqlalchemy import select, text

from nsync.common.wording import counted
from nsync.core.namespace.keys import Did, did_of
from nsync.core.namespace.ops import Retract, Statement
from nsync.errors import ConfigError, some_of
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.host.sidecar import is_sidecar
from nsync.rucio_access.tables import opendata
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_bridge.capture import outbox
from nsync.rucio_bridge.capture.captured_tables import CAPTURED, CLOSURE
from nsync.rucio_bridge.outgoing import backlog
from nsync.rucio_bridge.outgoing.publisher import Publisher
from nsync.rucio_bridge.outgoing.sharing import is_public
from nsync.rucio_bridge.status import parked, withdrawal_parts
from nsync.rucio_bridge.status.shared_rows import SharedRows
from nsync.rucio_bridge.status.withdrawal_parts import PartPlan
from nsync.rucio_bridge.withdrawal import redacted_rows, undone_state
from nsync.rucio_bridge.withdrawal.own_content import ever_shared, shared_among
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
"""The pause between two parts, in which others can write. SQLite has no queue for its lock: a
waiting process asks for it every 0.1 s."""

Tell = Callable[[str], None]
"""A function that shows the operator a line of progress."""
WithdrawalChange = Callable[[RucioTransaction], None]
"""The work of the first transaction of a withdrawal or an undo. It may be repeated."""


class Withdrawn(NamedTuple):
    """Describes a DID after its withdrawal, or after the undo."""

    shared: bool
    """Whether the shared namespace shows it."""
    open_here: tuple[Did, ...]
    """The PUBLIC DIDs through which the open-data listing of this Rucio shows it."""
    holds_shared: bool
    """Whether any DID that it contains is shared."""


def check(
    database: RucioDatabase, publisher: Publisher, dids: Collection[Did], is_undo: bool, even_private: bool = False
) -> None:
    """Raises ConfigError if the withdrawal, or the undo, of one of `dids` would be refused. It
    changes nothing. `even_private` also allows a DID that has a row and was never to be shared."""
    with database.reading() as tx:
        known = ever_shared(tx, dids)
        for did in dids:
            try:
                _require_permission(tx, publisher, did)
                if is_undo:
                    _require_withdrawn(tx, did)
                    redacted_rows.require_corrected(tx, _all_returning(tx, did))
                elif did not in known:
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
            f"the shared namespace has no {did}, so there is nothing to withdraw under this name. The DID of a file "
            "can differ from its path: 'rucio did content list SCOPE:RECORD' shows it"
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
    """Withdraws `roots` with their content, and returns the state of each root afterwards.

    `content` maps each DID that must leave to its root. Call `check` first. Raises ConfigError.
    """

    def withdraw_roots(tx: RucioTransaction) -> None:
        # The drain signs all that is in the outbox. So all roots are withdrawn at once, and with
        # them the content that has changes there. Otherwise these changes would still be published.
        _add_to_list(tx, roots, now_ms)
        changed_content = shared_among(tx, outbox.named_among(tx, content))
        statements = _withdraw_content(tx, changed_content, content, now_ms, reason)
        for root in roots:
            if _is_inherited(tx, root):
                _suspend_inherited(tx, root, roots)
        # The names of the other roots must not get into the logs.
        statements += _new_statements(tx, sorted(ever_shared(tx, roots)), reason, publisher.links_max)
        publish(tx, roots, statements)
        if not all(stated.is_finished for stated in withdrawals.of(tx.catalogue, roots).values()):
            publisher.finish_withdrawals(tx, now_ms)

    def withdraw_content(dids: Collection[Did], tx: RucioTransaction) -> None:
        publish(tx, dids, _withdraw_content(tx, dids, content, now_ms, reason))

    def publish(tx: RucioTransaction, dids: Collection[Did], statements: Sequence[Statement]) -> None:
        plan = PartPlan(publisher.links_max, statements=statements)
        publisher.publish(tx, now_ms, plan=plan, part=backlog.next_part(tx, withdrawn=dids))

    # DIDs that are not published yet come first, since the drain of the next step would share them.
    hold_back(database, roots, content, now_ms)
    _commit_with_parts(database, publisher, roots[0], now_ms, withdraw_roots, tell)

    # Most content has left with its root. The rest, as in a shared scope, is withdrawn by name.
    with database.reading() as tx:
        still_shared = shared_among(tx, content)
        collections = tx.rows.collections_below(roots, set)
    # Files come first, so that a collection is empty when its turn comes.
    files_first = sorted(still_shared, key=lambda did: did in collections)
    for dids in _in_parts_with_progress(files_first, publisher.links_max, tell):
        _commit_with_parts(database, publisher, roots[0], now_ms, partial(withdraw_content, dids), tell)

    with database.reading() as tx:
        return _results(tx, roots)


def _add_to_list(tx: RucioTransaction, dids: Collection[Did], now_ms: int) -> None:
    """Adds `dids` to the local list of withdrawn DIDs, and captures them for the next drain."""
    since_ms = signing_ms(tx.connection, now_ms)  # later compared with the times of statements
    # A DID that was listed only with its collection is listed anew, so that it does not return with
    # that collection.
    withdrawn.remove(tx.connection, *withdrawn.unsent_content(tx.connection, dids))
    withdrawn.add_all(tx.connection, set(dids) - withdrawn.among(tx.connection, dids), since_ms)
    _capture(tx, dids)


def _withdraw_content(
    tx: RucioTransaction, dids: Collection[Did], root_of: Mapping[Did, Did], now_ms: int, reason: str
) -> list[Statement]:
    """Adds DIDs of the content to the local list, and returns the statements of their withdrawals.
    Each statement names the DID's root, so that an undo of the root finds it."""
    _add_to_list(tx, dids, now_ms)
    shared_roots = ever_shared(tx, {root_of[did] for did in dids})
    earlier_reasons = {root: stated.reason for root, stated in withdrawals.of(tx.catalogue, shared_roots).items()}
    statements: list[Statement] = []
    for did in dids:
        root = root_of[did]
        if root in shared_roots:
            why = reason or earlier_reasons.get(root, "")
            statements.append(withdrawals.statement(did, why, is_finished=True, within=root))
        else:  # the root is private, so the log gets neither its name nor its reason
            statements.append(withdrawals.statement(did, "", is_finished=True))
    return statements


def _all_returning(tx: RucioTransaction, root: Did) -> Iterator[Did]:
    """Yields the DIDs that an undo may share again."""
    yield from SharedRows(tx).with_content(root).union(_returning_with(tx, [root]))


def _returning_with(tx: RucioTransaction, roots: Collection[Did]) -> list[Did]:
    """Returns the content that was withdrawn with `roots`, even if it is detached by now."""
    root_of = {did: stated.within for did, stated in withdrawals.in_effect(tx.catalogue).items() if stated.within}
    listed = withdrawn.among(tx.connection, roots) if root_of else set()
    # If two collections with the same file were withdrawn together, its statement names only one
    # of them. So the present content of `roots` counts too.
    content = SharedRows(tx).with_content(*listed) - listed
    own = [did for did in root_of if tx.charter.is_home(tx.me, did.scope)]
    return sorted(did for did in own if root_of[did] in listed or did in content)


def _undo_content(database: RucioDatabase, publisher: Publisher, roots: Sequence[Did], now_ms: int, tell: Tell) -> None:
    """Ends the withdrawals of the content that has left with `roots`."""

    def begin(dids: Collection[Did], tx: RucioTransaction) -> None:
        _unpark_restored_rows(tx, dids)
        withdrawn.remove(tx.connection, *dids)
        outbox.capture_again(tx.connection, {*dids, *tx.rows.links_to(dids)}, tx.me.name)
        publisher.publish(tx, now_ms, plan=PartPlan(statements=[Retract(withdrawals.key(did)) for did in dids]))

    with database.reading() as tx:
        content = _returning_with(tx, roots)
    for dids in _in_parts_with_progress(content, publisher.links_max, tell):
        _commit_with_parts(database, publisher, roots[0], now_ms, partial(begin, dids), tell)


def _in_parts_with_progress(dids: Sequence[Did], size: int, tell: Tell) -> Iterator[Sequence[Did]]:
    """Yields `dids` in lists of `size`, and tells the operator after each how many are left."""
    left = len(dids)
    for part in sliced(dids, size):
        yield part
        left -= len(part)
        if left:
            tell(f"{counted(left, 'DID')} of its content left; if this command is stopped, run it again")


def undo(
    database: RucioDatabase, publisher: Publisher, dids: Sequence[Did], now_ms: int, tell: Tell = LOG.info
) -> dict[Did, Withdrawn]:
    """Ends the withdrawals of `dids` and of the content that left with them, so that they are
    shared like any other DIDs. Returns the state of each afterwards.

    Call `check` first. Raises ConfigError.
    """
    notes: list[str] = []

    def undo_roots(roots: Sequence[Did], tx: RucioTransaction) -> None:
        notes.clear()  # the transaction may be repeated
        _undo_roots(tx, publisher, roots, now_ms, notes.append)

    with database.reading() as tx:
        publisher.options.require_publishing_all(tx, "nothing is shared again")
        is_leaving = withdrawal_parts.EMPTIED in withdrawal_parts.remaining(tx.connection)
        groups = _returning_together(tx, publisher, dids)
    # A withdrawal that is still under way is finished first: content must leave before it returns.
    if is_leaving:
        _commit_with_parts(database, publisher, dids[0], now_ms, lambda _: None, tell)
    for roots in groups:
        # The content returns first, so that a DID is complete when it is PUBLIC again.
        share_content(database, roots)
        _undo_content(database, publisher, roots, now_ms, tell)
        _commit_with_parts(database, publisher, roots[0], now_ms, partial(undo_roots, roots), tell)
        for note in notes:
            tell(note)
    with database.reading() as tx:
        return _results(tx, dids)


def _returning_together(tx: RucioTransaction, publisher: Publisher, dids: Sequence[Did]) -> list[Sequence[Did]]:
    """Groups the DIDs of an undo, so that neither a part nor the limit on new files is exceeded.
    One that is not PUBLIC comes last and alone: it may return for its tombstone, and must not take
    another one along that was never shared."""
    rows = SharedRows(tx).read_states(dids)
    plain = [] if is_sidecar() else [did for did in dids if is_public(rows.get(did))]
    links_max = min(publisher.links_max, publisher.options.publish_max or publisher.links_max)
    together = [group for group, _ in _grouped(tx, plain, links_max) if group]
    return [*together, *([did] for did in dids if did not in plain)]


def _undo_roots(tx: RucioTransaction, publisher: Publisher, roots: Sequence[Did], now_ms: int, note: Tell) -> None:
    """Takes DIDs off the list of withdrawn ones, and publishes them again. A large collection
    returns in parts, with its open-data state last. Any other DID returns at once."""
    if not (dids := sorted(withdrawn.among(tx.connection, roots))):
        return  # they have returned with their collection, or this undo continues an interrupted one
    stated = withdrawals.of(tx.catalogue, dids)
    _unpark_restored_rows(tx, stated)
    # `restore` needs a DID to be still on the list.
    shared_anyway = [did for did in dids if undone_state.restore(tx, did, _is_inherited(tx, did), note)]
    withdrawn.remove(tx.connection, *dids)
    _capture(tx, dids)
    outbox.put_in_outbox(tx.connection, [(CLOSURE, *names_of(did), None, None) for did in dids])
    # A record that users have reopened returns at once, however large it is. Only its open-data
    # state keeps it closed for other instances (R6.5), so that state cannot come last.
    in_parts = _large_among(tx, dids, publisher.links_max).difference(shared_anyway, tx.rows.reopened(dids))
    for did in dids:
        if did in in_parts:
            withdrawal_parts.request_last(tx.connection, withdrawal_parts.PUBLIC_AGAIN, did)
        else:
            _capture_content(tx, did)
    statements = [Retract(withdrawals.key(did)) for did in stated]
    plan = PartPlan(without_content=in_parts, statements=statements, shared_anyway=shared_anyway)
    publisher.publish(tx, now_ms, plan=plan)
    if in_parts:
        publisher.request_content(tx, in_parts)


def _is_inherited(tx: RucioTransaction, did: Did) -> bool:
    """Tells whether this is a sidecar that has `did` from another instance. Neither a user nor an
    import can change its rows then, so the withdrawal and the undo set its open-data state."""
    if not is_sidecar():
        return False
    part = schema.imported_part.c
    imported = select(part.item).where(part.scope == did.scope, part.name == did.name).limit(1)
    return tx.connection.execute(imported).first() is None


def _suspend_inherited(tx: RucioTransaction, did: Did, roots: Collection[Did]) -> None:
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


def _new_statements(tx: RucioTransaction, roots: Sequence[Did], reason: str, links_max: int) -> Iterator[Statement]:
    """Yields the statements that withdraw roots, unless the logs have them already. An earlier
    reason stays if no new one is given."""
    earlier = withdrawals.of(tx.catalogue, roots)
    # If Rucio has erased or emptied a DID, its rows cannot tell how much content must leave.
    erased = set(shared_among(tx, roots)).difference(SharedRows(tx).read_states(roots))
    emptying = withdrawal_parts.waiting_for(tx.connection, withdrawal_parts.EMPTIED)
    with_parts_to_come = _large_among(tx, roots, links_max) | erased | emptying
    for did in roots:
        stated = earlier.get(did)
        why = reason or (stated.reason if stated else "")
        if stated is None or not stated.is_finished or why != stated.reason or stated.within is not None:
            yield withdrawals.statement(did, why, is_finished=did not in with_parts_to_come)


def _large_among(tx: RucioTransaction, dids: Sequence[Did], links_max: int) -> set[Did]:
    return {group[0] for group, is_large in _grouped(tx, dids, links_max) if is_large}


def _grouped(tx: RucioTransaction, dids: Sequence[Did], links_max: int) -> Iterator[tuple[Sequence[Did], bool]]:
    """Yields `dids` in groups that fit into one part, and each larger DID alone. The flag says
    which it is."""
    room = links_max - (len(dids) - 1)  # a further DID takes as much as a link
    is_large = room < 0 or withdrawal_parts.is_large(tx.session, dids, room)
    if is_large and len(dids) > 1:
        for half in divide(2, dids):
            yield from _grouped(tx, list(half), links_max)
    else:
        yield dids, is_large


def _unpark_restored_rows(tx: RucioTransaction, dids: Collection[Did]) -> None:
    """Lets the leftovers of these withdrawals be shared again.

    For example, atlas restores its database from a backup that is older than a withdrawal. Its log
    comes back from cms, and the rows of the withdrawn dataset become leftovers. The undo shares
    them again. A file that had left the namespace before the withdrawal stays out.
    """
    leftovers = [row.fact for row in parked.leftovers(tx.session) if row.code is ReasonCode.WITHDRAWN]
    listed = withdrawn.among(tx.connection, dids) if leftovers else ()
    since_ms = {did: withdrawn.since_ms(tx.connection, did) for did in listed}
    for facts in chunks(leftovers):
        covering = withdrawals.covering(tx.catalogue, set(map(did_of, facts)))
        slots = tx.catalogue.slots(facts)  # the last statement of each author about each fact
        restored = []
        for fact in facts:
            withdrawal = covering.get(did_of(fact))
            if withdrawal is None or withdrawal.did not in since_ms:
                continue
            left_by_withdrawal = any(slot.stamp.ms >= since_ms[withdrawal.did] for slot in slots.get(fact, ()))
            if fact == withdrawal.did or left_by_withdrawal:
                restored.append(fact)
        parked.unpark(tx.session, restored)


def _capture(tx: RucioTransaction, dids: Collection[Did]) -> None:
    """Lets the next drain read `dids`, their replicas, and the links to their parents."""
    outbox.capture_again(tx.connection, {*dids, *tx.rows.links_of(dids)}, tx.me.name)


def _capture_content(tx: RucioTransaction, did: Did) -> None:
    """Lets the next drain read the links from `did` to its content."""
    scope, name = names_of(did)
    for table in CAPTURED:
        if "child_name" in table.names:  # the tables of attachments and of archive members
            insert = text(table.insert_names("r.scope = :scope AND r.name = :name"))
            tx.connection.execute(insert, {"scope": scope, "name": name})


def _commit_with_parts(
    database: RucioDatabase, publisher: Publisher, did: Did, now_ms: int, begin: WithdrawalChange, tell: Tell
) -> None:
    """Commits `begin`, and then publishes each waiting part in a transaction of its own. A running
    node does some of the parts, and does the rest if this command is stopped."""

    def first_part() -> int:
        with database.writing_known_rucio("nothing is changed") as tx:
            _require_permission(tx, publisher, did)
            begin(tx)
            return sum(withdrawal_parts.remaining(tx.connection).values())

    def next_part() -> int:
        with database.writing_known_rucio("the node does the remaining parts later") as tx:
            mine, has_backlog = publisher.publish_next(tx, now_ms)
            if not has_backlog:  # otherwise the part would also have to publish the whole outbox
                publisher.continue_withdrawal(tx, now_ms, bool(mine))
            return sum(withdrawal_parts.remaining(tx.connection).values())

    parts = retry_conflicts(first_part)
    while parts:
        tell(f"{counted(parts, 'part')} left to publish; the node continues if this command is stopped")
        if database.engine.dialect.name == "sqlite":
            time.sleep(SQLITE_PAUSE_S)
        time.sleep(publisher.rest_s())
        parts = retry_conflicts(next_part)


def _require_permission(tx: RucioTransaction, publisher: Publisher, did: Did) -> None:
    """Raises ConfigError unless this instance belongs to the home of `did`, and may sign now."""
    home = tx.charter.home(did.scope)
    if not tx.charter.is_home(tx.me, did.scope):
        who = "no member" if home is None else home.name
        raise ConfigError(
            f"only the home of a DID can withdraw it, and {did} belongs to {who}; if you have taken over its data as "
            "an heir, run this on the sidecar that you have for them. 'nsync did hide' takes a DID of another "
            "organisation out of this Rucio"
        )
    if not publisher.may_sign():
        raise ConfigError("nothing is changed, since this instance may not sign now; 'nsync status' says why")


def _results(tx: RucioTransaction, dids: Sequence[Did]) -> dict[Did, Withdrawn]:
    """Reads whether DIDs are shared now, and whether Rucio's own listing still shows them."""
    children_of = children_by_parent(tx.inheritance.passing(tx.rows.links_above(dids)))
    open_here = defaultdict(list)
    for source, row in sorted(tx.rows.read_states({*dids, *children_of}).items()):
        for did in reached_from([source], children_of) if is_public(row) else ():
            open_here[did].append(source)
    shared, holding = set(shared_among(tx, dids)), holding_shared(tx, dids)
    return {did: Withdrawn(did in shared, tuple(open_here[did]), did in holding) for did in dids}


def holding_shared(tx: RucioTransaction, dids: Collection[Did]) -> set[Did]:
    """Returns those collections in this Rucio that directly contain a shared DID."""
    columns, keys = f"d.scope, d.name, ({_SHARED_CHILD})", list(map(names_of, dids))
    rows = look_up(tx.session, columns, "dids d", ("d.scope", "d.name"), keys)
    return {Did(external(scope), name) for scope, name, has_shared_child in rows if has_shared_child}


_SHARED_CHILD = """
    SELECT 1 FROM contents c JOIN nsync_did e ON e.scope = c.child_scope AND e.name = c.child_name
    WHERE c.scope = d.scope AND c.name = d.name AND e.type IS NOT NULL LIMIT 1
    """
