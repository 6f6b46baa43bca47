"""Tests that `nsync bridge` installs, checks, repairs and removes nsync's tables and triggers on
both kinds of database, also if a DBA runs the SQL that it prints."""

from __future__ import annotations

import json
import os
import shutil
import sqlite3
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

import psycopg
import pytest
from sqlalchemy import make_url

from nsync.common.clocks import wall_ms
from nsync.rucio_access.host import engine
from nsync.rucio_access.host.engine import engine_problem
from nsync.rucio_bridge.capture import triggers
from nsync.store.peers import running_nodes
from nsync.store.peers.running_nodes import NodeRecord
from tests.support.databases.instances import Instance
from tests.support.databases.prepared import single_instance
from tests.support.fixed_keys import KEYS
from tests.support.nodes import run
from tests.support.programs.postgres import SCHEMA

pytestmark = pytest.mark.timeout(600)

OBJECTS = {
    "sqlite": "SELECT name FROM sqlite_master WHERE name LIKE 'nsync%'",
    "postgresql": (
        "SELECT relname FROM pg_class WHERE starts_with(relname, 'nsync') AND relkind <> 'i' UNION SELECT proname FROM"
        " pg_proc WHERE starts_with(proname, 'nsync') UNION SELECT tgname FROM pg_trigger WHERE starts_with(tgname,"
        " 'nsync')"
    ),
}
ALTERED = {
    "sqlite": (
        "DROP TRIGGER nsync_capture_dids_insert",
        "CREATE TRIGGER nsync_capture_dids_insert AFTER INSERT ON dids BEGIN SELECT 1; END",
    ),
    "postgresql": (
        (
            "CREATE OR REPLACE FUNCTION nsync_capture_dids_insert() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN"
            " NULL; END $$"
        ),
    ),
}


class Ran(NamedTuple):
    code: int
    out: str


class Desk:
    """Does what an operator, a DBA and users do to one Rucio database."""

    def __init__(self, instance: Instance, directory: Path) -> None:
        self.instance = instance
        self.name = instance.engine.dialect.name
        self.config = directory / "rucio.cfg"
        self.options = {
            "instance": "atlas",
            "key": f"{directory}/nsync.key",
            "listen": "127.0.0.1:1",
        }
        KEYS["atlas"].save(directory / "nsync.key")
        self._dids = 0

    def problems(self) -> dict[str, str]:
        """Returns what `nsync doctor` finds wrong with the database, by check."""
        found = json.loads(self.run("doctor", "--json", group=()).out)
        checks = ("database", "rucio_schema", "tables", "triggers")
        return {one["check"]: one["problem"] for one in found if one["problem"] and one["check"] in checks}

    def run(self, *arguments: str, group: tuple[str, ...] = ("bridge",)) -> Ran:
        url = unquote(self.instance.engine.url.render_as_string(hide_password=False))
        options = "\n".join(f"{name} = {value}" for name, value in self.options.items())
        schema = f"schema = {SCHEMA}\n" if self.name == "postgresql" else ""
        self.config.write_text(f"[database]\ndefault = {url}\n{schema}[nsync]\n{options}\n")
        environment = {**os.environ, "RUCIO_CONFIG": str(self.config)}
        done = run(["nsync", *group, *arguments], environment)
        return Ran(done.returncode, done.stdout if done.returncode in (0, 4) else done.stderr)

    def objects(self) -> set[str]:
        """Returns the names of all tables, triggers and functions of nsync in the database."""
        return {str(row[0]) for row in self.instance.query(OBJECTS[self.name])}

    def marks(self) -> list[str]:
        return [str(row[0]) for row in self.instance.query("SELECT reason FROM nsync_audit")]

    def as_dba(self, script: str) -> None:
        """Runs a script as a DBA does, with the tool psql if it is installed."""
        self.instance.engine.dispose()
        if self.name == "sqlite":
            with closing(sqlite3.connect(self.instance.engine.url.database or "")) as connection:
                connection.executescript(script)
            return
        url = make_url(self.instance.engine.url).set(drivername="postgresql").render_as_string(hide_password=False)
        psql = shutil.which("psql")
        if psql is None:
            with psycopg.connect(url, autocommit=True) as connection:
                connection.execute(script.encode())
            return
        done = subprocess.run(
            [psql, "-X", "-q", "-v", "ON_ERROR_STOP=1", url], input=script, capture_output=True, text=True, timeout=120
        )
        assert done.returncode == 0, done.stderr

    def rucio_writes(self) -> None:
        self._dids += 1
        self.instance.publish_dataset("atlas", f"w{self._dids}", files=1)


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.postgres)])
def desk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Desk]:
    with single_instance(request, request.param, tmp_path) as instance:
        instance.add_scope("atlas")
        yield Desk(instance, tmp_path)


