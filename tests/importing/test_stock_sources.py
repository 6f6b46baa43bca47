"""Tests the whole way from an untouched Rucio through a sidecar to a user of a third instance, who
downloads with the stock client.

All that must not leave the source has the word "secret" in it, or "alien" if it is of another VO.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine, text

from nsync.testbed import federation, layout, stock
from nsync.testbed.instance import client_environment, server_environment
from nsync.testbed.layout import LOOPBACK, free_ports
from tests.support import nodes, testbeds
from tests.support.importing.stock_rucio import StockRucio, tables_of
from tests.support.nodes import Process
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.installation, pytest.mark.servers, pytest.mark.postgres, pytest.mark.timeout(1200)]

WAIT_S = 180
SHOW = """
import json, sys
from rucio.client import Client
client, scope = Client(), "lhcb.open"
shown = {}
for one in client.list_opendata_dids()["dids"]:
    entry = client.get_opendata_did(scope=scope, name=one["name"], include_files=False, include_metadata=True)
    row = client.get_metadata(scope, one["name"], plugin="ALL")
    shown[one["name"]] = [entry["state"], entry["doi"], entry["meta"], row["project"], row.get("energy")]
urls = [url for one in client.list_replicas([{"scope": scope, "name": "all"}]) for url in one["pfns"]]
print(json.dumps([shown, sorted(client.list_dids(scope, [{"name": "*"}], did_type="all")), urls]))
"""


def dataset(name: str, word: str = "open", **more: Any) -> dict[str, Any]:
    return {"files": {f"{name}.{number}": f"{word} bytes {number} of {name}" for number in (1, 2)}, **more}


class Way:
    """Holds the storage of a source, its sidecar, and another member."""

    def __init__(self, stack: ExitStack, server: Any, directory: Path) -> None:
        self._stack, self._directory = stack, directory
        self.source_database, self.database = (stack.enter_context(server.database()) for _ in range(2))
        self._storage_port, self._node_port = free_ports(2)
        clean = {name: value for name, value in os.environ.items() if not name.startswith(("RUCIO_", "XDG_"))}
        self._environment = {**clean, "HOME": str(directory / "operator"), "no_proxy": LOOPBACK}

    def source(self, release: str, *vos: str) -> StockRucio:
        made = StockRucio(release, self._directory / "source", self.source_database, vos)
        return self._stack.enter_context(made.serving())

    def site(self, folder: str, collections: dict[str, Any]) -> dict[str, Any]:
        """Describes a site at which each file has an open and a private replica."""
        rses = {"OPEN_DISK": folder, "SECRET_DISK": f"secret-{folder}"}
        place = {"port": self._storage_port, "storage": str(self._directory / "storage")}
        return {**place, "rses": rses, "collections": collections}

    def start(self) -> None:
        """Starts the other member, and the storage of the source."""
        planned = layout.plan(self._directory / "bed", 1, "postgresql", "https")
        self.third = self._stack.enter_context(testbeds.running(planned)).instances[0]
        tls = federation.files(self.third).directory
        where = (self._storage_port, self._directory / "storage", tls / "tls.pem", tls / "tls.key")
        storage = [sys.executable, "-m", "nsync.testbed.programs.storage", *map(str, where)]
        self._start("storage", storage, server_environment(self.third))

    def join(self) -> None:
        """Makes the sidecar. No file is edited."""
        invitation = json.loads(testbeds.operate(self.third, "invite", "--json"))["invitation"]
        own = ["--url", f"https://{LOOPBACK}:{self._node_port}", "--scope", "lhcb.", "--doi", "10.5072/LHCB", "--yes"]
        own += ["--listen", f"{LOOPBACK}:{self._node_port}"]
        joining = self._start("join", ["nsync", "join", invitation, "--sidecar", self.database, *own])
        wait_until(lambda: "has asked to join" in joining.said() or not joining.running(), joining.said, WAIT_S)
        testbeds.operate(self.third, "approve", "lhcb", "--yes")
        assert joining.ended(WAIT_S) == 0, joining.said()

    def serve(self) -> None:
        """Starts the node of the sidecar."""
        self._start("node", ["nsync", "serve"])

    def imported(self, source: StockRucio, config: Path, *options: str) -> dict[str, str]:
        """Imports once. Returns the result of each DID that is not unchanged."""
        command = ["nsync", "import", "rucio", source.url, "--client-config", str(config), "--prefix", "lhcb."]
        done = nodes.run([*command, *options, "--json"], self._environment, starts_warm=False)
        assert done.returncode == 0, done.stdout + done.stderr
        assert "alien" not in done.stdout + done.stderr
        return {one["did"].partition(":")[2]: one["result"] for one in json.loads(done.stdout)["dids"]}

    def require_arrival(self, shown: dict[str, list[Any]], datasets: list[str]) -> None:
        """Checks what an ordinary user of the third instance sees and downloads."""
        alice, target = client_environment(self.third, "alice"), self._directory / "downloaded"
        files = {name: data for one in datasets for name, data in dataset(one)["files"].items()}
        with create_engine(self.third.database_url, poolclass=NullPool).connect() as connection:
            count = text("SELECT count(*) FROM dids_opendata")
            wait_until(lambda: connection.scalar(count) >= len(shown), lambda: "the open data arrive", WAIT_S)
        found, names, urls = json.loads(testbeds.succeed(alice, sys.executable, "-c", SHOW))
        assert found == shown
        assert names == sorted({"all", *datasets, *files})
        assert [url.split("/")[2:4] for url in urls] == [[f"{LOOPBACK}:{self._storage_port}", "disk"]] * len(files)
        testbeds.succeed(alice, stock.RUCIO, "download", "--dir", str(target), "lhcb.open:all")
        assert {path.name: path.read_text() for path in target.rglob("*") if path.is_file()} == files
        for url in (self.database, self.third.database_url):
            rows = [(table, row) for table, its in tables_of(url).items() for row in its]
            assert [one for one in rows if re.search("secret|alien", one[1], re.IGNORECASE)] == []

    def changed_at_source(self, before: dict[str, list[str]]) -> set[str]:
        now = tables_of(self.source_database)
        return {name for name in {*before, *now} if before.get(name) != now.get(name)}

    def _start(self, name: str, command: list[str], environment: Any = None) -> Process:
        process = Process(command, self._directory / f"{name}.log", environment or self._environment, "", False)
        self._stack.callback(lambda: print(f"---- {name}\n{process.said()}"))
        self._stack.callback(process.kill)
        return process


@pytest.fixture
def way(postgres_server) -> Iterator[Way]:
    with ExitStack() as stack:
        yield Way(stack, postgres_server, stack.enter_context(testbeds.open_directory()))


def test_what_rules_keep_at_the_open_storage_of_a_rucio_35_is_downloaded_elsewhere(way):
    source = way.source("35.9.2")
    collections = {
        "a": dataset("a", metadata={"project": "run1", "energy": "13 TeV"}),
        "b": dataset("b"),
        "all": {"children": ["a", "b"], "rule": "OPEN_DISK"},
        "unfinished": dataset("secret-so-far", is_open=True, rule="OPEN_DISK"),
        "secret": dataset("secret", rule="SECRET_DISK"),
    }
    config = source.fill(way.site("disk", collections))
    before = tables_of(way.source_database)

    way.start()
    way.join()
    taken = {"a": "created", "b": "created", "all": "created", "unfinished": "skipped"}
    by_scope = way.imported(source, config, "--select", "scope", "--scope", "open", "--publish", "--dry-run")
    assert by_scope == {**taken, "secret": "created"}
    assert way.imported(source, config, "--select", "rse", "--publish") == taken
    way.serve()

    plain = ["PUBLIC", None, {}, None, None]
    way.require_arrival({"a": ["PUBLIC", None, {}, "run1", "13 TeV"], "b": plain, "all": plain}, ["a", "b"])
    assert way.changed_at_source(before) == {"tokens"}


def test_the_open_data_of_one_vo_of_a_rucio_41_are_downloaded_elsewhere(way):
    source, public = way.source("41.5.1", "one", "two"), ["public"]
    record = [{"doi": "10.5072/LHCB.1"}, {"meta": {"title": "Dimuons μ⁺μ⁻"}}]
    ours = {
        "a": dataset("a", metadata={"project": "run1", "energy": "13 TeV"}, states=public, record=record),
        "b": dataset("b", states=public),
        "c": dataset("c"),
        "all": {"children": ["a", "b", "c"], "states": public},
        "twin": dataset("secret-twin"),
        "twins": {"children": ["twin"]},
        "draft": dataset("secret-draft", states=[], record=[{"meta": {"title": "secret"}}]),
    }
    alien = {"states": public, "metadata": {"project": "alien", "energy": "alien"}}
    theirs = {  # the same names, which Rucio lists as open data to every VO
        "a": dataset("a", "alien", record=[{"doi": "10.5072/LHCB.alien"}, {"meta": {"title": "alien"}}], **alien),
        "b": dataset("alien-b", states=["public", "suspended"]),
        **{name: dataset(f"alien-{name}", **alien) for name in ("c", "twin", "draft", "alien")},
        "twins": {"children": ["twin"], **alien},
    }
    config = source.fill(way.site("disk", ours), "one")
    source.fill(way.site("alien", theirs), "two")
    before = tables_of(way.source_database)

    way.start()
    way.join()
    assert way.imported(source, config) == dict.fromkeys(["a", "b", "c", "all"], "created")
    assert way.imported(source, config) == {}
    way.serve()

    plain = ["PUBLIC", None, {}, None, None]
    shown = {"a": ["PUBLIC", "10.5072/LHCB.1", {"title": "Dimuons μ⁺μ⁻"}, "run1", "13 TeV"], "b": plain, "all": plain}
    way.require_arrival(shown, ["a", "b", "c"])
    assert way.changed_at_source(before) == {"tokens"}
