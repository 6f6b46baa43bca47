"""Tests what the stock tools of Rucio show and do at an instance that has foreign data. Only real
servers, the command `rucio` and Rucio's daemons are used.

atlas shares an open dataset in atlas.data. One of its files is at a deterministic RSE, and the
other one at a non-deterministic RSE. atlas also publishes open data. cms receives all this on
SQLite, and belle2 on PostgreSQL.
"""

from __future__ import annotations

import json
import sys
import urllib.request
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, text

from nsync.testbed import control, layout, stock
from nsync.testbed.instance import client_environment, server_environment
from nsync.testbed.layout import Layout, RucioInstance
from nsync.testbed.site import lent_rse, rse_names
from tests.support.programs.postgres import Server
from tests.support.testbeds import NSYNC, operate, rucio, run, running, succeed
from tests.support.waiting import COMMAND_PAUSE_S, wait_until
from tests.support.web.guest_commands import DOMAINS

pytestmark = [pytest.mark.servers, pytest.mark.postgres, pytest.mark.timeout(600)]

ARRIVAL_S = 120
ATLAS_DISK = f"ATLAS_{rse_names('atlas')[0]}"
"""The RSE of atlas, as the other instances call it."""
RUN, DEMO, NDET = "atlas.data:run1", "atlas.open:demo-1", "NDET"
RECEIVERS = ["cms", "belle2"]
LONG = "atlas.data:/" + "/".join(["long" * 31] * 2)
"""A DID whose name has the 250 characters that Rucio's generic schema holds, and a leading
slash."""
PRIVATE = "atlas.data:on-tape"
TWICE = "atlas.common"
"""A scope of this name is shared by atlas, and a private one at all other instances."""


def query(instance: RucioInstance, sql: str) -> list[tuple[Any, ...]]:
    engine = create_engine(instance.database_url)
    with engine.connect() as connection:
        found = [tuple(row) for row in connection.execute(text(sql))]
    engine.dispose()
    return found


def await_rows(instance: RucioInstance, sql: str, count: int) -> None:
    """Waits until `sql` finds `count` rows at `instance`."""
    wait_until(
        lambda: len(query(instance, sql)) == count,
        lambda: f"{instance.name} has {query(instance, sql)}, not {count} rows of {sql}",
        ARRIVAL_S,
        COMMAND_PAUSE_S,
    )


def said_to(instance: RucioInstance, *arguments: str) -> str:
    """Runs `rucio`, and returns everything that it prints. The exit code is ignored, because 'rucio
    upload' ends with 0 even if it has uploaded nothing."""
    done = run(client_environment(instance), stock.RUCIO, *arguments)
    return done.stdout + done.stderr


def file_of(instance: RucioInstance, name: str) -> Path:
    path = instance.home / "made" / name
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(name.encode() * 1000)
    return path


def share_data(atlas: RucioInstance) -> None:
    """Makes the dataset run1. The file f1 is at the deterministic RSE, and f2 at the one where each
    file has a path of its own."""
    storage = atlas.home / "ndet"
    storage.mkdir()
    rucio(atlas, "scope", "add", "atlas.data", "--account", "root")
    rucio(atlas, "rse", "add", NDET, "--non-deterministic")
    door = ("--hostname", "localhost", "--scheme", "file", "--port", "0", "--impl", "rucio.rse.protocols.posix.Default")
    rucio(atlas, "rse", "protocol", "add", NDET, *door, "--prefix", f"{storage}/", "--domain-json", json.dumps(DOMAINS))
    rucio(atlas, "rse", "attribute", "set", NDET, "--key", "OpenData", "--value", "True")
    rucio(atlas, "account", "limit", "set", "root", "--rse", NDET, "--bytes", str(10**12))
    rucio(atlas, "did", "add", "--type", "dataset", RUN)
    rucio(atlas, "did", "metadata", "set", RUN, "--key", "campaign", "--value", "mc23")
    rucio(atlas, "upload", "--rse", lent_rse(atlas), "--scope", "atlas.data", RUN, str(file_of(atlas, "f1")))
    pfn = f"file://localhost:0{storage}/some/where/f2.root"
    rucio(atlas, "upload", "--rse", NDET, "--scope", "atlas.data", "--pfn", pfn, RUN, str(file_of(atlas, "f2")))


def register(atlas: RucioInstance) -> None:
    """Registers the file LONG at the shared RSE and at a private disk, and PRIVATE on tape."""
    program = """
import json, sys
from rucio.client import Client
for rse, did in json.loads(sys.argv[1]):
    scope, name = did.split(":")
    Client().add_replicas(rse, [{"scope": scope, "name": name, "bytes": 1, "adler32": "00000001"}])
"""
    lent, disk, tape = rse_names(atlas.name)
    replicas = json.dumps([(lent, LONG), (disk, LONG), (tape, PRIVATE)])
    succeed(client_environment(atlas), sys.executable, "-c", program, replicas)


