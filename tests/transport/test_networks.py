"""Tests the exchange on networks as sites have them: with IPv6, behind nginx, and with a member
that nobody can call."""

from __future__ import annotations

import asyncio
import errno
import socket
import urllib.request
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from sqlalchemy import create_engine

from nsync.common import metrics
from nsync.common.clocks import wall_ms
from nsync.errors import NsyncError, TransportError
from nsync.store.peers.peer_table import PeerTable
from nsync.store.sql.stand_alone import create_tables
from nsync.testbed.layout import LOOPBACK, free_ports
from nsync.transport.http import listener as listener_module
from nsync.transport.http import tls
from nsync.transport.http.client import PeerClient, fetch_documents, open_session
from nsync.transport.http.listener import Listener
from tests.support.network.in_process import Node, federation, on_a_loop
from tests.support.testbeds import open_directory
from tests.system.sites import servers

WILDCARDS = ["0.0.0.0", "::"]


# ---- address families


@pytest.fixture
def ipv6() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this host has no IPv6")


async def reached_at(host: str) -> list[str]:
    """Listens on `host`, and returns the loopback addresses that lead there."""
    listener, reached = Listener(web.Application()), []
    port = await listener.start(host, 0)
    try:
        for address in (LOOPBACK, "::1"):
            try:
                reader, writer = await asyncio.open_connection(address, port)
            except OSError:
                continue
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            assert b" 404 " in await reader.readline()
            writer.close()
            reached.append(address)
    finally:
        await listener.stop()
    return reached


@pytest.mark.usefixtures("ipv6")
@on_a_loop
async def test_a_wildcard_listens_on_both_families_and_an_address_on_its_own() -> None:
    for wildcard in WILDCARDS:
        assert await reached_at(wildcard) == [LOOPBACK, "::1"]
    assert await reached_at(LOOPBACK) == [LOOPBACK]
    assert await reached_at("::1") == ["::1"]


@on_a_loop
async def test_a_host_without_ipv6_listens_on_ipv4(monkeypatch: pytest.MonkeyPatch) -> None:
    listening = listener_module._listening

    def only_ipv4(family: int, address: Any) -> socket.socket:
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
        return listening(family, address)

    monkeypatch.setattr(listener_module, "_listening", only_ipv4)
    for wildcard in WILDCARDS:
        assert await reached_at(wildcard) == [LOOPBACK]


@pytest.mark.usefixtures("ipv6")
@pytest.mark.parametrize("wildcard", WILDCARDS)
def test_the_metrics_at_a_wildcard_answer_on_both_families(wildcard: str) -> None:
    (port,) = free_ports(1)
    metrics.serve((wildcard, port))
    try:
        for host in (LOOPBACK, "[::1]"):
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(f"http://{host}:{port}/metrics") as answer:
                assert b"nsync_" in answer.read()
    finally:
        metrics.serve(None)


# ---- proxies

PROXIES = {
    "gzip": "gzip on; gzip_types *; gzip_min_length 0; FORWARD",
    "small": "client_max_body_size 1k; FORWARD",
    "login": "return 401;",
    "denying": "deny all; FORWARD",
    "moved": "return 301 /gzip/;",
    "unknown": "return 404;",
    "misled": "proxy_pass http://127.0.0.1:CLOSED/;",
    "encoding": "add_header Content-Encoding gzip; FORWARD",
}
"""The directives of nginx, by the path at which each proxy answers."""


@pytest.fixture
def home() -> Iterator[Path]:
    with open_directory() as made:
        for name in ("etc", "log", "tmp"):
            (made / name).mkdir()
        yield made


@asynccontextmanager
async def behind(proxy: str, home: Path) -> AsyncIterator[tuple[PeerClient, Node[Any], str, tuple[bytes, ...]]]:
    """Yields a client, the node that it calls through nginx, and the URL and the pins of that."""
    certificates = servers.certificates(home)
    async with federation("ab", start=False) as (a, b):
        await b.start(gossip=False)
        port, closed = free_ports(2)
        directives = PROXIES[proxy].replace("FORWARD", f"proxy_pass http://{LOOPBACK}:{b.port}/;")
        location = f"location /{proxy}/ {{ {directives.replace('CLOSED', str(closed))} }}"
        peer = replace(b.me, url=f"https://{LOOPBACK}:{port}/{proxy}", tls=(tls.pin(certificates.host),))
        with servers.nginx_with(home, port, certificates, location):
            async with open_session() as http:
                yield PeerClient(http, a.charter, a.me, peer, a.key), b, peer.url, peer.tls


@on_a_loop
async def test_a_proxy_that_compresses_for_those_who_ask_does_no_harm(home: Path) -> None:
    async with behind("gzip", home) as (client, node, url, pins):
        node.log.append(node.me.author, 3, 100)
        pulled: list[bytes] = []

        async def keep(frames: Any) -> bool:
            pulled.extend(frames)
            return True

        assert len((await client.hello(bytes(16))).heads) == 1
        await client.pull({node.me.author: []}, keep)
        assert len(pulled) == 3
        assert not await fetch_documents(url, pins)


@pytest.mark.long
@pytest.mark.parametrize(
    ("proxy", "setting"),
    [
        ("small", "client_max_body_size 8m"),
        ("login", "auth_basic off"),
        ("denying", "nginx: allow"),
        ("moved", "nsync init --url"),
        ("unknown", "proxy_pass"),
        ("misled", "[nsync] listen"),
        ("encoding", "gzip off"),
    ],
)
@on_a_loop
async def test_a_refusal_of_a_proxy_is_one_sentence_with_the_setting(proxy: str, setting: str, home: Path) -> None:
    async with behind(proxy, home) as (client, _, url, pins):
        requests = [lambda: client.exchange_documents([bytes([n]) * 16 for n in range(200)], [])]
        if proxy != "small":
            requests.append(lambda: fetch_documents(url, pins))  # as `nsync join` and `nsync doctor` ask
        for request in requests:
            with pytest.raises(NsyncError, match="a proxy in front of the node") as raised:
                await request()
            assert setting in str(raised.value)
            assert url in str(raised.value)
            assert "<" not in str(raised.value)


@on_a_loop
async def test_a_connection_that_ends_in_the_handshake_is_said_to() -> None:
    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1 << 16)
        writer.close()

    async with await asyncio.start_server(hang_up, LOOPBACK, 0) as server:
        with pytest.raises(TransportError, match="closed during the TLS handshake"):
            await fetch_documents(f"https://{LOOPBACK}:{server.sockets[0].getsockname()[1]}")


# ---- a member that only dials out


@on_a_loop
async def test_the_calls_of_a_member_that_does_not_answer_are_recorded_and_outlast_a_restart(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path}/nsync.db")
    create_tables(engine)
    table = PeerTable(engine)
    async with federation("ab", start=False) as (a, b):
        for node in (a, b):
            await node.start(gossip=False)
        await b.stop()
        await a.gossip.sync_once()
        table.save(a.gossip.records())
        assert [(record.failures, record.called_ms) for record in table.load()] == [(1, None)]

        before_ms = wall_ms()
        await b.gossip.sync_once()
        table.save(a.gossip.records())
        await a.stop()
        await a.start(gossip=False)
        a.gossip.restore(table.load())
        (record,) = a.gossip.records()
        assert record.contact_ms is None
        assert before_ms - 50 <= record.called_ms <= wall_ms() + 50
    engine.dispose()
