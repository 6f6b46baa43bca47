"""Tests the limits of the server. Who reaches a limit is told so, the case is counted, and nobody
else notices it."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import aiohttp
import pytest

from nsync.common import metrics
from nsync.transport.http import listener, quotas, request_checks
from nsync.transport.http.quotas import BODY_BYTES, CPU_MS, REQUESTS, SIGNATURES, Budget
from nsync.transport.protocol import frame_stream, messages
from tests.support.network.in_process import (
    BEFORE_TIMERS_S,
    HELLO,
    Node,
    ask,
    client,
    dial,
    federation,
    frame,
    head,
    hung_up,
    on_a_loop,
    post,
    sign,
)
from tests.support.waiting import WAIT_S_MAX, until

GENEROUS = Budget(1e9, 1e9)
HITS = metrics.LIMIT_HITS


def hits(limit: str) -> float:
    value: float = HITS.labels(limit)._value.get()
    return value


def allow(patch: pytest.MonkeyPatch, **changes: Budget) -> None:
    """Removes the limits of all budgets except `changes`."""
    patch.setattr(quotas, "PEER_BUDGETS", {**dict.fromkeys(quotas.PEER_BUDGETS, GENEROUS), **changes})


async def limited(caller: Node[Any], callee: Node[Any], limit: str) -> bool:
    """Tells whether `callee` refuses a hello for now because of `limit`."""
    before = hits(limit)
    status, text, headers = await ask(caller, callee, "hello", HELLO)
    assert status == 200 or (
        status == 429 and limit.encode() in text and 1 <= int(headers["Retry-After"]) <= quotas.RETRY_S_MAX
    )
    assert hits(limit) == before + (status == 429)
    return status == 429


@on_a_loop
async def test_too_many_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_checks, "LIMIT_DELAY_S", 0.01)
    allow(monkeypatch, requests=Budget(1, 5))
    async with federation("abc", gossip=False) as (a, b, c):
        assert [await limited(a, b, REQUESTS) for _ in range(5)] == [False] * 5
        assert any([await limited(a, b, REQUESTS) for _ in range(3)])
        assert not await limited(c, b, REQUESTS), "other peers are still served"
        async with client(a, b) as peer:
            with pytest.raises(Exception, match="429 a has used up its requests"):
                await peer.hello(bytes(16))


@pytest.mark.parametrize("budget", [SIGNATURES, CPU_MS, BODY_BYTES])
@on_a_loop
async def test_who_brings_nothing_new_uses_up_its_budget(budget: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The peer sends segments again and again that are stored already. New segments cost no
    signatures."""
    monkeypatch.setattr(request_checks, "LIMIT_DELAY_S", 0.01)
    allow(
        monkeypatch,
        **{budget: {SIGNATURES: Budget(1, 150), CPU_MS: Budget(0.1, 20), BODY_BYTES: Budget(1, 1 << 20)}[budget]},
    )
    async with federation("ab", gossip=False) as (a, b):
        frames = [frame(a.me.author, seq, 1000) for seq in range(1, 101)]
        assert (await ask(a, b, "push", frame_stream.encode_frames(frames)))[0] == 200
        if budget == SIGNATURES:
            assert not await limited(a, b, budget)
        for _ in range(400):
            status, text, _ = await ask(a, b, "push", frame_stream.encode_frames(frames))
            if status == 429:
                break
        assert status == 429
        assert budget.encode() in text


@on_a_loop
async def test_a_request_that_is_sent_twice_is_answered_once() -> None:
    async with federation("ab", gossip=False) as (a, b):
        signed = sign(a, b, "hello", HELLO)
        assert [(await post(b.me.url, "hello", HELLO, Authorization=signed))[0] for _ in range(3)] == [200, 401, 401]
        assert b.log.asked == 1


@on_a_loop
async def test_a_body_has_its_limit_also_when_it_does_not_say_its_length() -> None:
    async def endless() -> AsyncIterator[bytes]:
        for _ in range(2 * messages.BODY_BYTES_MAX >> 16):
            yield bytes(1 << 16)

    async with federation("ab", gossip=False) as (a, b):
        before, status = hits("body_size"), 413
        # The server may close the connection while the body is still being sent.
        with suppress(aiohttp.ClientConnectionError):
            status = (await post(b.me.url, "push", endless(), Authorization=sign(a, b, "push", b"")))[0]
        assert status == 413
        assert hits("body_size") == before + 1


