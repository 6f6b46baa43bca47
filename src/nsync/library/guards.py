"""Holds the checks at the boundary of the library: whose database it is, and which errors get
out."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple, Optional

from sqlalchemy import Connection, Engine, QueuePool, text
from sqlalchemy.exc import SQLAlchemyError

from nsync.core.charter.charter import Charter
from nsync.errors import ConfigError, TransportError
from nsync.store import documents, federation_id, followed, migrations
from nsync.store.migrations import rights
from nsync.store.sql import engines
from nsync.store.sql.stand_alone import AFTER_FORK
from nsync.store.transaction import Transaction

BESIDE_RUCIO = (
    "this is the database of a Rucio, where only nsync's node writes the namespace. Make the change with Rucio's own"
    " functions, such as rucio.core.did.set_metadata, or with its client, and the node publishes it. To read, use"
    " Namespace.of_rucio()"
)

OF_ANOTHER_FEDERATION = (
    "this database belongs to another federation than the given charter. Open it with the call that has made it, or use"
    " a new database. Other names or keys in trial_charter make another federation; to add members later, use"
    " Namespace.found"
)
OF_TWO_FEDERATIONS = (
    "this database has changes that were signed for another federation, so peers refuse them and all later ones."
    " Read its data here, and publish them in a new database and federation"
)

_TRIGGERS = "nsync_capture_"
"""Begins the names of the bridge's triggers (`rucio_bridge.capture.triggers`)."""
_IN_SQLITE = text("SELECT 1 FROM sqlite_master WHERE type = 'trigger' AND name GLOB :triggers || '*' LIMIT 1")
_IN_SCHEMA = text(
    "SELECT 1 FROM pg_trigger WHERE tgrelid = to_regclass(quote_ident(current_schema()) || '.dids')"
    " AND starts_with(tgname, :triggers) LIMIT 1"
)
_IN_ANY_SCHEMA = text(
    "SELECT 1 FROM pg_trigger WHERE starts_with(tgname, :triggers) AND current_schema() = 'public' LIMIT 1"
)


def refuse_bridge(connection: Connection, in_any_schema: bool = False) -> None:
    """Raises ConfigError if the bridge to Rucio is installed here. Only the node writes Rucio's
    rows, so they would lack what a program publishes.

    `in_any_schema` is for a URL that leads to no tables yet. That of rucio.cfg does not name
    Rucio's schema, whereas a program that has a schema of its own names it.
    """
    queries = [_IN_SQLITE] if connection.dialect.name == "sqlite" else [_IN_SCHEMA]
    if in_any_schema and connection.dialect.name == "postgresql":
        queries.append(_IN_ANY_SCHEMA)
    if any(connection.execute(query, {"triggers": _TRIGGERS}).first() for query in queries):
        raise ConfigError(BESIDE_RUCIO)


def followed_instance(connection: Connection) -> tuple[str, Charter]:
    """Returns the name and the charter of a sidecar. Raises ConfigError if this nsync cannot read
    its database, or its operator has not said that it is followed."""
    database = f"the database {connection.engine.url}"
    if rights.lacking(connection):
        role = connection.execute(text("SELECT quote_ident(current_user)")).scalar()
        raise ConfigError(f"{role} cannot read {database}; run there: GRANT pg_read_all_data TO {role}")
    revision = migrations.current(connection)
    if revision is None:
        raise ConfigError(f"{database} has no tables of nsync, so it is not that of a sidecar")
    if revision != migrations.newest():
        raise ConfigError(
            f"{database} has the tables {revision}, and this nsync reads {migrations.newest()}; install the same"
            " release of nsync here and at the sidecar, and run 'nsync bridge install' there"
        )
    instance = followed.instance(connection)
    if instance is None:
        raise ConfigError(f"set '[nsync] followed = true' in the rucio.cfg of {database}, and restart its node")
    return instance, documents.in_effect(connection) or documents.newest(connection)


# ---- federations


