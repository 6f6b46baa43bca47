"""Takes a DID of this organisation out of the shared namespace, and shares it again (R7.10)."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from sqlalchemy import text

from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.rucio_bridge.capture import polling
from nsync.rucio_bridge.capture.captured_tables import CAPTURED, CLOSURE
from nsync.rucio_bridge.database import RucioDatabase, RucioTransaction
from nsync.rucio_bridge.drain.sharing import is_public
from nsync.rucio_bridge.publisher import Publisher
from nsync.rucio_bridge.tables.lookup import names_of
from nsync.store import withdrawn
from nsync.store.sql.transactions import retry_conflicts

WithdrawalChange = Callable[[RucioTransaction], None]


class Withdrawn(NamedTuple):
    """Says how a DID is after a withdrawal, or after its end."""

    shared: bool
    """Tells whether the shared namespace shows it."""
    open_here: tuple[Did, ...]
    """The PUBLIC DIDs through which the open-data listing of this Rucio shows it."""
    holds_shared: bool
    """Tells whether something that it holds is shared."""


def withdraw(database: RucioDatabase, publisher: Publisher, did: Did, now_ms: int) -> Withdrawn:
    """Publishes that `did` leaves, and keeps it out. Raises ConfigError."""

    def change(tx: RucioTransaction) -> None:
        if withdrawn.among(tx.connection, [did]):
            return
        if not tx.catalogue.entries([did]):
            raise ConfigError(f"the shared namespace shows no {did}, so there is nothing to withdraw")
        withdrawn.add(tx.connection, did, now_ms)

    return _commit(database, publisher, did, now_ms, change)


def undo(database: RucioDatabase, publisher: Publisher, did: Did, now_ms: int) -> Withdrawn:
    """Lets `did` be shared like any other DID again. Raises ConfigError."""

    def change(tx: RucioTransaction) -> None:
        if not withdrawn.remove(tx.connection, did):
            raise ConfigError(f"{did} is not withdrawn here; 'nsync did withdrawn' lists what is")
        polling.put_in_outbox(tx.connection, [(CLOSURE, *names_of(did), None, None)])
        for table in (table for table in CAPTURED if "child_name" in table.names):
            named = text(table.insert_names("r.scope = :scope AND r.name = :name"))
            tx.connection.execute(named, dict(zip(("scope", "name"), names_of(did))))

    return _commit(database, publisher, did, now_ms, change)


def _commit(
    database: RucioDatabase, publisher: Publisher, did: Did, now_ms: int, change: WithdrawalChange
) -> Withdrawn:
    def transaction() -> Withdrawn:
        with database.writing_known_rucio("nothing is changed") as tx:
            return _publish(tx, publisher, did, now_ms, change)

    return retry_conflicts(transaction)


def _publish(tx: RucioTransaction, publisher: Publisher, did: Did, now_ms: int, change: WithdrawalChange) -> Withdrawn:
    home = tx.charter.home(did.scope)
    if not tx.charter.is_home(tx.me, did.scope):
        who = "no member" if home is None else home.name
        raise ConfigError(
            f"only the home of a DID can withdraw it, and {did} belongs to {who}; 'nsync did hide' takes a DID of"
            " another organisation out of this Rucio"
        )
    if not publisher.may_sign():
        raise ConfigError("nothing is changed, since this instance may not sign now; 'nsync status' says why")
    change(tx)
    polling.capture_again(tx.connection, {did, *tx.rows.links_of([did])}, tx.me.name)
    publisher.publish(tx, now_ms)
    above = tx.rows.read_dids({did, *tx.rows.held_by([did])})
    children = tx.connection.execute(_SHARED_CHILD, dict(zip(("scope", "name"), names_of(did))))
    return Withdrawn(
        shared=bool(tx.catalogue.entries([did])),
        open_here=tuple(sorted(did for did, row in above.items() if is_public(row))),
        holds_shared=children.first() is not None,
    )


_SHARED_CHILD = text(
    """
    SELECT 1 FROM contents c JOIN nsync_did e ON e.scope = c.child_scope AND e.name = c.child_name
    WHERE c.scope = :scope AND c.name = :name AND e.type IS NOT NULL LIMIT 1
    """
)
