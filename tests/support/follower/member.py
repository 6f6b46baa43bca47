"""Runs a site that takes part through a sidecar and a follower, by the commands of the manual."""

from __future__ import annotations

import json
import os
import zlib

from nsync.testbed import federation, site, stock
from nsync.testbed.layout import LOOPBACK, free_ports
from tests.support import nodes, testbeds
from tests.support.follower.plain_rucio import VO, PlainRucio
from tests.support.nodes import Process
from tests.support.waiting import wait_until

WAIT_S = 240


class Federation:
    """Holds atlas, and the Rucio, sidecar and follower of ska. Ska's files lie in a directory of
    atlas's storage, since the testbed's FTS reaches no other."""

    def __init__(self, stack, directory, atlas, sidecar_url, site_url, nsync="nsync"):
        self._stack, self.directory, self._sidecar_url = stack, directory, sidecar_url
        self.atlas, self._nsync = atlas, nsync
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

    def join(self, operate=testbeds.operate, other_voters=()):
        invitation = json.loads(operate(self.atlas, "invite", "--json"))["invitation"]
        address = f"{LOOPBACK}:{free_ports(1)[0]}"
        own = ["--url", f"https://{address}", "--listen", address, "--scope", "ska.", "--yes"]
        joining = self.start(
            "join", [self._nsync, "join", invitation, "--sidecar", self._sidecar_url, *own], self._operator
        )
        wait_until(lambda: "has asked to join" in joining.said() or not joining.running(), joining.said, WAIT_S)
        operate(self.atlas, "approve", "ska", "--yes")
        for voter in other_voters:
            wait_until(lambda voter=voter: json.loads(operate(voter, "approve", "--json")), "the proposal", WAIT_S)
            operate(voter, "approve", "ska", "--yes")
        assert joining.ended(WAIT_S) == 0, joining.said()
        config = self.directory / "operator/.config/nsync/sidecar/rucio.cfg"
        config.write_text(config.read_text().replace("[nsync]\n", "[nsync]\nfollowed = true\n"))
        self.serve()

    def serve(self, log="node"):
        self.node = self.start(log, [self._nsync, "serve"], self._operator)
        wait_until(lambda: "listens" in self.node.said(), self.node.said, WAIT_S)

    def type(self, *arguments):
        """Runs a command at the sidecar."""
        return nodes.run([self._nsync, *arguments], self._operator, starts_warm=False)

    def imported(self):
        """Imports once, and returns the result of each DID that is not unchanged."""
        source = [self.ska.url, "--client-config", str(self.ska.home / "client.cfg"), "--prefix", "ska."]
        done = self.type("import", "rucio", *source, "--json")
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
