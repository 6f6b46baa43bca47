"""Tests that tables from before 0.2.0 are refused beside Rucio, and that the steps in the message
keep Rucio's rows and publish them anew."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from nsync.store import migrations
from tests.support import released
from tests.support.databases.instances import everything
from tests.support.new_members import NewMember
from tests.support.nodes import LOOPBACK
from tests.support.programs.postgres import SCHEMA
from tests.support.waiting import wait_until

FILL = """
import sys
from pathlib import Path
from sqlalchemy import create_engine
from sqlalchemy.dialects import registry
from nsync.rucio_bridge import triggers
from nsync.store import migrations
from nsync.store.database import writing
from tests.support.grown import GROWN, grow
from tests.support.federation import KEYS
from tests.support import rucio_postgres

registry.register("sqlite.nsync", "nsync.rucio_bridge.dialect", "NsyncSQLiteDialect")
made = []
for name, url, home in zip(GROWN, sys.argv[1::2], sys.argv[2::2]):
    if url.startswith("sqlite"):
        rucio_postgres.engine_of = create_engine
    engine = create_engine(url)
    migrations.upgrade(engine)
    with writing(engine) as connection:
        triggers.install(connection)
    made.append(rucio_postgres.PostgresInstance(url, name, GROWN[name]))
    KEYS[name].save(Path(home, "old.key"))
grow(*made)
"""
"""Lets atlas and cms share data of every kind, with the old nsync."""


@pytest.fixture(params=["sqlite", "postgresql"])
def members(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[list[NewMember]]:
    """Provides atlas and cms with the tables, triggers, key and options of the old nsync."""
    with ExitStack() as opened:
        made, arguments = [], []
        for name in ("atlas", "cms"):
            if request.param == "sqlite":
                one, options = NewMember(tmp_path, name, request.getfixturevalue("template_database")), ""
            else:
                database = request.getfixturevalue("postgres_server").database
                url = opened.enter_context(database(request.getfixturevalue("rucio_on_postgres")))
                one, options = NewMember(tmp_path, name, url=url), f"&options=-csearch_path={SCHEMA},public"
            opened.callback(end, one)
            released.remove_nsync(one.engine)
            with one.config.open("a", encoding="utf-8") as config:  # [nsync] is its last section
                config.write(f"instance = {name}\nkey = {one.home}/old.key\ncharter = {one.home}/charter.json\n")
                config.write(f"shared_scopes = {name}\n")
            made.append(one)
            arguments += [one.database + options, one.home]
        released.python(released.UNRELEASED, FILL, *arguments, environment=made[0].environment())
        yield made


def end(member: NewMember) -> None:
    for process in member.processes:
        process.kill()
    member.close()
    print(member.said())


def described(member: NewMember) -> list[str]:
    address = ["--url", member.url, "--listen", f"{LOOPBACK}:{member.port}"]
    return [*address, "--scope", member.name, "--doi", f"10.5072/{member.name.upper()}", "--yes"]


def rucios_rows(member: NewMember) -> dict[str, object]:
    return {table: rows for table, rows in everything(member).items() if not table.startswith("nsync_")}


def data(member: NewMember) -> list[list[str]]:
    """Returns the DIDs of a Rucio, private ones too, with what is in them and where they are."""
    queries = (
        "SELECT scope, name, account, did_type, bytes, adler32, is_open, project, run_number FROM dids",
        "SELECT scope, name, child_scope, child_name FROM contents",
        "SELECT scope, name, rse_id, state FROM replicas",
        "SELECT scope, name, doi FROM dids_opendata_doi",
        "SELECT scope, name, meta FROM dids_opendata_meta",
        "SELECT scope, name, meta FROM did_meta",
    )
    return [sorted(map(repr, member.query(sql))) for sql in queries]


def difference(one: NewMember, other: NewMember) -> set[object]:
    """Returns the shared rows that only one has. Those of archives are left out, since `grow`
    inserts one by hand without its checksum."""
    theirs = other.rows()
    return {row for table, rows in one.rows().items() if table != "archive_contents" for row in rows ^ theirs[table]}


@pytest.mark.long
def test_the_steps_of_the_message_keep_the_rows_and_publish_them_anew(members: list[NewMember]) -> None:
    atlas, cms = members
    assert cms.query(f"SELECT version_num FROM {migrations.VERSION_TABLE}") == [("0001",)], "as those of 0.2.0 do"
    before = everything(cms)
    for command in (("serve",), ("bridge", "install", "--dry-run"), ("init", *described(cms)), ("status",)):
        assert "from before nsync 0.2.0, and cannot be upgraded" in cms.says(*command, code=1)
    assert "from before nsync 0.2.0" in cms.says("doctor", code=4)
    message = cms.says("bridge", "install", code=1)
    assert everything(cms) == before

    remove, init, join = (shlex.split(command) for command in re.findall(r"'nsync ([^']*)'", message))
    assert "delete the option charter from [nsync]" in message
    for one in members:
        rows = rucios_rows(one)
        one.says(*remove, "--yes")
        assert everything(one) == rows
        one.config.write_text(re.sub(r"(?m)^charter = .*\n", "", one.config.read_text()))
    kept = [data(one) for one in members]
    atlas.says(*init, *described(atlas))
    atlas.start()
    wait_until(lambda: "listens on" in atlas.said(), atlas.said)
    joining = cms.start(*join, atlas.invitation(), *described(cms))
    wait_until(lambda: "has asked to join" in joining.said(), joining.said)
    atlas.says("approve", "cms", "--yes")
    assert joining.ended() == 0, joining.said()
    cms.start()

    def is_shared_anew(one: NewMember) -> bool:
        found = one.query("SELECT scope, name FROM nsync_shared")
        return {("atlas", "d1"), ("atlas", "box"), ("atlas", "inside"), ("cms", "c1.f2")} <= set(found)

    wait_until(lambda: all(map(is_shared_anew, members)) and not difference(atlas, cms), atlas.said)
    assert [data(one) for one in members] == kept
    for one in members:
        one.says("conflict", "list")
        one.says("diff")
    atlas.edit("UPDATE dids SET campaign = 'anew' WHERE name = 'd1'")
    wait_until(lambda: cms.query("SELECT campaign FROM dids WHERE name = 'd1'") == [("anew",)], cms.said)