def test_a_dba_installs_and_removes_by_what_is_printed(desk: Desk) -> None:
    before = desk.objects()
    removal = desk.run("remove", "--tables", "--dry-run")
    assert removal.code == 0
    assert desk.objects() == before
    desk.as_dba(removal.out)
    assert desk.objects() == set()
    desk.rucio_writes()
    installation = desk.run("install", "--dry-run")
    assert installation.code == 0
    assert desk.objects() == set()
    desk.as_dba(installation.out)
    assert (desk.objects() - before, before - desk.objects()) == (set(), set())
    assert desk.problems() == {}
    assert desk.marks() == ["triggers were installed"]
    assert desk.run("install", "--dry-run").out.strip() == "", "there is nothing left to do"
    desk.rucio_writes()
    assert desk.instance.query("SELECT count(*) FROM nsync_outbox") != [(0,)]


def test_a_second_installation_does_nothing_and_what_was_altered_is_repaired(desk: Desk) -> None:
    assert desk.run("install").code == 0
    before, marks = desk.objects(), desk.marks()
    again = json.loads(desk.run("install", "--json").out)
    assert again["tables_with_new_triggers"] == 0
    assert desk.objects() == before
    assert desk.marks() == marks
    with desk.instance.engine.begin() as connection:
        for statement in ALTERED[desk.name]:
            connection.exec_driver_sql(statement)
    assert "nsync_capture_dids_insert" in desk.problems()["triggers"]
    assert "nsync_capture_dids_insert" in desk.run("install", "--dry-run").out
    assert json.loads(desk.run("install", "--json").out)["tables_with_new_triggers"] == 1
    assert desk.problems() == {}
    assert desk.objects() == before
    assert desk.marks() == [*marks, "triggers were installed"], (
        "an audit must look for what the altered trigger has missed"
    )


def test_what_nsync_cannot_work_with_is_refused(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    with desk.instance.engine.connect() as connection:
        assert engine_problem(connection.engine) is None
    monkeypatch.setattr(engine, "OLDEST", 99)
    problem = engine_problem(desk.instance.engine)
    assert (problem is None) == (desk.name == "sqlite")
    assert problem is None or "needs 99 or newer" in problem
    desk.options["listen"] += "\n[common]\nmulti_vo = True"
    refused = desk.run("audit")
    assert refused.code == 1
    assert "several virtual organisations" in refused.out


def test_rucio_goes_on_without_triggers_and_without_tables(desk: Desk) -> None:
    removed = json.loads(desk.run("remove", "--yes", "--json").out)
    assert removed["triggers"] > 30
    assert {f"nsync_{table}" for table in ("outbox", "audit", "entry")} < desk.objects()
    desk.rucio_writes()
    assert desk.problems()
    assert desk.run("install").code == 0
    running_nodes.write(desk.instance.engine, NodeRecord(running_nodes.this_process(), wall_ms()))
    assert desk.run("remove", "--tables", "--yes").code == 1
    assert desk.problems() == {}, "it may be production"
    running_nodes.note_end(desk.instance.engine, wall_ms())
    assert desk.run("remove", "--tables", "--yes").code == 0
    assert desk.objects() == set()
    desk.rucio_writes()


def test_where_changes_are_polled_there_are_no_triggers(desk: Desk) -> None:
    desk.options["capture"] = "poll"
    assert desk.problems()["triggers"].endswith(
        "are installed, although [nsync] capture = poll needs none; run 'nsync bridge install'"
    )
    printed = desk.run("install", "--dry-run")
    assert printed.out.count("DROP ") >= len(triggers.CAPTURED)
    assert desk.run("install").code == 0
    assert desk.problems() == {}
    assert not {name for name in desk.objects() if name.startswith(triggers.PREFIX)}
    before = desk.instance.query("SELECT count(*) FROM nsync_outbox")
    desk.rucio_writes()
    assert desk.instance.query("SELECT count(*) FROM nsync_outbox") == before
    desk.options["capture"] = "triggers"
    assert desk.problems()
