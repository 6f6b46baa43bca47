"""Tests that peers learn each other's release and comparisons in the exchange."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Optional

import pytest
from aiohttp import web

import nsync
from nsync.core.log.heads import PeerStatusReport
from nsync.errors import TransportError
from nsync.store.peers.peer_table import PeerTable
from nsync.store.sql.stand_alone import create_tables, open_store
from nsync.transport.http.listener import Listener
from nsync.transport.peer_state import Meter
from nsync.transport.peer_table_writer import PeerTableWriter
from nsync.transport.protocol import messages
from nsync.transport.protocol.headers import COMPARED_HEADER, VERSION_HEADER, encode_status_report
from tests.support.network.in_process import HELLO, ask, client, federation, on_a_loop, post
from tests.support.waiting import until

WORD = PeerStatusReport(b"d" * 16, 0, 1, 2, (("cms:d1", "parked"), ("cms:ß", "no-replica")))


@on_a_loop
async def test_the_last_answer_is_in_the_table_at_once_also_if_the_logs_are_equal(tmp_path: Path) -> None:
    engine = open_store(f"sqlite:///{tmp_path}/peers.db")
    create_tables(engine)
    async with federation("ab", gossip=False) as (a, b):
        table = PeerTable(engine)
        writer = PeerTableWriter(a.gossip, table, a.executor, a.executor, 1.0)
        await writer.update()
        assert [(record.version, record.compared) for record in table.load()] == [(None, None)]
        for word in (None, WORD, WORD._replace(pending=1), None, WORD):
            b.gossip.status_report = word
            await a.gossip.sync_once()
            await writer.update()
            assert [(record.version, record.compared) for record in table.load()] == [(nsync.__version__, word)]
        await a.stop()
        await a.start(gossip=False)
        a.gossip.restore(table.load())
        assert [(record.version, record.compared) for record in a.gossip.records()] == [(nsync.__version__, WORD)]
    engine.dispose()


@on_a_loop
async def test_a_word_goes_only_to_members_and_comes_only_from_who_was_called() -> None:
    async with federation("ab", gossip=False) as (a, b):
        b.gossip.status_report = WORD
        status, _, headers = await post(b.me.url, "hello", io.BytesIO(HELLO))
        assert status == 401
        assert COMPARED_HEADER not in headers
        status, _, headers = await ask(a, b, "hello", HELLO, **{COMPARED_HEADER: encode_status_report(WORD)})
        assert status == 200
        assert headers[COMPARED_HEADER] == encode_status_report(WORD)
        assert [(record.version, record.compared) for record in b.gossip.records()] == [(None, None)]


@on_a_loop
async def test_the_release_of_a_peer_that_only_calls_is_known() -> None:
    async with federation("ab", start=False) as (a, b):
        await b.start()
        await until(lambda: b.gossip.records()[0].failures, "a does not answer")
        for version in ("0.7.0", "0.8.0"):
            await ask(a, b, "hello", HELLO, **{VERSION_HEADER: version})
            assert [record.version for record in b.gossip.records()] == [version]


@pytest.mark.parametrize(
    ("status", "headers", "version", "word"),
    [
        (200, {}, "", None),
        (200, {VERSION_HEADER: "[red] 1", COMPARED_HEADER: "{"}, None, None),
        (200, {VERSION_HEADER: "9.1"}, "9.1", None),
        (502, {}, "0.3.0", WORD),
    ],
    ids=["0.2.0", "malformed", "no word", "the error page of a proxy"],
)
@on_a_loop
async def test_only_an_answer_to_hello_changes_what_is_known(
    status: int, headers: dict[str, str], version: str, word: Optional[PeerStatusReport]
) -> None:
    told = []

    async def hello(request: web.Request) -> web.Response:
        told.append(request.headers[VERSION_HEADER])
        body = messages.encode_hello_reply(messages.HelloReply(messages.VERSION, None))
        return web.Response(status=status, body=body, headers=headers)

    app, meter = web.Application(), Meter()
    app.router.add_post(messages.PATH + "hello", hello)
    meter.hello.version, meter.hello.compared = "0.3.0", WORD
    async with federation("ab", start=False) as (a, b), client(a, b, meter=meter) as calls:
        b.listener = Listener(app)
        await b.listener.start("127.0.0.1", b.port)
        if status == 200:
            await calls.hello(bytes(16))
        else:
            with pytest.raises(TransportError):
                await calls.hello(bytes(16))
    assert (meter.hello.version, meter.hello.compared, told) == (version, word, [nsync.__version__])