def make_scope_twice(bed: Layout) -> None:
    """Makes the scope TWICE at each instance, with a dataset in it. The scope of atlas is the last
    one, so it arrives where the others are."""
    for instance in reversed(bed.instances):
        rucio(instance, "scope", "add", TWICE, "--account", "root")
        rucio(instance, "did", "add", "--type", "dataset", f"{TWICE}:of-{instance.name}")


def publish_open_data(atlas: RucioInstance) -> None:
    """Publishes the dataset demo-1 with three files and a DOI."""
    rucio(atlas, "scope", "add", "atlas.open", "--account", "root")
    rucio(atlas, "did", "add", "--type", "dataset", DEMO)
    files = [str(file_of(atlas, f"demo.f{number}")) for number in range(3)]
    rucio(atlas, "upload", "--rse", lent_rse(atlas), "--scope", "atlas.open", DEMO, *files)
    rucio(atlas, "did", "update", "--close", DEMO)
    rucio(atlas, "opendata", "did", "add", DEMO)
    rucio(atlas, "opendata", "did", "update", "--doi", "10.5072/ATLAS.DEMO.1", "--state", "public", DEMO)


@pytest.fixture(scope="module")
def bed(tmp_path_factory: pytest.TempPathFactory, postgres_server: Server) -> Iterator[Layout]:
    directory = tmp_path_factory.mktemp("stock")
    planned = layout.plan(directory, 3).sharing({"atlas": ("atlas.data", TWICE)})
    atlas, cms, belle2 = planned.instances
    with (
        postgres_server.database() as url,
        running(replace(planned, instances=(atlas, cms, replace(belle2, database=url)))) as made,
    ):
        make_scope_twice(made)
        share_data(atlas)
        register(atlas)
        publish_open_data(atlas)
        for name in RECEIVERS:
            receiver = made.instance(name)
            await_rows(receiver, "SELECT name FROM replicas WHERE scope = 'atlas.data' AND state = 'A'", 3)
            await_rows(receiver, "SELECT name FROM contents WHERE scope = 'atlas.data'", 2)
            await_rows(receiver, "SELECT name FROM dids_opendata WHERE state = 'P'", 1)
        yield made


@pytest.fixture(params=[pytest.param(RECEIVERS[0], marks=pytest.mark.long), RECEIVERS[1]])
def receiver(request: pytest.FixtureRequest, bed: Layout) -> RucioInstance:
    return bed.instance(request.param)


def test_the_receiver_is_on_the_back_end_it_should_be_on(bed: Layout) -> None:
    assert [bed.instance(name).database_url.split("+")[0] for name in RECEIVERS] == ["sqlite", "postgresql"]


def test_each_organisation_has_its_scopes_and_dois(bed: Layout) -> None:
    shown = json.loads(operate(bed.instances[0], "charter", "show", "--json"))
    assert {one["name"]: (one["scopes"][0], one["dois"]) for one in shown["organisations"]} == {
        name: (name, [f"10.5072/{name.upper()}."]) for name in ("atlas", "cms", "belle2")
    }


def test_content_and_metadata_are_listed(receiver: RucioInstance) -> None:
    listed = rucio(receiver, "did", "content", "list", RUN)
    assert "atlas.data:f1" in listed
    assert "atlas.data:f2" in listed
    said = rucio(receiver, "did", "metadata", "list", RUN)
    assert "mc23" in said
    assert "nsync-atlas" in said


def test_replicas_are_listed_at_foreign_rses(receiver: RucioInstance) -> None:
    lines = rucio(receiver, "replica", "list", "file", RUN).splitlines()
    (first,) = [line for line in lines if " f1 " in line]
    (second,) = [line for line in lines if " f2 " in line]
    assert ATLAS_DISK in first
    assert "ATLAS_NDET" in second
    assert "/some/where/f2.root" in second


def test_private_replicas_stay_at_home_and_long_names_arrive(receiver: RucioInstance) -> None:
    names = [did.partition(":")[2] for did in (LONG, PRIVATE)]
    await_rows(receiver, f"SELECT name FROM dids WHERE name IN ('{names[0]}', '{names[1]}')", 2)
    await_rows(receiver, f"SELECT name FROM replicas WHERE name = '{names[0]}'", 1)
    assert query(receiver, f"SELECT name FROM replicas WHERE name = '{names[1]}'") == []
    assert LONG in "".join(rucio(receiver, "did", "list", f"{LONG[:-8]}*", "--filter", "type=file", "--short").split())
    foreign = set(rucio(receiver, "rse", "list").split()) - set(rse_names(receiver.name))
    assert {name for name in foreign if name.startswith("ATLAS")} == {ATLAS_DISK, "ATLAS_NDET"}


