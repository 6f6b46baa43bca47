"""Compares the pages for the DBA with a real installation, and with the source."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from rucio.common.types import InternalAccount, InternalScope
from rucio.core import did, opendata
from rucio.db.sqla import models
from sqlalchemy import Connection, text

from nsync.rucio_access.host import engine, schema_version
from nsync.rucio_access.tables.distances import connect_rses
from nsync.rucio_bridge.capture import triggers
from nsync.rucio_bridge.operations import BroughtData
from nsync.store import migrations
from nsync.store.sql import lock_waits, stand_alone, transactions
from tests.support.databases.instances import Instance, cycle, everything, settle
from tests.support.databases.prepared import POSTGRESQL, copied, single_instance
from tests.support.documentation import ROOT
from tests.support.programs.postgres import Server

PAGES = ("docs/operator/footprint.md", "docs/reference/database.md")
PAGE = "\n".join((ROOT / page).read_text(encoding="utf-8") for page in PAGES)
PROSE = " ".join(PAGE.split())

OTHER_DATABASES = ("testbed", "follower", "sidecar")
"""The folders whose code does not work on the database of a full member."""


def rows_of(first_heading: str) -> list[list[str]]:
    """Returns the cells of the page's table whose first column has this heading."""
    table = PAGE[PAGE.index(f"| {first_heading} |") :].partition("\n\n")[0]
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()[2:]]


def names_in(passage: str) -> set[str]:
    return set(re.findall(r"`([\w.]+)`", passage))


@pytest.fixture
def atlas(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Instance]:
    with single_instance(request, POSTGRESQL, tmp_path) as made:
        yield made


# ---- what it adds

OBJECTS = """
    SELECT CASE relkind WHEN 'r' THEN 'tables' WHEN 'S' THEN 'sequences' WHEN 'v' THEN 'views' ELSE 'others' END
    FROM pg_class WHERE starts_with(relname, 'nsync_') AND relkind <> 'i'
    UNION ALL SELECT 'triggers' FROM pg_trigger WHERE NOT tgisinternal
    UNION ALL SELECT 'functions' FROM pg_proc WHERE starts_with(proname, 'nsync_')
    UNION ALL SELECT 'extensions' FROM pg_extension WHERE extname <> 'plpgsql'
    UNION ALL SELECT 'foreign keys' FROM pg_constraint JOIN pg_class t ON t.oid IN (conrelid, confrelid)
    WHERE contype = 'f' AND starts_with(t.relname, 'nsync_')"""


def objects_at(instance: Instance) -> dict[str, int]:
    return dict(instance.query(f"SELECT kind, count(*) FROM ({OBJECTS}) o (kind) GROUP BY kind"))


def locks_on_rucio(connection: Connection) -> set[str]:
    """Returns the modes in which this transaction has locked tables of Rucio."""
    query = """
        SELECT mode FROM pg_locks JOIN pg_class t ON t.oid = relation
        WHERE pid = pg_backend_pid() AND t.relnamespace = current_schema()::regnamespace
        AND t.relkind = 'r' AND NOT starts_with(t.relname, 'nsync_')"""
    return set(connection.execute(text(query)).scalars())


@pytest.mark.postgres
def test_the_objects_and_triggers_are_those_of_an_installation(atlas: Instance) -> None:
    assert objects_at(atlas) == {kind: int(count) for kind, count, _ in rows_of("object")}

    listed = set()
    for tables, events, _ in rows_of("triggers on"):
        listed.update((table, event) for table in names_in(tables) for event in events.split(", "))
    installed = atlas.query(
        "SELECT relname, substring(pg_get_triggerdef(t.oid) FROM 'AFTER (\\w+) ON')"
        " FROM pg_trigger t JOIN pg_class c ON c.oid = tgrelid WHERE NOT tgisinternal"
    )
    assert set(installed) == listed


@pytest.mark.postgres
def test_only_triggers_lock_rucios_tables_and_a_removal_leaves_no_object(atlas: Instance) -> None:
    with atlas.engine.begin() as connection:
        triggers.remove(connection)
        assert locks_on_rucio(connection) == {"AccessExclusiveLock"}
    migrations.drop(atlas.engine)
    assert objects_at(atlas) == {}

    with atlas.engine.begin() as connection:
        migrations._migrate(connection)
        assert locks_on_rucio(connection) == set()  # so no column or index of Rucio has changed
        triggers.install(connection)
        assert locks_on_rucio(connection) == {"ShareRowExclusiveLock"}


LOAD_INTO_RUCIO = """
import sys, flask
from rucio.core import permission
from rucio.web.rest.flaskapi.v1 import dids, opendata, opendata_public, replicas, rules

def contents():
    modules = {name: module for name, module in sys.modules.items() if name.startswith("rucio.")}
    found = {(name, key): value for name, module in modules.items() for key, value in vars(module).items()}
    return {**found, (permission.__name__, "permission"): permission.permission_modules["def"]}

def changed(before):
    after = contents()
    return [place for place in before if after[place] is not before[place]]

at_first = contents()
from nsync.web import replacements, routes
app = flask.Flask("rucio")
app.register_blueprint(routes.blueprint())
assert changed(at_first) == [], changed(at_first)
replacements.install()
assert len(changed(at_first)) > 20
installed = contents()
replacements.install()
assert changed(installed) == [], changed(installed)
print(len(app.before_request_funcs[None] + app.after_request_funcs[None] + app.teardown_request_funcs[None]))
"""
"""Fails if anything but the table replaces a value in Rucio's modules, or if the table does so
twice. Prints the number of hooks on each request."""