@on_a_loop
async def test_segments_under_way_have_bounded_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_checks, "LIMIT_DELAY_S", 0.01)
    monkeypatch.setattr(quotas, "PEER_SEGMENTS_MAX", 9)
    async with federation("ab", gossip=False) as (a, b):
        status, text, _ = await ask(
            a, b, "push", frame_stream.encode_frames([frame(a.me.author, seq) for seq in range(1, 11)])
        )
        assert status == 429
        assert b"a has 10 segments in flight; 9 is the limit" in text
        assert not b.log.received
        assert (await ask(a, b, "push", frame_stream.encode_frames([frame(a.me.author, 1)])))[0] == 200


@on_a_loop
async def test_bodies_have_bounded_room_and_small_ones_always_some(monkeypatch: pytest.MonkeyPatch) -> None:
    """A body takes room when its bytes arrive, not when it is announced."""
    monkeypatch.setattr(request_checks, "LIMIT_DELAY_S", 0.01)
    monkeypatch.setattr(quotas, "BYTES_MAX", 3 << 20)
    async with federation("abcd", gossip=False) as (a, b, c, d):
        body, slow = bytes(messages.BODY_BYTES_MAX), []
        for caller in (a, a, c):
            reader, writer = await dial(b)
            writer.write(head(caller, b, "push", body) + body[:10])
            slow.append((reader, writer))
        frames = frame_stream.encode_frames([frame(d.me.author, 1, 1 << 20)])
        assert (await ask(d, b, "push", frames))[0] == 200, "the slow bodies hold only 30 bytes so far"
        for _, writer in slow:
            writer.write(body[10 : 1 << 20])
        await until(lambda: b.server._checks._quotas.reserved_bytes >= 3 << 20, "the slow bodies hold all the room")
        assert (await ask(d, b, "push", frames))[0] == 429
        assert (await ask(d, b, "hello", HELLO))[0] == 200
        for _, writer in slow:
            writer.transport.abort()


@on_a_loop
async def test_slow_pulls_take_no_slot_of_short_requests() -> None:
    """Enough members pull slowly to take all places for pulls."""
    names = "abcdefghi"
    async with federation(names + "z", gossip=False) as nodes:
        *callers, last, z = nodes
        z.log.append(z.me.author, 60, size=1 << 20)
        have, pulls = messages.encode_have({z.me.author: []}), []
        for caller in callers:
            for _ in range(request_checks.PEER_REQUESTS_MAX):
                reader, writer = await dial(z)
                writer.write(head(caller, z, "pull", have) + have)
                assert b" 200 " in await reader.readline()
                pulls.append(writer)
        assert len(pulls) == request_checks.REQUESTS_MAX
        assert (await ask(last, z, "hello", HELLO))[0] == 200
        assert (await ask(callers[0], z, "push", frame_stream.encode_frames([frame(callers[0].me.author, 1)])))[
            0
        ] == 200
        assert (await ask(last, z, "pull", have))[0] == 503
        for writer in pulls:
            writer.transport.abort()


