"""Makes the PostgreSQL triggers that report changed rows of Rucio to nsync: one for each SQL
statement, not for each row (R7.1). `triggers` installs them.

Such a trigger sees all changed rows as a table. So a bulk load costs one INSERT … SELECT into the
outbox. `SET LOCAL nsync.origin = 'bridge'` excludes what the bridge writes itself. The triggers
send no notification, since that would serialise Rucio's commits.

A broken nsync never makes a write of Rucio fail. Each function catches its own errors, raises a
warning, and requests a full audit in nsync_audit if it can. Names include their schema, and the
functions have their own search_path and the rights of the user who installed them. So it does not
matter who writes into Rucio's tables.

For example, a user at atlas changes the metadata of a thousand shared files with one UPDATE. The
trigger fires once, and captures them all. An update of only their access times captures nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from hashlib import blake2b
from typing import NamedTuple

from sqlalchemy import Connection, text

from nsync.rucio_bridge.capture.captured_tables import RSE, CapturedTable
from nsync.store.sql import direct

_ORIGIN = "current_setting('nsync.origin', true) IS NOT DISTINCT FROM 'bridge'"
_UUIDS = ("id", "rse_id")
_JSON = ("meta",)
"""Columns of a type that cannot be compared."""

_TABLES = {
    "INSERT": "NEW TABLE AS changed",
    "DELETE": "OLD TABLE AS changed",
    "UPDATE": "OLD TABLE AS was NEW TABLE AS changed",
}

_SETTINGS = (
    "SET search_path = pg_catalog, pg_temp"
    " SET enable_seqscan = off SET enable_indexscan = on SET enable_hashagg = off SET jit = off"
)
"""The settings of each function. A session keeps the plan of its first call, so that plan must suit
one row and a million: no scan of a table that was small then, and no hash table or compilation for
as many rows as there were then."""

_BODY = """
BEGIN
  IF {origin} THEN RETURN NULL; END IF;
  FOR attempt IN 1..3 LOOP
    BEGIN
      IF attempt > 1 THEN
        {catch_up}
      END IF;
      {into};
      EXIT;
    EXCEPTION WHEN OTHERS THEN
      CONTINUE WHEN SQLSTATE = '23505' AND attempt < 3;
      RAISE WARNING 'nsync: a change of % was not captured: %', TG_RELID::regclass, SQLERRM
        USING HINT = 'nsync doctor; a full audit will find the change';
      BEGIN
        INSERT INTO {schema}.nsync_audit (reason) VALUES (left(TG_NAME || ': ' || SQLERRM, 1000));
      EXCEPTION WHEN OTHERS THEN
        RAISE WARNING 'nsync: there is no mark for a full audit: %', SQLERRM USING HINT = 'run: nsync bridge install';
      END;
      EXIT;
    END;
  END LOOP;
  RETURN NULL;