def test_a_private_scope_is_left_alone_and_its_namesake_gets_another_name(bed: Layout) -> None:
    receiver = bed.instance("cms")

    def datasets(scope: str) -> list[str]:
        return rucio(receiver, "did", "list", f"{scope}:*", "--short").split()

    said = run(server_environment(receiver), *NSYNC, "conflict", "list").stdout
    assert "add 'atlas.common:OTHER' to scope_map" in " ".join(said.split())
    assert datasets(TWICE) == [f"{TWICE}:of-{receiver.name}"]
    config = receiver.server_config.read_text()
    receiver.server_config.write_text(config.replace("[nsync]\n", f"[nsync]\nscope_map = {TWICE}:theirs\n"))
    control.kill(bed, receiver.name, "node")
    control.start(bed, receiver.name, "node")
    await_rows(receiver, "SELECT name FROM dids WHERE scope = 'theirs'", 1)
    assert datasets("theirs") == ["theirs:of-atlas"]
    assert datasets(TWICE) == [f"{TWICE}:of-{receiver.name}"]
    query = ("query", "theirs:*", "--instance", "atlas", "--instance", "cms")
    assert succeed(client_environment(receiver), *NSYNC, *query).split() == [
        "theirs:of-atlas",
        "DATASET",
        "atlas,",
        "cms",
    ]


def test_files_are_downloaded_from_either_kind_of_rse(receiver: RucioInstance, bed: Layout, tmp_path: Path) -> None:
    rucio(receiver, "download", "--dir", str(tmp_path), RUN)
    made, here = (stock.digests(path.iterdir()) for path in (bed.instance("atlas").home / "made", tmp_path / "run1"))
    assert all(here[name] == made[name] for name in ("f1", "f2"))


def test_open_data_are_public_without_login(receiver: RucioInstance) -> None:
    def get(path: str) -> Any:
        with urllib.request.urlopen(f"{receiver.server_url}/opendata/public/{path}", timeout=60) as answer:
            return json.loads(answer.read())

    assert "demo-1" in json.dumps(get("dids"))
    shown = get("dids/atlas.open/demo-1?files=1&doi=1")
    assert "10.5072/ATLAS.DEMO.1" in json.dumps(shown)
    assert json.dumps(shown).count("file://localhost") == 3


def test_an_upload_to_a_foreign_rse_is_refused_by_rucio(receiver: RucioInstance) -> None:
    scope = f"{receiver.name}.own"
    rucio(receiver, "scope", "add", scope, "--account", "root")
    said = said_to(receiver, "upload", "--rse", ATLAS_DISK, "--scope", scope, str(file_of(receiver, "mine")))
    assert f"{ATLAS_DISK} is not available for writing" in said
    assert query(receiver, f"SELECT name FROM dids WHERE scope = '{scope}'") == []
    rule = said_to(receiver, "rule", "add", RUN, "--copies", "1", "--rses", "ATLAS_NDET")
    assert "not available for writing" in rule, rule
    assert query(receiver, "SELECT id FROM rules WHERE rse_expression = 'ATLAS_NDET'") == [], rule


def test_a_local_rule_covers_foreign_data_also_what_is_attached_later(receiver: RucioInstance, bed: Layout) -> None:
    atlas = bed.instance("atlas")
    rucio(receiver, "rule", "add", RUN, "--copies", "1", "--rses", lent_rse(receiver))
    rule_locks = "SELECT name FROM locks WHERE scope = 'atlas.data' ORDER BY name"
    before = query(receiver, rule_locks)
    assert before[:2] == [("f1",), ("f2",)]
    later = f"later-{receiver.name}"
    rucio(atlas, "upload", "--rse", lent_rse(atlas), "--scope", "atlas.data", RUN, str(file_of(atlas, later)))
    await_rows(receiver, f"SELECT child_name FROM contents WHERE child_name = '{later}'", 1)
    succeed(server_environment(receiver), "rucio-judge-evaluator", "--run-once")
    assert query(receiver, rule_locks) == sorted([*before, (later,)])
    requests = query(receiver, "SELECT name FROM requests WHERE scope = 'atlas.data'")
    assert {(name,) for (name,) in requests} == {*before, (later,)}
    copying = (
        "SELECT r.lock_cnt, r.state FROM replicas r JOIN rses s ON s.id = r.rse_id"
        f" WHERE s.rse = '{lent_rse(receiver)}' AND r.name = '{later}'"
    )
    assert query(receiver, copying) == [(1, "C")]