@on_a_loop
async def test_a_body_that_comes_slowly_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a short time of grace, a body must come at a minimum rate. It does not matter how long
    the whole body may take."""
    monkeypatch.setattr(quotas, "BODY_GRACE_S", 0.3)
    async with federation("ab", gossip=False) as (a, b):
        before, body = hits("body_rate"), bytes(1 << 20)
        reader, writer = await dial(b)
        writer.write(head(a, b, "push", body))
        answer = asyncio.ensure_future(reader.readline())
        for _ in range(100):
            writer.write(body[:100])
            await asyncio.wait([answer], timeout=0.05)
            if answer.done():
                break
        assert b" 408 " in answer.result()
        assert hits("body_rate") == before + 1
        await hung_up(reader, writer)


@on_a_loop
async def test_an_unauthenticated_client_has_one_request_and_a_member_keeps_its_connection() -> None:
    async with federation("ab", gossip=False) as (a, b):
        for request, closes in (
            (b"GET /ping HTTP/1.1\r\nHost: b\r\n\r\n", True),
            (b"GET /nowhere HTTP/1.1\r\nHost: b\r\n\r\n", True),
        ):
            reader, writer = await dial(b)
            writer.write(request * 2)
            said = await asyncio.wait_for(reader.read(), 3)
            assert closes
            assert said.count(b"HTTP/1.1 ") == 1
            writer.close()
        reader, writer = await dial(b)
        for _ in range(3):
            writer.write(head(a, b, "hello", HELLO) + HELLO)
            said = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 3)
            assert b" 200 " in said
            assert b"close" not in said.lower()
            await reader.readexactly(int(said.lower().partition(b"content-length: ")[2].split()[0]))
        writer.close()


@on_a_loop
async def test_a_member_has_only_so_many_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_checks, "LIMIT_DELAY_S", 0.01)
    monkeypatch.setattr(listener, "MEMBER_CONNECTIONS_MAX", 2)
    async with federation("abc", gossip=False) as (a, b, c):
        kept = []
        for status in (b" 200 ", b" 200 ", b" 429 "):
            reader, writer = await dial(b)
            writer.write(head(a, b, "hello", HELLO) + HELLO)
            assert status in await reader.readline()
            kept.append(writer)
        assert (await ask(c, b, "hello", HELLO))[0] == 200
        kept[0].transport.abort()
        for writer in kept:
            writer.close()
        await until(lambda: not b.listener._members, "their places are free", BEFORE_TIMERS_S)


@on_a_loop
async def test_unauthenticated_clients_make_room_for_whoever_comes() -> None:
    """This holds for any number of such clients, however fast new ones come."""
    async with federation("ab", start=False) as (a, b):
        await b.start(gossip=False, connections_max=10, header_s_max=30.0, behind_proxy=True)
        before = hits("connections")
        silent = [await dial(b) for _ in range(40)]
        assert (await ask(a, b, "hello", HELLO))[0] == 200
        assert hits("connections") > before
        gone = [await asyncio.wait_for(reader.read(), 3) for reader, _ in silent[:30]]
        assert gone == [b""] * 30
        for _, writer in silent:
            writer.close()


@on_a_loop
async def test_a_source_has_only_so_many_connections_and_not_too_fast(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "SOURCE_CONNECTIONS_MAX", 3)
    async with federation("ab", start=False) as (a, b):
        await b.start(gossip=False, source_rate=Budget(0.01, 6))
        held = [await asyncio.open_connection("127.0.0.1", b.port, local_addr=("127.0.0.9", 0)) for _ in range(4)]
        await hung_up(*held.pop())
        for _, writer in held:
            writer.close()
        before = hits("source_rate")
        await until(lambda: not b.listener._sources, "the connections are closed", BEFORE_TIMERS_S)
        for _ in range(4):
            _, writer = await asyncio.open_connection("127.0.0.1", b.port, local_addr=("127.0.0.9", 0))
            writer.close()
        await until(lambda: hits("source_rate") > before, "a connection was refused because they come too fast")
        assert (await ask(a, b, "hello", HELLO))[0] == 200, "another address has limits of its own"


@pytest.mark.parametrize("is_renamed", [False, True])
@on_a_loop
async def test_an_aiohttp_that_hides_waiting_requests_is_reported(
    is_renamed: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    if is_renamed:
        monkeypatch.setattr(listener, "_WAITING_REQUESTS", "_another_name")
    async with federation("ab", gossip=False) as (a, b):
        assert (await ask(a, b, "hello", HELLO))[0] == 200
    assert ("nsync cannot limit them" in caplog.text) is is_renamed


@on_a_loop
async def test_requests_sent_ahead_end_the_connection() -> None:
    async with federation("ab", gossip=False) as (_, b):
        before = hits("requests_ahead")
        reader, writer = await dial(b)
        writer.write(b"GET /ping HTTP/1.1\r\nHost: b\r\n\r\n" * 1000)
        await hung_up(reader, writer)
        assert hits("requests_ahead") == before + 1


@on_a_loop
async def test_an_answer_that_nobody_reads_ends_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "WRITE_S_MAX", 0.2)
    monkeypatch.setattr(listener, "WATCH_S", 0.05)
    async with federation("ab", gossip=False) as (a, b):
        b.log.append(b.me.author, 60, size=1 << 20)
        before, have = hits("write_time"), messages.encode_have({b.me.author: []})
        deaf = socket.create_connection(("127.0.0.1", b.port))
        deaf.sendall(head(a, b, "pull", have) + have)
        await until(lambda: hits("write_time") > before, "the server has closed the connection")
        deaf.close()


@on_a_loop
async def test_a_caller_that_goes_before_its_answer_begins_leaves_no_traceback(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with federation("ab", start=False) as (a, b):
        await b.start(gossip=False, source_rate=GENEROUS)
        have = messages.encode_have({b.me.author: []})
        for n in range(200):
            _, writer = await dial(b)
            writer.write(head(a, b, "pull", have) + have)
            await asyncio.sleep(n % 20 / 4000)
            writer.transport.abort()
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


@on_a_loop
async def test_refusals_fill_no_log(caplog: pytest.LogCaptureFixture) -> None:
    """Only some refusals are logged, with the number of the others. Malformed requests are only
    counted."""
    caplog.set_level(logging.INFO)
    async with federation("ab", start=False) as (_, b):
        await b.start(gossip=False, source_rate=GENEROUS)
        before = hits("malformed")
        for start in (b"POST /nsync/v1/push HTTP/1.1\r\nHost: b\r\n\r\n", b"GET /ping HTTP/1.1\r\n folded: x\r\n\r\n"):
            for _ in range(100):
                reader, writer = await dial(b)
                writer.write(start)
                with suppress(ConnectionError):
                    await asyncio.wait_for(reader.read(), 3)
                writer.close()
        assert hits("malformed") == before + 100
    assert (
        1
        <= len([r for r in caplog.records if "no nsync Authorization header" in r.getMessage()])
        <= quotas.REFUSAL_LOG_BUDGET.burst + 10
    )
    assert not [r for r in caplog.records if r.name.startswith("aiohttp") or r.name == "nsync.transport.http"]


@on_a_loop
async def test_a_database_that_does_not_answer_is_503_and_fills_no_log(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The database may also fail in the middle of an answer. Then the answer is cut off, so that
    nobody takes it for a whole one."""
    allow(monkeypatch)
    caplog.set_level(logging.INFO)
    async with federation("ab", gossip=False) as (a, b):
        b.log.append(b.me.author, 60, size=1 << 20)
        b.log.broken = True
        answers = [await ask(a, b, "hello", HELLO) for _ in range(100)]
        assert {(status, headers.get("Retry-After")) for status, _, headers in answers} == {(503, "1")}
        b.log.broken, b.log.fails_after = False, 2
        with pytest.raises(aiohttp.ClientPayloadError):
            await ask(a, b, "pull", messages.encode_have({b.me.author: []}))
        b.log.fails_after = None
        assert (await ask(a, b, "hello", HELLO))[0] == 200
    told = [r for r in caplog.records if r.levelno >= logging.ERROR]
    assert 1 <= len(told) <= quotas.REFUSAL_LOG_BUDGET.burst + 10
    assert not [r for r in told if r.exc_info]
    assert "a /nsync/v1/hello: OSError: no space left" in told[0].getMessage()


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (b"GET /ping HTTP/1.1\r\nHost: b\r\n" + b"X: y\r\n" * 29 + b"\r\n", b"200"),
        (b"GET /ping HTTP/1.1\r\nHost: b\r\n" + b"X: y\r\n" * listener.HEADERS_MAX + b"\r\n", b"400"),
        (b"GET /ping HTTP/1.1\r\nHost: b\r\nX: " + b"y" * (listener.HEADER_BYTES_MAX + 100) + b"\r\n\r\n", b"400"),
        (b"GET /ping?" + b"y" * (listener.HEADER_BYTES_MAX + 100) + b" HTTP/1.1\r\nHost: b\r\n\r\n", b"400"),
    ],
)
@on_a_loop
async def test_heads_have_bounded_lines_and_numbers_of_lines(request_: bytes, status: bytes) -> None:
    async with federation("ab", gossip=False) as (_, b):
        reader, writer = await dial(b)
        writer.write(request_)
        assert (await asyncio.wait_for(reader.readline(), WAIT_S_MAX)).split()[1] == status
        writer.close()


