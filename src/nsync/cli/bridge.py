"""`nsync bridge`: manages the nsync tables and triggers in a Rucio database.

What needs Rucio is imported when a command runs. Rucio reads its configuration at import, and
`--help` needs none.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import click

from nsync.cli.options import json_option, yes_option
from nsync.cli.output import as_json, fail, settings_in_force
from nsync.clocks import wall_ms
from nsync.rucio_bridge.capture import audit as audits
from nsync.rucio_bridge.capture import triggers
from nsync.rucio_bridge.host.schema_version import unknown_schema
from nsync.store import migrations
from nsync.store.migrations import rights
from nsync.store.peers import running_nodes
from nsync.store.sql.transactions import writing

if TYPE_CHECKING:
    from sqlalchemy import Connection, Engine

    from nsync.rucio_bridge.operations.foreign_data import Removed

_FOR_A_DBA = """\
-- Run this on the database {database}, as the role that owns Rucio's tables in the schema {schema}. The role of
-- [database] default ({role}) needs to own nothing: the GRANTs give it what it needs.
-- The functions run with the rights of whoever makes them (SECURITY DEFINER), so other roles that write Rucio's tables
-- need no right on nsync's. CREATE TRIGGER waits for the transactions that write its table, and later ones wait for it.
-- Keep that short: run one table at a time, with SET lock_timeout = '2s' and another try, as 'nsync bridge install'
-- does by itself.
"""


@click.group()
def bridge() -> None:
    """Install the nsync tables and triggers in a Rucio database."""


@bridge.command()
@click.option("--dry-run", is_flag=True, help="Print the SQL for this database, and change nothing.")
@json_option()
def install(dry_run: bool, json_: bool) -> None:
    """Create or update the nsync tables and triggers.

    The tables are called nsync_*, and have a version table of their own. With [nsync] capture =
    poll there are no triggers, and existing ones are dropped. Rucio's own tables and migrations are
    not changed. After triggers were created or dropped, the node checks once everything that may be
    shared.

    Exit codes: 0 done, 1 failed.
    """
    from nsync.node import config
    from nsync.rucio_bridge.host.engine import get_engine

    engine = get_engine()
    with engine.connect() as connection:
        reason = unknown_schema(connection)
        if reason is not None:
            fail(reason)
        if dry_run:
            _print_sql(_installation(connection, config.is_polled()), json_)
            return
    migrations.upgrade(engine)
    with engine.connect() as connection:
        migrations.require_current(connection)  # tables that somebody else has made may lack their GRANTs
    made = triggers.install_live(engine, not config.is_polled())
    url = engine.url.render_as_string()
    if json_:
        as_json({"database": url, "tables_with_new_triggers": made})
    else:
        click.echo(f"nsync is installed in {url}")


def _installation(connection: Connection, polls: bool) -> list[str]:
    """Returns the script that brings tables, rights and triggers up to date, if they are not."""
    lacking, tables = rights.lacking(connection), triggers.installation(connection, not polls)
    sql = ["" if migrations.VERSION_TABLE in lacking else migrations.upgrade_sql(connection).strip()]
    if lacking or sql[0]:
        sql += [f"{statement};" for statement in rights.grants(connection)]
    for statements in tables.values():
        sql += ["BEGIN;", *(f"{statement};" for statement in statements), "COMMIT;"]
    if tables:
        sql += [f"{statement};" for statement in audits.request_sql("triggers were installed")]
    return [_dba_comment(connection), *filter(None, sql)] if any(sql) else []


def _dba_comment(connection: Connection) -> str:
    if connection.dialect.name != "postgresql":
        return ""
    database, role, schema = connection.exec_driver_sql(
        "SELECT current_database(), current_user, quote_ident(current_schema())"
    ).one()
    return _FOR_A_DBA.format(database=database, role=role, schema=schema) + f"SET search_path = {schema};"


def _print_sql(sql: list[str], json_: bool) -> None:
    if json_:
        as_json({"sql": sql})
    else:
        click.echo("\n".join(filter(None, sql)))


@bridge.command()
@json_option()
def audit(json_: bool) -> None:
    """Let the node check all data that may be shared.

    The node publishes what differs from the catalogue. Use this after the database was changed
    without triggers: it was restored, loaded or repaired by hand. The running node begins at once,
    and does it in parts. Exit codes: 0 asked for, 1 failed.
    """
    from nsync.rucio_bridge.host.engine import get_engine

    with writing(get_engine()) as connection:
        migrations.require_current(connection)
        audits.request(connection, "asked for by an operator")
    if json_:
        as_json({"asked": True})
    else:
        click.echo("the node checks everything that may be shared")


@bridge.command()
@json_option()
def rebuild(json_: bool) -> None:
    """Derive the catalogue again from the logs.

    Rows that differ are written. This is needed when a new nsync has other rules. The node says so,
    and applies nothing until then. Rucio's own writers wait meanwhile: for about 1 s for each 10000
    files. Exit codes: 0 done, 1 failed.
    """
    settings = settings_in_force()
    from nsync.node.node import bridge_of

    here, now_ms = bridge_of(settings), wall_ms()
    if (clock := here.publisher.held_back) is not None:
        fail(f"nothing is rebuilt: {clock}")  # local changes are published first, and need the right time
    moved = here.rebuild(now_ms)
    if json_:
        as_json({"changed": moved})
    else:
        click.echo(f"the catalogue was derived again: {moved} entries have changed")


@bridge.command()
@click.option(
    "--tables",
    is_flag=True,
    help="Also drop the nsync tables, with the logs, the catalogue and all that is not published yet.",
)
@click.option("--data", is_flag=True, help="Also remove what nsync brought from other organisations.")
@click.option("--dry-run", is_flag=True, help="Print the SQL for this database, and change nothing.")
@yes_option()
@json_option()
def remove(tables: bool, data: bool, dry_run: bool, yes: bool, json_: bool) -> None:
    """Drop the triggers, and the tables and the data on request.

    Then Rucio works as before the installation. The nsync tables stay, and a later 'install'
    captures changes again. With --tables they are dropped too. Rucio's rows stay as they are,
    unless --data is given: then the DIDs and replicas of other organisations go, except what local
    rules or users hold. If the command is interrupted, run it again. Stop the node first. Exit
    codes: 0 done, 1 failed.
    """
    if data and dry_run:
        raise click.UsageError(
            "--dry-run prints SQL, and --data needs more than that. Let the owner of the tables run the SQL of"
            " 'nsync bridge remove --dry-run', then run 'nsync bridge remove --data', and give --tables last"
        )
    from nsync.rucio_bridge.host.engine import any_engine

    engine = any_engine()
    if dry_run:
        with engine.connect() as connection:
            sql = [*triggers.removal(connection), *(migrations.removal(connection) if tables else [])]
            _print_sql([_dba_comment(connection), *(f"{statement};" for statement in sql)], json_)
        return
    question = "Stop capturing changes of this Rucio? The namespace keeps what was published."
    if tables:
        question = (
            "Stop capturing, and drop all nsync tables, with the logs of this instance and of others? Afterwards only"
            " peers have these logs."
        )
    if data:
        _require_no_node(engine)
        question += " The DIDs and replicas of other organisations are removed from this Rucio."
    if not yes:
        click.confirm(question, abort=True)
    dropped = triggers.remove_live(engine)
    found = _remove_data() if data else None
    if tables:
        migrations.drop(engine)
    if json_:
        counts = {} if found is None else {"removed": found.removed, "left": found.left}
        as_json({"triggers": dropped, "tables": tables, **counts})
        return
    if found is not None:
        click.echo(f"removed: {_counts(found.removed) or 'nothing'}")
        for holder, count in sorted(found.left.items()):
            click.echo(f"left: {count} DIDs, since local {holder} hold them")
    click.echo("the triggers and the nsync tables are removed" if tables else "the triggers are removed")


def _require_no_node(engine: Engine) -> None:
    """Ends the command if a node runs. It would bring the data again."""
    with engine.connect() as connection:
        migrations.require_current(connection)
        if any(node.runs(wall_ms()) for node in running_nodes.load(connection)):
            fail("a node runs on this database; stop it first, since it would bring the data again")


def _remove_data() -> Removed:
    settings = settings_in_force()
    from nsync.node.node import bridge_of
    from nsync.rucio_bridge.operations.foreign_data import BroughtData

    return BroughtData(bridge_of(settings).database).remove()


def _counts(found: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {what}" for what, count in sorted(found.items()) if count)