END"""
"""After a duplicate key the function advances the sequences, and tries again. Sequences restart
when a database is moved by logical replication, and no node may have noticed it yet
(`store.sql.sequences`)."""
_CATCH_UP = "PERFORM setval('{table}_id_seq', greatest((SELECT max(id) FROM {table}), nextval('{table}_id_seq')));"


class Trigger(NamedTuple):
    """Holds the statements that make a trigger, and the text by which the database knows it."""

    name: str
    table: str
    statements: Sequence[str]
    text: str

    def statement_for(self, partition: str) -> str:
        """Returns the statement that gives a partition of its table the same trigger."""
        when, _, on_table = self.statements[-1].partition(" ON ")
        rest = on_table.partition(f".{self.table} ")[2]
        return f"{when.replace('CREATE', 'CREATE OR REPLACE', 1)} ON {partition} {rest}"


def schema_of(connection: Connection) -> str:
    """Returns the schema of the tables of nsync and Rucio, quoted for SQL: the first one that this
    connection searches."""
    return str(connection.execute(text("SELECT quote_ident(current_schema())")).scalar_one())


def wanted(schema: str, prefix: str, captured: Sequence[CapturedTable]) -> Iterator[Trigger]:
    """Yields all triggers, each with its function. After a TRUNCATE an audit finds the changes."""
    for table in captured:
        for event in table.events:
            yield _trigger(schema, prefix, table, event, f" REFERENCING {_TABLES[event]}", _into(schema, table, event))
        emptied = f"INSERT INTO {schema}.nsync_audit (reason) VALUES ('{table.table} was emptied by TRUNCATE')"
        yield _trigger(schema, prefix, table, "TRUNCATE", "", emptied)


def _trigger(schema: str, prefix: str, table: CapturedTable, event: str, referencing: str, into: str) -> Trigger:
    name = f"{prefix}{table.table}_{event.lower()}"
    make = (
        f"CREATE TRIGGER {name} AFTER {event} ON {schema}.{table.table}{referencing} "
        f"FOR EACH STATEMENT EXECUTE FUNCTION {schema}.{name}()"
    )
    catch_up = " ".join(_CATCH_UP.format(table=f"{schema}.{ours}") for ours in ("nsync_outbox", "nsync_audit"))
    body = _BODY.format(schema=schema, origin=_ORIGIN, into=into, catch_up=catch_up)
    # PostgreSQL keeps only the text of the function, so that holds a hash of all the rest.
    body += f"\n-- {blake2b((make + _SETTINGS + body).encode(), digest_size=8).hexdigest()}\n"
    function = (
        f"CREATE FUNCTION {schema}.{name}() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER "
        f"{_SETTINGS} AS $nsync${body}$nsync$"
    )
    return Trigger(name, table.table, (function, make), body)


def _into(schema: str, table: CapturedTable, event: str) -> str:
    """Returns the INSERT into the outbox. After an update, a row is captured if no row had the same
    shared columns before. The outbox has the name of a row in its columns a, b, c and d."""
    values = ", ".join(f"replace(r.{name}::text, '-', '')" if name in _UUIDS else f"r.{name}" for name in table.names)
    into = f"INSERT INTO {schema}.nsync_outbox (kind, {', '.join('abcd'[: len(table.names)])})"
    where = table.shared.format(row="r", schema=f"{schema}.")
    # Several rows can name one RSE, as its protocols do. The other kinds need no DISTINCT.
    select = "SELECT DISTINCT" if table.kind == RSE else "SELECT"
    return f"{into} {select} '{table.kind}', {values} FROM {_source(table, event)} r WHERE {where}"


def _source(table: CapturedTable, event: str) -> str:
    """Returns the SQL for the changed rows. After an update, these are the rows in which a shared
    column or the result of `table.condition` has changed."""
    if event != "UPDATE":
        return "changed"
    columns = ", ".join((*table.names, *(f"{c}::text" if c in _JSON else c for c in table.columns)))
    if table.condition:
        now, before = (table.condition.format(row=rows) for rows in ("changed", "was"))
        return f"(SELECT {columns}, {now} FROM changed EXCEPT SELECT {columns}, {before} FROM was)"
    return f"(SELECT {columns} FROM changed EXCEPT SELECT {columns} FROM was)"


def installed(connection: Connection, prefix: str) -> Mapping[str, str]:
    """Returns the texts of the functions whose names begin with `prefix`, by name. The text is
    empty if no trigger of the table itself calls the function, or if that trigger does not fire in
    ordinary sessions, for which `tgenabled` must be O (origin) or A (always)."""
    is_called = (
        "EXISTS (SELECT 1 FROM pg_trigger t JOIN pg_class c ON c.oid = t.tgrelid WHERE t.tgfoid = p.oid"
        " AND t.tgenabled IN ('O', 'A') AND regexp_replace(p.proname, '_[a-z]+$', '') = :prefix || c.relname)"
    )
    query = text(
        f"""
        SELECT p.proname, CASE WHEN {is_called} THEN p.prosrc ELSE '' END
        FROM pg_proc p
        JOIN pg_namespace n ON n.oid = p.pronamespace
        WHERE starts_with(p.proname, :prefix) AND n.nspname = current_schema()
        ORDER BY 1
        """
    )
    return {name: source for name, source in connection.execute(query, {"prefix": prefix})}


def removal(connection: Connection, name: str) -> str:
    """Returns the SQL that drops a trigger with its function."""
    return f"DROP FUNCTION {schema_of(connection)}.{name}() CASCADE"


@contextmanager
def not_captured(connection: Connection) -> Iterator[None]:
    """Lets the triggers ignore what this connection writes. An error ends the transaction and this
    setting with it."""
    direct.run(connection, "SET LOCAL nsync.origin = 'bridge'")
    yield
    direct.run(connection, "SET LOCAL nsync.origin = ''")
