"""Tests a site that takes part through a sidecar: a Rucio with several VOs on MariaDB, whose
operator runs the commands of the manual. The other member is a testbed with a node."""

from __future__ import annotations

import json
import os
import sys
import zlib
from contextlib import ExitStack
from pathlib import Path

import pytest

from nsync.testbed import federation, layout, site, stock
from nsync.testbed.instance import client_environment, server_environment
from nsync.testbed.layout import LOOPBACK, free_ports
from tests.support import nodes, testbeds
from tests.support.follower.plain_rucio import VO, PlainRucio
from tests.support.nodes import Process
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.postgres, pytest.mark.servers, pytest.mark.timeout(1200)]

WAIT_S = 240
FOLLOW = str(Path(sys.executable).with_name("rucio-nsync-follow"))
CONVEYOR = ("conveyor-submitter", "conveyor-poller", "conveyor-finisher")


class Federation:
    """Holds atlas, and the Rucio, sidecar and follower of ska. Ska's files lie in a directory of
    atlas's storage, since the testbed's FTS reaches no other."""

    def __init__(self, stack, directory, sidecar_url, site_url):
        self._stack, self.directory, self._sidecar_url = stack, directory, sidecar_url
        planned = layout.plan(directory / "bed", 1, "postgresql", "https").with_daemons()
        self.atlas = stack.enter_context(testbeds.running(planned)).instances[0]
        clean = {name: value for name, value in os.environ.items() if not name.startswith(("RUCIO_", "XDG_"))}
        self._operator = {**clean, "HOME": str(directory / "operator"), "no_proxy": LOOPBACK}
        self.ska = PlainRucio(directory / "ska", site_url, VO)
        certificate = str(federation.client_certificate(self.atlas))
        self.ska.write("rucio.cfg", conveyor={"scheme": "https", "usercert": certificate, "cacert": certificate})
        self.ska.follows(sidecar_url, fts=self.atlas.fts_url)
        stack.enter_context(self.ska.running())
        self.ska.ask("build", VO, "ali")
        self.ska.ask("serve", self.ska.port)
        user = {"RUCIO_CONFIG": str(self.ska.home / "client.cfg"), "X509_USER_PROXY": certificate}
        self.user = {**self.ska.environment, **user}

    def add_disk(self):
        protocol = site.describe(self.atlas)["rses"][0]["protocol"]
        self.ska.client("add_rse", "DISK")
        self.ska.client("add_protocol", "DISK", {**protocol, "prefix": "/SKA/"})
        for key, value in (("OpenData", True), ("fts", self.atlas.fts_url)):
            self.ska.client("add_rse_attribute", "DISK", key, value)
        self.ska.client("set_local_account_limit", "root", "DISK", 10**9)

    def publish_at_ska(self, name, data):
        self.ska.client("add_scope", "root", "open")
        (url,) = self.ska.client("lfns2pfns", "DISK", [f"open:{name}.fits"], scheme="https").values()
        path = self.atlas.storage / url.split("/", 3)[3]
        path.parent.mkdir(parents=True)
        path.write_bytes(data)
        self.ska.client("add_replica", "DISK", "open", f"{name}.fits", len(data), f"{zlib.adler32(data):08x}")
        self.ska.client("add_dataset", "open", name)
        self.ska.client("attach_dids", "open", name, [{"scope": "open", "name": f"{name}.fits"}])
        self.ska.client("close", "open", name)
        self.ska.client("add_opendata_did", scope="open", name=name)
        self.ska.client("update_opendata_did", scope="open", name=name, state="PUBLIC")

    def join(self):
        invitation = json.loads(testbeds.operate(self.atlas, "invite", "--json"))["invitation"]
        address = f"{LOOPBACK}:{free_ports(1)[0]}"
        own = ["--url", f"https://{address}", "--listen", address, "--scope", "ska.", "--yes"]
        joining = self.start(
            "join", ["nsync", "join", invitation, "--sidecar", self._sidecar_url, *own], self._operator
        )
        wait_until(lambda: "has asked to join" in joining.said() or not joining.running(), joining.said, WAIT_S)
        testbeds.operate(self.atlas, "approve", "ska", "--yes")
        assert joining.ended(WAIT_S) == 0, joining.said()
        config = self.directory / "operator/.config/nsync/sidecar/rucio.cfg"
        config.write_text(config.read_text().replace("[nsync]\n", "[nsync]\nfollowed = true\n"))
        node = self.start("node", ["nsync", "serve"], self._operator)
        wait_until(lambda: "listens" in node.said(), node.said, WAIT_S)

    def imported(self):
        """Imports once, and returns the result of each DID that is not unchanged."""
        source = [self.ska.url, "--client-config", str(self.ska.home / "client.cfg"), "--prefix", "ska."]
        done = nodes.run(["nsync", "import", "rucio", *source, "--json"], self._operator, starts_warm=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return {did["did"]: did["result"] for did in json.loads(done.stdout)["dids"]}

    def start(self, name, command, environment):
        process = Process(command, self.directory / f"{name}.log", environment, "", False)
        self._stack.callback(lambda: print(f"---- {name}\n{process.printed()}{process.said()}"))
        self._stack.callback(process.kill)
        return process

    def downloaded(self, environment, did):
        target = self.directory / "downloads" / did
        testbeds.succeed(environment, stock.RUCIO, "download", "--dir", str(target), did)
        return [path.read_bytes() for path in target.rglob("*") if path.is_file()]


@pytest.fixture
def members(postgres_server, mariadb_server):
    with ExitStack() as stack:
        sidecar, rucio = (
            stack.enter_context(postgres_server.database()),
            stack.enter_context(mariadb_server.database("ska")),
        )
        yield Federation(stack, stack.enter_context(testbeds.open_directory()), sidecar, rucio)


def test_a_site_with_a_sidecar_and_a_follower_is_a_full_member(members):
    atlas, ska = members.atlas, members.ska
    members.add_disk()
    members.publish_at_ska("sky", b"radio waves")
    members.join()
    assert members.imported() == {"ska.open:sky": "created"}
    follower = members.start("follower", [FOLLOW, "--sleep-time", "2"], ska.environment)

    (source := members.directory / "run1.root").write_bytes(b"collisions")
    testbeds.rucio(atlas, "scope", "add", "--account", "root", "atlas.run")
    testbeds.rucio(
        atlas, "upload", "--rse", site.lent_rse(atlas), "--scope", "atlas.run", "atlas.run:run1", str(source)
    )
    testbeds.rucio(atlas, "did", "update", "--close", "atlas.run:run1")
    testbeds.rucio(atlas, "opendata", "did", "add", "atlas.run:run1")
    testbeds.rucio(atlas, "opendata", "did", "update", "--state", "public", "atlas.run:run1")

    def public_at_ska():
        return {did["name"] for did in ska.client("list_opendata_dids", state="PUBLIC")["dids"]}

    wait_until(lambda: "run1" in public_at_ska(), "the dataset of atlas is PUBLIC at ska", WAIT_S)
    assert members.downloaded(members.user, "atlas.run:run1") == [b"collisions"]

    (rule,) = ska.client("add_replication_rule", [{"scope": "atlas.run", "name": "run1"}], 1, "DISK")

    def is_copied():
        ska.ask("daemons", *CONVEYOR)
        return ska.client("get_replication_rule", rule)["state"] == "OK"

    wait_until(is_copied, "the rule is OK", WAIT_S)
    assert [path.read_bytes() for path in (atlas.storage / "SKA").rglob("run1.root")] == [b"collisions"]
    assert members.downloaded(client_environment(atlas, "alice"), "ska.open:sky") == [b"radio waves"]

    # Nothing goes round in a circle, although --prefix could make any scope one of ska's.
    assert members.imported() == {}
    assert [name for name in testbeds.rucio(atlas, "rse", "list").split() if "SKA" in name] == ["SKA_DISK"]
    assert "ska.atlas" not in testbeds.rucio(atlas, "scope", "list")
    assert sorted(rse["rse"] for rse in ska.client("list_rses") if "SKA" in rse["rse"]) == []
    assert "ska.open" not in str(ska.client("list_scopes"))

    assert f"nsync-follow --vo {VO}" in ska.ask("heartbeats")
    follower.stop()
    assert f"nsync-follow --vo {VO}" not in ska.ask("heartbeats")
    done = testbeds.run(ska.environment, FOLLOW, "--run-once", "--json")
    assert (done.returncode, json.loads(done.stdout)["misfits"]) == (0, [])

    # The sidecar has no copy of withdrawn data, but it cannot speak for the Rucio that has one.
    testbeds.operate(atlas, "did", "withdraw", "atlas.run:run1")

    def misfits():
        return json.loads(testbeds.run(ska.environment, FOLLOW, "--run-once", "--json").stdout)["misfits"]

    assert [misfit["code"] for misfit in wait_until(misfits, "a misfit at ska", WAIT_S)] == ["withdrawn"]
    assert public_at_ska() == {"sky"}
    report = json.loads(testbeds.run(server_environment(atlas), "nsync", "did", "withdrawn", "--json").stdout)
    assert [holder["holds"] for holder in report["withdrawn"][0]["holders"]] == ["cannot tell"]