class FederationCheck:
    """Checks that a database has the logs of the federation with whose charter it was opened. Make
    one for each opening."""

    def __init__(self, federation: bytes) -> None:
        self._federation = federation
        self.has_own_logs = False
        """Whether the first segment was found, and is of this federation. That settles it, whereas
        another process may still give an empty database to another federation."""
        self._has_mixed_logs: Optional[bool] = None
        """None until it is asked. It is read once, since this release mixes no logs."""

    def is_another(self, tx: Transaction) -> bool:
        """Tells whether the logs, or the charter in effect, are of another federation."""
        if not self.has_own_logs:
            of_logs = federation_id.stored(tx.connection)
            if of_logs not in (None, self._federation) or tx.charter.federation != self._federation:
                return True
            self.has_own_logs = of_logs is not None
        return False

    def require_own(self, tx: Transaction) -> None:
        """Raises ConfigError if `is_another`."""
        if self.is_another(tx):
            raise ConfigError(f"nothing is written: {OF_ANOTHER_FEDERATION}")

    def problems(self, tx: Transaction) -> list[str]:
        """Says whether the logs are, wholly or in part, those of another federation."""
        if self._has_mixed_logs is None:
            self._has_mixed_logs = federation_id.are_mixed(tx.connection)
        if self._has_mixed_logs:
            return [OF_TWO_FEDERATIONS]
        return [OF_ANOTHER_FEDERATION] if self.is_another(tx) else []


# ---- forks


class ForkProblems(NamedTuple):
    """Says why this process cannot read or write a database that its parent has opened."""

    reading: Optional[str] = None
    writing: Optional[str] = None


def after_fork(engine: Engine, is_snapshot: bool) -> ForkProblems:
    """Returns what a child process must not do, before its first use of the engine."""
    if is_snapshot:
        problem = "a snapshot cannot be read after a fork; call Namespace.of_rucio() in the new process"
        return ForkProblems(problem, problem)
    if engine.dialect.name == "postgresql":  # the child opens connections of its own
        return ForkProblems()
    if not engines.is_in_memory(engine.url):
        return ForkProblems(AFTER_FORK, AFTER_FORK)
    problem = "after a fork, a namespace in memory is a copy; use threads, or PostgreSQL"
    was_in_use = isinstance(engine.pool, QueuePool) and engine.pool.checkedout() > 0  # by a thread that is gone
    return ForkProblems(problem if was_in_use else None, problem)


# ---- errors

_FOR_THE_OPERATOR = ("3D", "3F", "42", "XX")
"""The classes of PostgreSQL's errors that no retry fixes: a missing database, schema, table or
right, and damage."""
_FOR_THE_OPERATOR_IN_SQLITE = ("no such ", "malformed", "not a database", "readonly")


@contextmanager
def public_errors(engine: Engine, is_snapshot: bool = False) -> Iterator[None]:
    """Raises the errors of the database as TransportError, ConfigError or ValueError."""
    driver, handled = engine.dialect.loaded_dbapi, sys.exc_info()[1]
    try:
        yield
    except (SQLAlchemyError, driver.Error) as error:
        if (interruption := _interruption_behind(error, handled)) is not None:
            raise interruption from None
        cause = getattr(error, "orig", None) or error
        reason = " ".join(str(cause).split())
        if isinstance(cause, driver.DataError):
            raise ValueError(f"the database cannot hold this value: {reason}") from error
        failure = f"the database {engine.url} has failed: {reason}"
        if _needs_the_operator(cause):
            raise ConfigError(failure) from error
        advice = "take a new snapshot, as with Namespace.of_rucio()" if is_snapshot else "it is safe to repeat the call"
        raise TransportError(f"{failure}; {advice}") from error


def _interruption_behind(error: Optional[BaseException], handled: Optional[BaseException]) -> Optional[BaseException]:
    """Returns the Ctrl-C whose clean-up has failed with `error`. A loop that retries must not
    swallow it. `handled` is what the caller was handling before."""
    while error is not None and error is not handled:
        if isinstance(error, (KeyboardInterrupt, SystemExit)):
            return error
        error = error.__context__
    return None


def _needs_the_operator(cause: BaseException) -> bool:
    if (code := getattr(cause, "sqlstate", None)) is not None:
        return bool(code.startswith(_FOR_THE_OPERATOR))
    return type(cause).__module__ == "sqlite3" and any(phrase in str(cause) for phrase in _FOR_THE_OPERATOR_IN_SQLITE)
