"""Tests `nsync publish` with running nodes."""

from __future__ import annotations

import json

import pytest

from nsync.testbed import layout
from nsync.testbed.instance import client_environment, server_environment
from tests.support.idle_nodes import wait_until_idle
from tests.support.testbed_commands import query
from tests.support.testbeds import NSYNC, open_directory, rucio, run, running, succeed
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.servers, pytest.mark.postgres, pytest.mark.long, pytest.mark.timeout(600)]

PUBLIC = "SELECT name FROM dids_opendata WHERE state = 'P' ORDER BY name"


def test_a_parked_record_is_reported(tmp_path):
    (tmp_path / "a.csv").write_text("1")
    with open_directory() as directory, running(layout.plan(directory / "bed", 2, "postgresql", "https")) as bed:
        atlas, cms = bed.instances
        curator = client_environment(atlas, "root")
        rucio(atlas, "scope", "add", "atlas.open", "--account", "root")
        for name in ("first", "r-a", "r-twin"):
            options = ("--rse=CERN-PROD_DATADISK", "--yes", "--publish" if name == "first" else "--record")
            succeed(curator, *NSYNC, "upload", *options, f"atlas.open:{name}", str(tmp_path / "a.csv"))
        wait_until_idle(atlas, cms)
        rucio(cms, "did", "add", "--type", "container", "atlas.open:r-twin")

        succeed(curator, *NSYNC, "publish", "--yes", "atlas.open:r-*")
        wait_until(lambda: query(cms, PUBLIC) == [("first",), ("r-a",)], "cms has all that fits")

        def status(at, *options):
            return run(server_environment(at), *NSYNC, "did", "status", "atlas.open:r-twin", *options).stdout

        assert "atlas.open:r-twin" in json.loads(status(cms, "--json"))["here"]["parked"]
        wait_until(lambda: "it has parked" in status(atlas), lambda: status(atlas))
