"""Tests that "nothing to do" covers the own server and storage, or says that it does not."""

from __future__ import annotations

import datetime
import socket
import ssl
import threading
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from nsync.common.net import DIRECT, EgressProxy
from nsync.instance.config import PublicSettings
from nsync.monitoring.checks import anonymous_read, outages
from nsync.monitoring.checks.anonymous_read import DOWN, UNCHECKED, UP, reach
from nsync.monitoring.checks.outages import Address
from nsync.rucio_access.tables.rse_names import SOURCE
from nsync.testbed.layout import free_ports
from nsync.transport.http import tls
from tests.support.bridge.held_files import exchange, holders
from tests.support.bridge.storage import add_rse, protocol, set_attribute
from tests.support.databases.instances import EXPRESSION
from tests.support.programs import storage_servers


class AnswersByPath(BaseHTTPRequestHandler):
    def do_HEAD(self):
        self.server.asked.append((self.path, {name.lower() for name in self.headers}))
        self.send_response(int(self.path.strip("/")))
        self.send_header("Location", "/200")
        self.end_headers()

    def log_message(self, *_):
        pass


@contextmanager
def serving(context=None):
    with ThreadingHTTPServer(("127.0.0.1", 0), AnswersByPath) as server:
        server.asked = []
        if context is not None:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()


def test_any_answer_but_an_outage_counts_as_up_and_nothing_else_is_sent(tmp_path, monkeypatch):
    (tmp_path / ".netrc").write_text("default login me password secret")
    monkeypatch.setenv("HOME", str(tmp_path))
    expected = {**dict.fromkeys((200, 302, 401, 403, 404, 405, 429, 501), UP), **dict.fromkeys((500, 502, 503), DOWN)}
    with serving() as server:
        found = {status: reach(f"http://127.0.0.1:{server.server_port}/{status}").state for status in expected}
    assert found == expected
    assert server.asked == [(f"/{status}", {"host", "accept-encoding", "user-agent", "connection"}) for status in found]


def test_a_storage_is_down_if_it_has_none_of_the_files_that_it_is_asked_for(sqlite_pair):
    with holders(sqlite_pair) as (home, _):
        at = home.instance
        names = [name for dataset in "abcd" for name in home.publish(dataset, 1)]
        home.put(["private"], scope="atlas.private")
        exchange(home)
        me = replace(at.bridge.me, url="http://127.0.0.1:8440", rucio=None)
        settings = PublicSettings(me, at.bridge.charter, (), {}, EXPRESSION, None, 5.0, probe_interval_s=30.0)
        with at.engine.connect() as connection:
            wanted = outages.targets(connection, settings, DIRECT)
        states = []
        for name in names[:3]:
            states.append(outages.probe(wanted)["SE"].state)
            del home.shelf.files["SE", name]
        assert (states, outages.probe(wanted)["SE"].state) == ([UP, UP, UP], DOWN)
        assert {name for _, _, name in home.shelf.asked} == set(names[:3])


@pytest.mark.parametrize(
    ("wants", "version", "states"),
    [
        (ssl.CERT_NONE, ssl.TLSVersion.TLSv1_3, {UP}),
        (ssl.CERT_REQUIRED, ssl.TLSVersion.TLSv1_2, {UP}),
        (ssl.CERT_REQUIRED, ssl.TLSVersion.TLSv1_3, {UP, UNCHECKED}),  # the alert may be lost in the reset
    ],
)
def test_an_unknown_authority_or_a_wish_for_a_certificate_is_no_outage(tmp_path, wants, version, states):
    tls.make_certificate(tmp_path, datetime.datetime.now(datetime.timezone.utc))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "tls.pem", tmp_path / "tls.key")
    context.verify_mode, context.maximum_version = wants, version
    with serving(context) as server:
        assert reach(f"https://127.0.0.1:{server.server_port}/200").state in states


def test_a_real_xrootd_is_up_until_it_stops():
    with storage_servers.xrootd() as server:
        assert [reach(server.url("", scheme)).state for scheme in ("root", "http")] == [UP, UP]
    assert [reach(server.url("", scheme)).state for scheme in ("root", "http")] == [DOWN, DOWN]


def test_frozen_hosts_and_hanging_lookups_delay_no_other_probe(monkeypatch):
    monkeypatch.setattr(anonymous_read, "TIMEOUT_S", 1.0)
    monkeypatch.setattr(outages, "ADDRESSES_MAX", 8)
    look_up, ended = socket.getaddrinfo, threading.Event()

    def hanging(host, *arguments):
        if host != "127.0.0.1":
            ended.wait()
            raise socket.gaierror
        return look_up(host, *arguments)

    monkeypatch.setattr(socket, "getaddrinfo", hanging)
    with ExitStack() as opened:
        opened.callback(ended.set)
        frozen = opened.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        well = f"http://127.0.0.1:{opened.enter_context(serving()).server_port}/200"
        urls = [*(f"{scheme}://127.0.0.1:{frozen}/" for scheme in ("http", "https", "root") * 2), "http://a.invalid/"]
        found = outages.probe({str(number): Address(url) for number, url in enumerate([*urls, well, well])})
    assert [one.state for one in found.values()] == [DOWN] * 7 + [UP, UNCHECKED]


def test_only_the_own_shared_disks_and_the_own_server_are_asked(sqlite_pair):
    atlas, cms = sqlite_pair
    (port,) = free_ports(1)
    add_rse(atlas, protocol("davs", wan=2), protocol("root", hostname="127.0.0.1", port=port), name="NEAR")
    add_rse(atlas, protocol("davs"), name="FAR")
    add_rse(atlas, protocol("davs"), name="PRIVATE", is_shared=False)
    for name, attribute, value in (("TAPE", "istape", True), ("PORTAL", SOURCE, "portal")):
        add_rse(atlas, protocol("davs", prefix=f"/{name}/"), name=name)
        set_attribute(atlas, attribute, value, name)
    atlas.work()
    cms.fetch(atlas)
    cms.work()

    def asked(at, url, interval_s=30.0, egress=DIRECT):
        me = replace(at.bridge.me, url=url, rucio="https://rucio.invalid")
        settings = PublicSettings(me, at.bridge.charter, (), {}, EXPRESSION, None, 5.0, probe_interval_s=interval_s)
        with at.engine.connect() as connection:
            found = outages.targets(connection, settings, egress)
        return {name: target for name, target in found.items() if isinstance(target, Address)}

    near = {"NEAR": Address(f"root://127.0.0.1:{port}/data/")}
    server = Address("https://rucio.invalid/ping", "http://proxy.invalid:3128")
    far = {"server": server, "FAR": Address("https://se.atlas.invalid:443/data/")}
    assert asked(atlas, "https://node.invalid", egress=EgressProxy(server.proxy)) == {**near, **far}
    assert asked(atlas, "http://127.0.0.1:8440") == near, "a test system calls no other host"
    assert asked(atlas, "https://node.invalid", interval_s=0.0) == {}
    assert asked(cms, "https://node.invalid").keys() == {"server"}
