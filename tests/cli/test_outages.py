"""Tests that a real node tells `nsync status` whether the site's own server and storage are up."""

from __future__ import annotations

import json
import threading
from contextlib import ExitStack, closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from nsync.testbed.layout import free_ports
from tests.support.bridge.storage import add_rse, protocol
from tests.support.fixed_keys import ROOTS
from tests.support.nodes import LOOPBACK, Federation, nsync
from tests.support.waiting import wait_until


class WantsLogin(BaseHTTPRequestHandler):
    def do_HEAD(self):
        self.send_error(401)

    do_GET = do_HEAD  # noqa: N815 - the name that the server calls

    def log_message(self, *_):
        pass


@contextmanager
def serving(port):
    with ThreadingHTTPServer((LOOPBACK, port), WantsLogin) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield
        server.shutdown()


def test_status_and_doctor_report_a_dead_server_and_dead_storage_until_they_return(template_database, tmp_path):
    (port,) = free_ports(1)
    with closing(Federation(template_database, tmp_path, ["atlas"])) as bed, ExitStack() as servers:
        atlas = bed.site("atlas")
        ROOTS["atlas"].save(atlas.home / "root.key")
        assert nsync(atlas, "init", "--yes", "--rucio", f"http://{LOOPBACK}:{port}").returncode == 0
        add_rse(atlas, protocol("http", hostname=LOOPBACK, port=port), name="SE")
        atlas.options["probe_interval"] = "0.3"
        node = atlas.serve()

        wait_until(lambda: "SE is down" in node.said() and "server is down" in node.said(), node.said)
        done = nsync(atlas, "status", "--json")
        problems = {problem["code"]: problem["text"] for problem in json.loads(done.stdout)["problems"]}
        assert (done.returncode, list(problems)) == (4, ["server-down", "storage-down"])
        assert f"at SE: http://{LOOPBACK}:{port}/data/ does not answer" in problems["storage-down"]
        findings = {finding["check"]: finding for finding in json.loads(nsync(atlas, "doctor", "--json").stdout)}
        assert findings["server and storage"]["codes"] == ["server-down", "storage-down", "not-probed"]
        assert not findings["server and storage"]["is_note"]

        assert nsync(atlas, "status", "--nagios").returncode == 2

        node.stop()
        assert "the Rucio server does not answer" in nsync(atlas, "status").stdout, "an outage outlasts the node"
        node = atlas.serve()
        assert "the Rucio server does not answer" in nsync(atlas, "status").stdout

        servers.enter_context(serving(port))
        wait_until(lambda: node.said().count("answers again") == 2, node.said)
        wait_until(lambda: nsync(atlas, "status").returncode == 0, lambda: nsync(atlas, "status").stdout)
        assert nsync(atlas, "status").stdout.partition("\n")[0].endswith("nothing to do (DISK not checked)")
        plugin = nsync(atlas, "status", "--nagios")
        assert (plugin.returncode, plugin.stdout.partition("; ")[0]) == (0, "NSYNC OK: running")
