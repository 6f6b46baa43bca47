"""Makes the triggers that put the names of changed rows into the outbox, within Rucio's own
transaction (R7.1).

SQLite has a trigger for each row, PostgreSQL one for each statement (`triggers_postgresql`). On
SQLite a trigger cannot catch an error. If the outbox is missing, Rucio's own write fails, so the
triggers must be dropped before nsync's tables.

A trigger is recognised by its text, which tells those of an older nsync from the present ones.
Whoever makes a trigger requests a full audit in the same transaction: it finds what changed while
there was no trigger.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Optional

from sqlalchemy import Connection, Engine, delete, func, insert, select, text
from sqlalchemy.exc import OperationalError

from nsync.errors import ConfigError
from nsync.rucio_bridge.capture import audit, partitions, triggers_postgresql
from nsync.rucio_bridge.capture.captured_tables import CAPTURED as CAPTURED
from nsync.rucio_bridge.capture.captured_tables import CapturedTable
from nsync.rucio_bridge.capture.triggers_postgresql import Trigger
from nsync.store import schema
from nsync.store.sql.transactions import writing

PREFIX = "nsync_capture_"

LOCK_WAIT_MS_MAX = 2000
"""How long PostgreSQL may wait for a table whose trigger is made or dropped. Rucio's own
writers queue behind it."""
TRIES_MAX = 30

_LOCKED = ("55P03", "40P01")
"""The SQLSTATEs lock_not_available and deadlock_detected."""


def wanted(connection: Connection) -> list[Trigger]:
    """Returns the triggers that this version of nsync needs in this database."""
    if _dialect(connection) == "postgresql":
        return list(triggers_postgresql.wanted(triggers_postgresql.schema_of(connection), PREFIX, CAPTURED))
    return [_trigger(table, event) for table in CAPTURED for event in table.events]


def _trigger(table: CapturedTable, event: str) -> Trigger:
    """Returns the trigger for SQLite that captures one kind of statement on a table."""
    row = "OLD" if event == "DELETE" else "NEW"
    when = table.shared.format(row=row, schema="")
    if event == "UPDATE":
        changes = [f"OLD.{column} IS NOT NEW.{column}" for column in table.columns]
        if table.condition:
            changes.append(f"{table.condition.format(row='OLD')} <> {table.condition.format(row='NEW')}")
        when = f"({' OR '.join(changes)}) AND {when}"
    of = f" OF {', '.join(table.columns)}" if event == "UPDATE" and not table.condition else ""
    into = ", ".join("abcd"[: len(table.names)])
    values = ", ".join(f"{row}.{name}" for name in table.names)
    name = f"{PREFIX}{table.table}_{event.lower()}"
    sql = (
        f"CREATE TRIGGER {name} AFTER {event}{of} ON {table.table} WHEN {when} "
        f"BEGIN INSERT INTO nsync_outbox (kind, {into}) VALUES ('{table.kind}', {values}); END"
    )
    return Trigger(name, table.table, (sql,), sql)


# ---- what is there


def installed(connection: Connection) -> Mapping[str, str]:
    """Returns the texts of nsync's triggers in this database, by name. The text of a trigger that
    is switched off is empty."""
    if connection.dialect.name == "postgresql":
        return triggers_postgresql.installed(connection, PREFIX)
    query = text("SELECT name, sql FROM sqlite_master WHERE type = 'trigger' AND name LIKE :prefix ORDER BY name")
    return {name: sql for name, sql in connection.execute(query, {"prefix": PREFIX + "%"})}


def partitions_without(connection: Connection) -> list[str]:
    """Returns the names of the partitions that lack a needed trigger."""
    lacking = partitions.installation(connection, wanted(connection))
    return sorted({partition for partition, _ in lacking})


def missing(connection: Connection) -> list[str]:
    """Returns the names of needed triggers that are missing or switched off."""
    there = installed(connection)
    return sorted(trigger.name for trigger in wanted(connection) if not there.get(trigger.name))


def outdated(connection: Connection) -> list[str]:
    """Returns the names of active triggers that differ from those of this version of nsync."""
    texts = {trigger.name: trigger.text for trigger in wanted(connection)}
    return sorted(name for name, found in installed(connection).items() if found and texts.get(name) != found)


# ---- making and dropping them


def installation(connection: Connection, capturing: bool = True) -> dict[str, list[str]]:
    """Returns the SQL that brings the triggers up to date, by table. The table "" has what drops
    the triggers that are no longer needed. If polls capture, these are all."""
    present = installed(connection)
    needed = wanted(connection) if capturing else []
    needed_names = {trigger.name for trigger in needed}
    sql = {"": [_drop(connection, name) for name in present if name not in needed_names]}

    renewed = [trigger for trigger in needed if present.get(trigger.name) != trigger.text]
    for trigger in renewed:
        statements = sql.setdefault(trigger.table, [])
        if trigger.name in present:
            # Dropping comes first: it needs the stronger lock, and to wait for that with the weaker
            # one could deadlock.
            statements.insert(0, _drop(connection, trigger.name))
        statements += trigger.statements

    # After their tables, since a partition's trigger calls the function that is made there.
    for partition, statement in partitions.installation(connection, needed, {trigger.name for trigger in renewed}):
        sql.setdefault(partition, []).append(statement)
    return {table: statements for table, statements in sql.items() if statements}


def removal(connection: Connection) -> list[str]:
    """Returns the SQL that drops the triggers."""
    return [_drop(connection, name) for name in installed(connection)]


def install(connection: Connection) -> None:
    """Brings the triggers up to date in one transaction, and requests a full audit.

    The audit publishes only what differs from the catalogue. So this is right for a first
    installation, after a time without triggers, and also when nothing has changed.
    """
    for statements in installation(connection).values():
        _execute(connection, statements)
    audit.request(connection, "triggers were installed")


def install_at(connection: Connection, table: str) -> None:
    """Brings the triggers of one table up to date, within a transaction of the bridge."""
    _execute(connection, installation(connection).get(table, ()))


def remove(connection: Connection) -> None:
    """Drops the triggers in one transaction."""
    _execute(connection, removal(connection))


def install_live(engine: Engine, capturing: bool = True) -> int:
    """Brings the triggers up to date while Rucio is running. Returns how many tables got new
    triggers.

    Each table has a short transaction of its own, so nobody waits long, or for two tables.
    """
    with engine.connect() as connection:
        tables = installation(connection, capturing)
    obsolete = [[statement] for statement in tables.get("", ())]  # they are on several tables
    for statements in (*obsolete, *(statements for table, statements in tables.items() if table)):
        _in_turn(engine, statements, "triggers were installed")
    return len(tables)


def remove_live(engine: Engine) -> int:
    """Drops the triggers while Rucio is running. Returns how many there were."""
    with engine.connect() as connection:
        statements = removal(connection)
    for statement in statements:
        _in_turn(engine, [statement], None)
    return len(statements)


def _in_turn(engine: Engine, statements: Sequence[str], reason: Optional[str]) -> None:
    """Runs `statements` in a transaction that gives way to Rucio's transactions and then tries
    again. Raises OperationalError after TRIES_MAX."""
    for tries_left in reversed(range(TRIES_MAX)):
        try:
            with writing(engine) as connection:
                if connection.dialect.name == "postgresql":
                    connection.exec_driver_sql(f"SET LOCAL lock_timeout = {LOCK_WAIT_MS_MAX}")
                _execute(connection, statements)
                if reason is not None:
                    audit.request(connection, reason)
            return
        except OperationalError as error:
            if not tries_left or getattr(error.orig, "sqlstate", None) not in _LOCKED:
                raise
            time.sleep(LOCK_WAIT_MS_MAX / 1000)


def _execute(connection: Connection, statements: Sequence[str]) -> None:
    for statement in statements:
        connection.exec_driver_sql(statement, execution_options={"no_parameters": True})


def _drop(connection: Connection, name: str) -> str:
    return (
        triggers_postgresql.removal(connection, name)
        if connection.dialect.name == "postgresql"
        else f"DROP TRIGGER {name}"
    )


# ---- what is captured


@contextmanager
def not_captured(connection: Connection) -> Iterator[None]:
    """Lets the triggers ignore what this connection writes. On SQLite nobody else can write in the
    meantime."""
    if connection.dialect.name == "postgresql":
        with triggers_postgresql.not_captured(connection):
            yield
        return
    last = connection.execute(select(func.max(schema.outbox.c.id))).scalar() or 0
    yield
    connection.execute(delete(schema.outbox).where(schema.outbox.c.id > last))


def share(connection: Connection, scopes: set[str]) -> None:
    """Makes `scopes` the shared scopes. An audit publishes what a newly shared scope
    contains already."""
    shared = set(connection.execute(select(schema.shared_scope.c.scope)).scalars())
    for scope in sorted(shared - scopes):
        connection.execute(delete(schema.shared_scope).where(schema.shared_scope.c.scope == scope))
    for scope in sorted(scopes - shared):
        connection.execute(insert(schema.shared_scope).values(scope=scope))
        audit.request(connection, f"scope {scope} is shared", scope)


def _dialect(connection: Connection) -> str:
    if connection.dialect.name not in ("sqlite", "postgresql"):
        raise ConfigError(
            f"nsync cannot capture changes on {connection.dialect.name}; it works with Rucio on SQLite and PostgreSQL"
        )
    return connection.dialect.name
