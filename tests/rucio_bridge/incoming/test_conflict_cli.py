"""Tests of `nsync conflict show` and `nsync conflict accept`, for data that do not fit (R7.6)."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from tests.support.bridge.parking import SHARED, park_a_dataset
from tests.support.cli_process import run
from tests.support.databases.instances import Instance, everything, settle
from tests.support.fixed_keys import KEYS, URLS, learn_documents


@pytest.fixture
def cms(instances: list[Instance], tmp_path: Path) -> Instance:
    """Provides cms, where a changeset is parked."""
    park_a_dataset(instances)
    return instances[1]


@pytest.fixture
def config(cms: Instance, tmp_path: Path) -> Path:
    learn_documents(cms.engine, URLS)
    KEYS["cms"].save(tmp_path / "nsync.key")
    path = tmp_path / "rucio.cfg"
    options = f"instance = cms\nkey = {tmp_path}/nsync.key\nlisten = 127.0.0.1:1\n"
    path.write_text(f"[database]\ndefault = sqlite+nsync:///{cms.path}\n[nsync]\n{options}")
    return path


def output(done: subprocess.CompletedProcess[str], code: int) -> str:
    """Returns the output of a command, which must end with `code`."""
    assert done.returncode == code, done.stderr
    return done.stdout


@pytest.mark.long
def test_show_tells_all_about_a_did_a_scope_an_rse_and_a_batch(cms: Instance, config: Path) -> None:
    listed = json.loads(output(run("conflict", "list", "--json", config=config), 4))["parked"]
    (batch,) = {one["batch"] for one in listed}
    shown = output(run("conflict", "show", f"{SHARED}:f1", config=config), 4)
    assert f"parked with {batch} since 2023-" in shown
    assert "in Rucio: another DID of this name: file of 7 bytes" in shown
    assert f"'nsync conflict accept \"{batch}\" --partial' would write about" in shown
    machine = {
        what: json.loads(output(run("conflict", "show", what, "--json", config=config), 4)) for what in (SHARED, batch)
    }
    assert len(machine[batch]["parked"]) == len(listed) == sum(machine[batch]["batches"][batch]["waits"].values())
    assert {one["here"] for one in machine[SHARED]["parked"]} == {
        "no row",
        "another DID of this name: file of 7 bytes, adler32 00000007",
    }
    assert "at RSE DISK of atlas" in output(run("conflict", "show", "atlas/DISK", config=config), 4)
    assert "nothing of it is parked here" in output(run("conflict", "show", "atlas.shared:none", config=config), 0)


@pytest.mark.long
def test_accept_says_what_it_will_do_and_lets_the_node_do_it(cms: Instance, config: Path) -> None:
    (batch,) = {
        one["batch"] for one in json.loads(output(run("conflict", "list", "--json", config=config), 4))["parked"]
    }
    before = everything(cms)
    failed = run("conflict", "accept", batch, config=config)
    assert failed.returncode == 1
    assert "--partial' writes the part that fits" in failed.stderr
    dry = output(run("conflict", "accept", batch, "--partial", "--dry-run", config=config), 0)
    assert f"3 will stay parked as '{batch} rest':" in dry
    assert "exists here as file of 7 bytes" in dry
    assert "2 more changes wait for these" in dry
    assert run("conflict", "accept", batch, "--partial", config=config).returncode == 1  # nobody answers its question
    assert everything(cms) == before
    found = json.loads(output(run("conflict", "accept", batch, "--partial", "--yes", "--json", config=config), 0))
    assert len(found["rest"]) == 3
    assert found["written"] == len(before["nsync_parked"]) - 3
    cms.bridge.retry_parked(cms.now_ms)
    assert cms.names(SHARED) == {"f1", "f2", "f3", "d1"}
    again = run("conflict", "accept", batch, "--partial", config=config)
    assert again.returncode == 1
    assert f"nothing is parked as '{batch}'" in again.stderr


@pytest.mark.long
def test_an_error_of_the_database_blames_no_record_and_is_not_accepted(instances, cms, request) -> None:
    atlas = instances[0]
    with cms.engine.begin() as connection:
        connection.exec_driver_sql(
            "CREATE TRIGGER veto BEFORE INSERT ON dids WHEN NEW.name = 'z' BEGIN SELECT RAISE(ABORT, 'not here'); END"
        )
    atlas.add_scope("atlas")
    settle([atlas, cms])
    for name in ("innocent", "z"):
        atlas.publish_dataset("atlas", name, 1)
    settle([atlas, cms])
    config = request.getfixturevalue("config")  # it changes the charter, so the nodes must work first
    listed = json.loads(output(run("conflict", "list", "--json", config=config), 4))["parked"]
    (batch,) = {one["batch"] for one in listed if "not here" in one["reason"]}
    assert "any row of this changeset" in output(run("conflict", "list", config=config), 4)
    assert "--partial" not in output(run("conflict", "show", batch, config=config), 4)
    before = everything(cms)
    refused = run("conflict", "accept", batch, "--partial", "--yes", config=config)
    assert (refused.returncode, "not here" in refused.stderr) == (1, True)
    assert everything(cms) == before