@pytest.mark.parametrize(("size", "is_answered"), [(1900, True), (2200, False), (20_000, False)])
@pytest.mark.parametrize(
    "head", [b"/ping?%s HTTP/1.1", b"/ping HTTP/1.1\r\nX: %s", b"/ping HTTP/1.1\r\n%s: y"], ids=["url", "value", "name"]
)
@on_a_loop
async def test_a_line_is_bounded_when_it_arrives_in_pieces(head: bytes, size: int, is_answered: bool) -> None:
    """`make test-oldest` runs this with the aiohttp that measures only each piece."""
    request, answer = b"GET " + head % (b"y" * size) + b"\r\nHost: b\r\n\r\n", b""
    async with federation("ab", gossip=False) as (_, b):
        reader, writer = await dial(b)
        with suppress(ConnectionError):
            for start in range(0, len(request), 500):
                await asyncio.sleep(0.01)
                writer.write(request[start : start + 500])
                await writer.drain()
            answer = await asyncio.wait_for(reader.readline(), WAIT_S_MAX)
        writer.close()
    assert answer.startswith(b"HTTP/1.1 200") == is_answered


@on_a_loop
async def test_behind_a_proxy_the_source_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "SOURCE_CONNECTIONS_MAX", 3)
    async with federation("ab", start=False) as (a, b):
        await b.start(gossip=False, behind_proxy=True, source_rate=Budget(0.01, 1))
        proxied = [await dial(b) for _ in range(20)]
        assert (await ask(a, b, "hello", HELLO))[0] == 200
        for _, writer in proxied:
            writer.close()


def test_every_limit_has_a_counter() -> None:
    """So a limit that was never reached shows 0, and each counter has a name that is documented."""
    assert {*quotas.PEER_BUDGETS, quotas.BYTES, quotas.SEGMENTS} < set(metrics.LIMITS)
    assert {labels[0] for labels in HITS._metrics} <= set(metrics.LIMITS)