@pytest.mark.long
def test_the_server_gets_the_hooks_of_the_page_and_only_the_replacements_of_the_table(template_database: Path) -> None:
    done = subprocess.run([sys.executable, "-c", LOAD_INTO_RUCIO], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert f"adds {done.stdout.strip()} hooks" in " ".join(change for change, _, _ in rows_of("nsync"))


# ---- what it writes


def test_each_table_that_the_source_names_is_on_the_page() -> None:
    """If this fails, say on the page whether nsync writes the new table, or only reads it."""
    named = set(schema_version.needed_columns())
    source = ROOT / "src/nsync"
    for path in source.rglob("*.py"):
        if set(path.relative_to(source).parts).isdisjoint(OTHER_DATABASES):
            for model in re.findall(r"\bmodels\.([A-Z]\w*[a-z]\w*|RSE)\b", path.read_text(encoding="utf-8")):
                named.add(getattr(models, model).__tablename__)
    section = PAGE.partition("## What it writes")[2].partition("\n#")[0]
    assert named - names_in(section) == set()


@pytest.mark.postgres
def test_foreign_data_change_only_the_listed_tables_and_send_one_kind_of_message(
    atlas: Instance, postgres_server: Server, rucio_on_postgres: str, tmp_path: Path
) -> None:
    with copied(postgres_server, rucio_on_postgres, tmp_path, "cms", ["cms"]) as cms:
        before = everything(cms)
        atlas.add_scope("atlas")
        for _ in cycle(atlas, "atlas", 1):
            settle([atlas, cms])
        changed = {table for table, rows in everything(cms).items() if rows != before[table]}
        changed_in_rucio = {table for table in changed if not table.startswith("nsync_")}
        assert {"dids", "replicas"} <= changed_in_rucio <= names_in(" ".join(rows_of("task")[0]))
        assert cms.query("SELECT DISTINCT event_type FROM messages") == [("NSYNC_CHANGESET",)]
        assert cms.query("SELECT name FROM dids WHERE is_new") == []
    skipped = names_in(" ".join(action for action, _, _ in rows_of("Rucio would")))
    assert {event for (event,) in atlas.query("SELECT event_type FROM messages")} <= skipped


@pytest.mark.postgres
@pytest.mark.parametrize("is_counted", [pytest.param(False, marks=pytest.mark.long), True])
def test_a_removal_leaves_rows_in_just_the_listed_tables_and_changes_no_older_row(
    atlas: Instance, postgres_server: Server, rucio_on_postgres: str, tmp_path: Path, is_counted: bool
) -> None:
    with copied(postgres_server, rucio_on_postgres, tmp_path, "cms", ["cms"]) as cms:
        cms.add_scope("cms")
        cms.publish_dataset("cms", "own")
        cms.run_abacus()
        before = everything(cms)
        atlas.add_scope("atlas")
        atlas.add_files("atlas", ["a.zip"])
        with atlas.session() as session:
            scope = InternalScope("atlas")
            inner = {"scope": scope, "name": "inner", "bytes": 1, "adler32": "00000001"}
            did.attach_dids(scope, "a.zip", [inner], InternalAccount("root"), session=session)
            did.set_metadata(scope, "a.zip", "colour", "red", session=session)
        for _ in cycle(atlas, "atlas", 1):
            with atlas.session() as session:
                opendata.update_opendata_did(scope=scope, name="public1", meta={"title": "One"}, session=session)
            settle([atlas, cms])
        with cms.session() as session:
            connect_rses(session, "https://fts.invalid", 1, None)
        if is_counted:
            cms.run_abacus()

        triggers.remove_live(cms.engine)
        BroughtData(cms.bridge.database).remove()
        migrations.drop(cms.engine)

        after = everything(cms)
        listed = names_in(" ".join(what for what, _ in rows_of("what stays, even with `--data`")))
        assert {table for table in after if after[table] != before[table]} == listed
        assert [row for table in after for row in before[table] if row not in after[table]] == []
        assert cms.query("SELECT rse FROM rses WHERE deleted") == [("ATLAS_DISK",)]
        cms.run_abacus()
        assert cms.query("SELECT used, files FROM rse_usage JOIN rses ON id = rse_id WHERE deleted") == [(0, 0)]


# ---- locks and connections

NODE_CONNECTIONS = engine.NODE_POOL["pool_size"] + 1  # the writer has a session of its own


@pytest.mark.parametrize(
    "passage",
    [
        f"only {lock_waits.WRITER_WAIT_MS} ms",
        f"waits {lock_waits.READER_WAIT_MS} ms",
        f"fails after {lock_waits.PATIENCE_S:.0f} s",
        f"up to {triggers.LOCK_WAIT_MS_MAX // 1000} s",
        f"rows for {lock_waits.LONG_WAIT_S:.0f} s",
        f"up to {stand_alone.WRITE_LOCK_WAIT_S_MAX:.0f} s",
        f"session after {transactions.IDLE_TRANSACTION_S_MAX} s",
        f"| {NODE_CONNECTIONS + engine.NODE_POOL['max_overflow']} | {NODE_CONNECTIONS} |",
        f"{engine.SERVER_CONNECTIONS_MAX} for uploads | {2 * engine.SERVER_CONNECTIONS_MAX} |",
    ],
)
def test_the_limits_are_those_of_the_source(passage: str) -> None:
    assert passage in PROSE
