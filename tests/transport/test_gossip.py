"""Tests that peers exchange their logs over real sockets, and that a peer that is slow, down, lying
or unknown does no harm.

The logs are in memory. A frame has a small header with the author and the seq, and then random
bytes.
"""

from __future__ import annotations

import asyncio
import logging
import random
import threading
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Callable, Optional

import aiohttp
import pytest
import zstandard

from nsync.common.clocks import monotonic_ms
from nsync.core.charter.charter import Instance
from nsync.core.log.heads import Head, Receipt
from nsync.errors import NotAuthorised, NsyncError, ProtocolError, TransportError
from nsync.signing import SigningKey
from nsync.store.logs import progress
from nsync.store.peers.peer_record import PeerRecord
from nsync.transport.exchange import Peer
from nsync.transport.gossip import Gossip
from nsync.transport.http.client import open_session
from nsync.transport.http.request_checks import PEER_REQUESTS_MAX
from nsync.transport.peer_clocks import CLOCK_HEADER
from nsync.transport.peer_state import Meter
from nsync.transport.ports import AsyncLog, OnBatch
from nsync.transport.protocol import frame_stream, messages, sync_plan
from nsync.transport.protocol.messages import Roster
from nsync.transport.relay import RELAY_S_MAX
from tests.support.network.in_process import (
    AUTHORS,
    BEFORE_TIMERS_S,
    HELLO,
    MemoryLog,
    Node,
    ask,
    client,
    converged,
    dial,
    federation,
    frame,
    head,
    hung_up,
    members,
    on_a_loop,
    post,
    sign,
)
from tests.support.simulator.federation import bare, instance
from tests.support.waiting import until


def write(node: Node[MemoryLog], count: int = 1, size: int = 100) -> None:
    node.log.append(node.me.author, count, size)
    node.gossip.wake()


async def served(caller: Node[Any], callee: Node[Any]) -> None:
    """Waits until `callee` has places for everything that `caller` may ask. Before that, it answers
    503 or closes the connection."""

    async def is_served(verb: str, body: bytes) -> bool:
        try:
            status, _, _ = await ask(caller, callee, verb, body)
        except (aiohttp.ClientConnectionError, ConnectionError):
            return False
        return status != 503

    await until(lambda: is_served("hello", HELLO), "a hello is served")
    await until(lambda: is_served("pull", messages.encode_have({})), "a pull is served")


async def nothing(_: Sequence[bytes]) -> bool:
    raise AssertionError("nothing came whole")


# ---- convergence


@on_a_loop
async def test_three_nodes_converge() -> None:
    async with federation("abc") as nodes:
        for node in nodes:
            node.log.append(node.me.author, 50)
        await until(converged(*nodes), "all nodes have all logs")
        assert sum(map(len, nodes[0].log.segments.values())) == 150
        assert all(node.applied for node in nodes)
        assert all(threading.get_ident() not in node.log.threads for node in nodes)
        await until(
            lambda: all(not state.reason for node in nodes for state in node.gossip.status()), "all peers are healthy"
        )


@on_a_loop
async def test_a_local_segment_is_pushed_at_once() -> None:
    async with federation("abc", interval_s=3600) as nodes:
        await until(lambda: nodes[0].met("b", "c"), "met")
        write(nodes[0])
        await until(converged(*nodes), "all nodes have it, though no timer has fired")


@on_a_loop
async def test_a_local_segment_does_not_wait_for_a_hello() -> None:
    async with federation("ab", interval_s=3600, start=False) as (a, b):
        await b.start(gossip=False)
        await a.start()
        await until(lambda: a.met("b"), "met")
        for count in (1, 2):
            write(a)
            await until(lambda: a.gossip.records()[0].heads == tuple(a.log.heads()), "its only hello finds it at b")
            assert b.log.received == [1] * count


@on_a_loop
async def test_a_peer_may_close_idle_connections_earlier(monkeypatch: pytest.MonkeyPatch) -> None:
    """Released nodes and proxies do."""
    monkeypatch.setattr("nsync.transport.http.listener.KEEPALIVE_S", 0.05)
    async with federation("ab", interval_s=3600, start=False) as (a, b):
        await b.start(gossip=False)
        await a.start()
        await until(lambda: a.met("b") and not b.listener._connections, "b has closed the connection")
        write(a)
        await until(converged(a, b), "b has it")


@on_a_loop
async def test_what_comes_from_a_peer_is_passed_on() -> None:
    """a can reach only b, and b tells c. The timers never fire."""
    async with federation("abc", interval_s=3600, start=False) as (a, b, c):
        a.charter = bare([a.me, b.me])
        for node in (b, c, a):
            await node.start()
        await until(lambda: a.met("b") and b.met("c"), "met")
        write(a)
        await until(lambda: a.me.author in c.log.segments, "c has it")


@on_a_loop
async def test_many_wake_ups_make_few_exchanges() -> None:
    async with federation("ab", interval_s=3600) as (a, b):
        await until(lambda: a.met("b"), "met")
        for _ in range(500):
            write(a)
        await until(converged(a, b), "b has all")
        assert len(b.log.received) <= 3

        async def is_quiet() -> bool:
            before = a.log.asked + b.log.asked
            await asyncio.sleep(2 * RELAY_S_MAX)  # b tells its peers
            return a.log.asked + b.log.asked == before

        await until(is_quiet, "nobody asks any more")
        assert a.log.asked + b.log.asked < 30


@pytest.mark.long
@on_a_loop
async def test_a_log_larger_than_one_batch_comes_in_bounded_batches() -> None:
    async with federation("ab", gossip=False) as (a, b):
        a.log.append(a.me.author, 24, size=1 << 20)
        a.log.append(a.me.author, 3000)
        (report,) = await b.gossip.sync_once()
        assert report == ("a", 3024, 0, "")
        assert max(b.log.received) <= messages.BATCH_FRAMES_MAX
        assert len(b.log.received) >= 24 * 1024 // 4096 + 3
        b.log.append(b.me.author, 24, size=1 << 20)
        (report,) = await b.gossip.sync_once()
        assert report == ("a", 0, 24, "")
        assert converged(a, b)()


@pytest.mark.long
@on_a_loop
async def test_a_log_larger_than_one_pull_is_asked_for_again() -> None:
    count = 2 * (messages.PULL_BYTES_MAX >> 20)
    async with federation("ab", gossip=False) as (a, b):
        a.log.append(a.me.author, count, size=1 << 20)
        (report,) = await b.gossip.sync_once()
        assert report == ("a", count, 0, "")


@on_a_loop
async def test_in_sync_costs_one_small_round_trip() -> None:
    async with federation("ab", gossip=False) as (a, b):
        for node in (a, b):
            for author in AUTHORS[:36]:
                node.log.append(author)
        roster, digest = Roster(a.charter), sync_plan.digest(a.log.heads())
        question = messages.encode_hello(digest, roster.digest, digest)
        status, answer, _ = await ask(a, b, "hello", question)
        assert (status, len(question), len(answer)) == (200, 57, 4)
        b.log.append(b.me.author)
        _, answer, _ = await ask(a, b, "hello", question)
        assert messages.decode_hello_reply(answer, roster) == (
            messages.VERSION,
            [b.log.heads()[-1]],
            True,
        ), "b tells only what has changed"
        _, answer, _ = await ask(a, b, "hello", question)
        assert len(messages.decode_hello_reply(answer, roster).heads or []) == 37, (
            "b no longer remembers the state that the caller names, so it tells all heads"
        )


# ---- failures


@on_a_loop
async def test_a_peer_goes_down_and_comes_back() -> None:
    async with federation("abc") as (a, b, c):
        await until(lambda: a.met("c"), "met")
        await c.stop()
        write(a, 10)
        await until(converged(a, b), "b has it although c is down")
        await until(lambda: a.peer("c").failures >= 2, "a knows that c is down")
        state = a.peer("c")
        assert c.me.url in state.reason
        assert state.since_ms is not None
        assert state.next_try_ms is not None
        write(b, 5)
        await c.start()
        await until(converged(a, b, c), "c has caught up")
        await until(lambda: a.peer("c").failures == 0, "a knows that c is back")
        assert a.peer("c").reason == ""


@on_a_loop
async def test_a_wake_up_respects_the_back_off(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "nsync.transport")
    async with federation("ab", interval_s=3600, start=False) as (a, _):
        await a.start()
        await until(lambda: a.peer("b").failures == 1, "a knows that b is down")
        next_try_ms = a.peer("b").next_try_ms
        for _ in range(20):
            a.gossip.wake()
            await asyncio.sleep(0)
        assert a.peer("b").failures == 1
        await until(lambda: a.peer("b").failures == 2, "tried again", BEFORE_TIMERS_S)
        assert monotonic_ms() >= next_try_ms - 20
    told = [r for r in caplog.records if r.levelno == logging.WARNING]
    assert len(told) == 1, "the failure is logged once, and not at each try"


@on_a_loop
async def test_who_calls_is_tried_at_once_and_if_it_does_not_answer_not_again_for_a_while() -> None:
    async with federation("ab", interval_s=3600, start=False) as (a, b):
        await a.start()
        a.gossip.restore([PeerRecord("b", failures=20)])
        while a.peer("b").pause_ms(monotonic_ms()) < 2 * BEFORE_TIMERS_S * 1000:  # until a long pause is drawn
            before = a.peer("b").failures
            a.gossip.reset("b")
            await until(lambda: a.peer("b").failures > before, "a has tried b again")  # noqa: B023
        meter = Meter()
        async with client(b, a, meter=meter) as calls:
            before = a.peer("b").failures
            await calls.hello(bytes(16))
            await until(
                lambda: a.peer("b").failures == before + 1, "a has tried b, which does not answer yet", BEFORE_TIMERS_S
            )
            for _ in range(5):
                await calls.hello(bytes(16))
                assert b.me.url in meter.unreached, "a tells b that its URL does not answer"
            await asyncio.sleep(0.5)
            assert a.peer("b").failures <= before + 2, (
                "more calls of b cause no more tries; only the back-off itself may cause one"
            )


@on_a_loop
async def test_who_calls_and_answers_is_well_again() -> None:
    async with federation("ab", interval_s=3600, start=False) as (a, b):
        await a.start()
        a.gossip.restore([PeerRecord("b", failures=20)])
        while a.peer("b").pause_ms(monotonic_ms()) < 2 * BEFORE_TIMERS_S * 1000:
            before = a.peer("b").failures
            a.gossip.reset("b")
            await until(lambda: a.peer("b").failures > before, "a has tried b again")  # noqa: B023
        assert a.peer("b").reason
        await b.start(gossip=False)
        meter = Meter()
        async with client(b, a, meter=meter) as calls:
            await calls.hello(bytes(16))
            assert meter.unreached == "", "a has not tried b since it runs again"
            await until(
                lambda: a.peer("b").failures == 0, "b is healthy again, long before its back-off ends", BEFORE_TIMERS_S
            )


class Scripted:
    """Plays a peer with prepared answers to hello: an error, or None for "in sync"."""

    def __init__(self, name: str, answers: list[Optional[NsyncError]]) -> None:
        self.name = name
        self.answers = answers
        self.documents: Optional[bytes] = None

    async def hello(self, digest: bytes, since: Optional[bytes]) -> messages.HelloReply:
        error = self.answers.pop(0)
        if error is not None:
            raise error
        return messages.HelloReply(messages.VERSION, None)

    async def exchange_documents(self, digests: Collection[bytes], texts: Sequence[str]) -> messages.Documents:
        raise AssertionError("in sync")

    async def tell(self, heads: Sequence[Head]) -> bool:
        raise AssertionError("in sync")

    async def pull(self, have: sync_plan.Have, take: OnBatch) -> None:
        raise AssertionError("in sync")

    async def push(self, frames: Sequence[bytes]) -> Receipt:
        raise AssertionError("in sync")


@on_a_loop
async def test_a_row_of_failures_is_told_when_it_begins_and_when_it_ends(caplog: pytest.LogCaptureFixture) -> None:
    """One broken line shows itself in several ways: refused connections, time-outs, and errors of a
    proxy."""
    caplog.set_level(logging.INFO, "nsync.transport")
    charter, _ = members("ab")
    peer = Scripted(
        "b",
        [TransportError("not reached"), TransportError("no answer in time"), ProtocolError("502"), None, None],
    )

    @asynccontextmanager
    async def connect() -> AsyncIterator[Callable[[Instance, Meter], Peer]]:
        yield lambda *_: peer

    gossip = Gossip(charter, charter.instances[0], AsyncLog(MemoryLog(), None), connect, random.Random(1))
    while peer.answers:
        await gossip.sync_once()
    assert [record.getMessage() for record in caplog.records] == [
        "peer b: no answer in time (no answer since this node started; retrying until it succeeds)",
        "peer b: recovered after 3 failures in 0 s",
    ]


@on_a_loop
async def test_a_slow_peer_delays_nobody() -> None:
    async def silence(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    async with federation("abc", start=False) as (a, b, c):
        mute = await asyncio.start_server(silence, "127.0.0.1", c.port)
        await a.start()
        await b.start()
        write(a, 10)
        await until(converged(a, b), "b has it")
        assert not a.peer("c").failures
        assert not b.peer("c").failures, "a and b are still waiting for c"
        await a.stop()
        await b.stop()
        mute.close()
        await mute.wait_closed()


@on_a_loop
async def test_an_interrupted_pull_resumes() -> None:
    async with federation("ab", gossip=False) as (a, b):
        a.log.append(a.me.author, 12, size=1 << 20)
        a.log.fails_after = 2
        (report,) = await b.gossip.sync_once()
        assert report.pulled == 6
        assert "could not be reached" in report.error
        a.log.fails_after = None
        (report,) = await b.gossip.sync_once()
        assert report == ("a", 6, 0, "")


@on_a_loop
async def test_what_is_refused_is_told_once_and_the_rest_goes_on(caplog: pytest.LogCaptureFixture) -> None:
    refused, other = AUTHORS[:2]
    caplog.set_level(logging.INFO, "nsync.transport")
    async with federation("ab", start=False) as (a, b):
        a.log.append(refused, 3)
        a.log.append(other, 3)
        b.log.append(b.me.author, 2)
        b.log.refuses = {refused}
        await a.start(gossip=False)
        await b.start()
        await until(lambda: b.peer("a").failures >= 3, "b backs off")
        assert len(b.log.segments[other]) == 3
        assert len(a.log.segments[b.me.author]) == 2
        assert "refused" in b.peer("a").reason
        assert "\n" not in b.peer("a").reason
    assert len([r for r in caplog.records if "a sent a segment that is refused" in r.getMessage()]) == 1


@on_a_loop
async def test_a_refused_push_stops_and_is_told() -> None:
    async with federation("ab", gossip=False) as (a, b):
        a.log.append(bytes(16), 8, size=1 << 20)
        b.log.refuses = {bytes(16)}
        (report,) = await a.gossip.sync_once()
        assert "b refuses a segment that is stored here" in report.error
        assert report.pushed == 0
        assert len(b.log.received) == 1, "the second batch is not sent"


@on_a_loop
async def test_a_peer_that_announces_what_it_does_not_send_is_backed_off() -> None:
    async with federation("ab", interval_s=3600, start=False) as (a, b):
        b.log.announced = [Head(b.me.author, 99, bytes(16))]
        await b.start(gossip=False)
        await a.start()
        await until(lambda: a.peer("b").failures == 1, "a has noticed that something is missing")
        assert "did not come" in a.peer("b").reason


@on_a_loop
async def test_after_a_restore_only_a_new_answer_vouches() -> None:
    async with federation("abc", interval_s=3600, start=False) as (a, b, c):
        await b.start(gossip=False)
        await c.start(gossip=False)
        await a.start()
        await a.gossip.all_met.wait()
        b.log.append(b.me.author)
        await c.stop()
        assert progress.offers(a.gossip.records()) == [(), ()]
        a.gossip.meet_again()
        assert progress.offers(a.gossip.records()) == []
        await a.gossip.all_met.wait()
        assert progress.offers(a.gossip.records()) == [tuple(b.log.heads())]


@on_a_loop
async def test_announced_heads_are_known_until_the_peer_reports_all_its_heads() -> None:
    """A node that catches up waits for them before it shows new data (R7.21)."""
    async with federation("ab", interval_s=3600) as (a, b):
        await a.gossip.all_met.wait()
        promised, unknown = Head(b.me.author, 99, bytes(16)), Head(b"\xff" * 16, 5, bytes(16))
        a.gossip.told("b", [promised, unknown])
        assert a.gossip.announced() == [promised]
        await a.gossip.sync_once()
        await a.gossip.sync_once()
        assert a.gossip.announced() == []


@on_a_loop
async def test_a_log_that_breaks_does_not_end_the_gossip(caplog: pytest.LogCaptureFixture) -> None:
    async with federation("ab") as (a, b):
        b.log.append(b.me.author, 5)
        a.log.broken = True
        await until(lambda: "no space left" in a.peer("b").reason, "the reason is shown")
        a.log.broken = False
        await until(converged(a, b), "a has caught up")


@on_a_loop
async def test_cancelling_the_gossip_in_the_middle_of_a_pull_leaves_nothing() -> None:
    async with federation("ab", start=False) as (a, b):
        a.log.append(a.me.author, 200, size=1 << 20)
        await a.start(gossip=False)
        await b.start()
        await until(lambda: bool(b.log.received), "the pull has begun")
        await b.stop()
        await until(lambda: bool(b.applied), "what is stored is announced, although nobody waits for it")
        assert len(b.log.segments[a.me.author]) < 200


# ---- unauthenticated clients and limits


@on_a_loop
async def test_an_unauthenticated_client_gets_401_and_nothing_else() -> None:
    async with federation("ab", gossip=False) as (a, b):
        wrong = SigningKey(bytes(32))
        for key, me in ((wrong, a.me), (wrong, instance("a", wrong.public, a.me.url))):
            async with client(a, b, key, me) as peer:
                with pytest.raises(NotAuthorised, match=f"b .{b.me.url}.* compare .nsync charter show"):
                    await peer.hello(bytes(16))
        for verb in ("hello", "pull", "push"):
            status, body, headers = await post(b.me.url, verb, b"x" * 100)
            assert (status, body) == (401, b"")
            assert set(headers) <= {"Content-Length", "Content-Type", "Date", "Server", "Connection", CLOCK_HEADER}
        assert not b.log.threads, "the log was not asked"


@on_a_loop
async def test_a_body_is_not_read_for_an_unauthenticated_client() -> None:
    async with federation("ab", gossip=False) as (_, b):
        reader, writer = await dial(b)
        writer.write(b"POST /nsync/v1/push HTTP/1.1\r\nHost: b\r\nContent-Length: 1000000\r\n\r\n")
        assert b" 401 " in await reader.readline()
        await hung_up(reader, writer)


@on_a_loop
async def test_ping_needs_no_key() -> None:
    async with federation("a", gossip=False) as (a,), open_session() as http, http.get(f"{a.me.url}/ping") as response:
        assert set(await response.json()) == {"version"}


@pytest.mark.parametrize(
    ("verb", "body", "headers", "status", "text"),
    [
        ("push", bytes(messages.BODY_BYTES_MAX + 1), {}, 413, b"exceeded"),
        ("hello", bytes(messages.HELLO_BYTES_MAX + 1), {}, 413, b"exceeded"),
        ("hello", b"\xc0", {}, 400, b"hello: not a list of at most 128 entries"),
        ("hello", b"", {}, 400, b"hello: not msgpack"),
        ("hello", b"\x93\x07\x09\xc4\x10" + bytes(16), {}, 400, b"versions 7 to 9, this nsync speaks 3 to 3"),
        (
            "hello",
            b"\x93\x01\x01\xc4\x10" + bytes(16),
            {},
            400,
            b"versions 1 to 1, this nsync speaks 3 to 3; upgrade the older one",
        ),
        ("pull", b"\x92\x03\x91\x92\xc4\x01x\x01", {}, 400, b"author: not 16 bytes"),
        ("push", b"not zstd", {}, 400, b"frames: not a zstd stream"),
        ("push", frame_stream.encode_frames([bytes(64)])[:-3], {}, 400, b"truncated"),
        ("hello", b"\x93\x01\x01\xc4\x10" + bytes(16), {"Content-Encoding": "deflate"}, 415, b"Content-Encoding"),
    ],
)
@on_a_loop
async def test_members_are_told_what_is_wrong(
    verb: str, body: bytes, headers: dict[str, str], status: int, text: bytes
) -> None:
    async with federation("ab", gossip=False) as (a, b):
        answered = await ask(a, b, verb, body, **headers)
        assert answered[0] == status
        assert text in answered[1]
        assert len(answered[1]) < 200


@on_a_loop
async def test_a_replaced_body_is_refused() -> None:
    async with federation("ab", gossip=False) as (a, b):
        signed = sign(a, b, "push", frame_stream.encode_frames([frame(a.me.author, 1)]))
        other = frame_stream.encode_frames([frame(a.me.author, 2)])
        assert (await post(b.me.url, "push", other, Authorization=signed))[:2] == (401, b"")
        assert not b.log.received


@on_a_loop
async def test_slow_bodies_and_slow_headers_are_hung_up_on() -> None:
    async with federation("ab", start=False) as (a, b):
        await b.start(gossip=False, body_s_max=0.2, header_s_max=0.2)
        reader, writer = await dial(b)
        writer.write(head(a, b, "push", bytes(1000)) + b"0")
        assert b" 408 " in await reader.readline()
        await hung_up(reader, writer)
        for start in (b"", b"POST /nsync/v1/push HTT"):
            reader, writer = await dial(b)
            writer.write(start)
            await hung_up(reader, writer)
        assert (await ask(a, b, "hello", HELLO))[0] == 200, "the place is free again"


@on_a_loop
async def test_a_caller_that_hangs_up_in_the_middle_frees_its_request_slot(caplog: pytest.LogCaptureFixture) -> None:
    async with federation("ab", gossip=False) as (a, b):
        b.log.append(b.me.author, 60, size=1 << 20)
        have = messages.encode_have({b.me.author: []})
        for _ in range(2 * PEER_REQUESTS_MAX):
            for request in (head(a, b, "push", bytes(1000)) + b"x", head(a, b, "pull", have) + have):
                reader, writer = await dial(b)
                writer.write(request)
                await asyncio.sleep(0.02)  # the request should begin now; if it does not, this test only shows less
                writer.transport.abort()
                await served(a, b)
        for _ in range(3):
            reader, writer = await dial(b)
            writer.write(b"POST /nsync/v1/push HTTP/1.1\r\nHost: b\r\nContent-Length: 1000000\r\n\r\nx")
            await reader.readline()
            writer.transport.abort()
    assert not [r for r in caplog.records if r.levelno >= logging.ERROR], "no traceback"


@on_a_loop
async def test_beyond_its_request_slots_a_peer_is_asked_to_come_later() -> None:
    async with federation("abc", gossip=False) as (a, b, c):
        b.log.append(b.me.author, 60, size=1 << 20)
        have, pulls = messages.encode_have({b.me.author: []}), []
        for _ in range(PEER_REQUESTS_MAX):
            reader, writer = await dial(b)
            writer.write(head(a, b, "pull", have) + have)
            assert b" 200 " in await reader.readline()
            pulls.append(writer)
        status, _, headers = await ask(a, b, "pull", have)
        assert status == 503
        assert headers["Retry-After"] == "1"
        assert (await ask(c, b, "pull", messages.encode_have({})))[0] == 200, "other peers are still served"
        async with client(a, b) as peer:
            with pytest.raises(TransportError, match="not able to answer now: 503 busy"):
                await peer.pull({}, nothing)
        for writer in pulls:
            writer.transport.abort()


@on_a_loop
async def test_beyond_the_greatest_number_of_connections_a_new_one_is_closed() -> None:
    async with federation("ab", start=False) as (a, b):
        await b.start(gossip=False, connections_max=2)
        first = [await dial(b) for _ in range(2)]
        for reader, writer in first:
            writer.write(head(a, b, "hello", HELLO) + HELLO)
            assert b" 200 " in await reader.readline()
        await hung_up(*await dial(b))
        for _, writer in first:
            writer.transport.abort()
        await served(a, b)


@on_a_loop
async def test_the_client_dials_from_the_address_it_is_given_and_through_no_proxy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    callers: list[str] = []

    async def note(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        callers.append(writer.get_extra_info("peername")[0])
        writer.close()

    async with federation("ab", start=False) as (a, b):
        server = await asyncio.start_server(note, "127.0.0.1", b.port)
        a.source_address = "127.0.0.2"
        await a.start(gossip=False)
        (report,) = await a.gossip.sync_once()
        assert callers == ["127.0.0.2"]
        assert "could not be reached" in report.error
        server.close()
        await server.wait_closed()


@on_a_loop
async def test_the_client_believes_no_server() -> None:
    """Redirects, encodings, endless answers and compressed bombs end in an error that names the
    peer."""
    bomb = zstandard.ZstdCompressor().compress(bytes(1 << 28))
    redirect = b"HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:1/\r\nContent-Length: 0\r\n\r\n"
    encoded = b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: 0\r\n\r\n"
    answers = {
        redirect: "unexpected answer 302",
        encoded: "unexpected answer 200",
        b"HTTP/1.1 200 OK\r\n\r\n" + bytes(1 << 20): "answered more than",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n\xff\xff": "hello reply",
        b"HTTP/1.1 500 \r\nContent-Length: 3\r\n\r\n\x1b\n\xff": r"500 \?\?\?",
        b"nonsense\r\n\r\n": "could not be reached",
        b"": "could not be reached",
    }
    async with federation("ab", start=False) as (a, b):
        answer = b""

        async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.readuntil(b"\r\n\r\n")
            await reader.read(1 << 10)
            writer.write(answer)
            with suppress(ConnectionError):
                await writer.drain()
            writer.close()

        server = await asyncio.start_server(respond, "127.0.0.1", b.port)
        for answer, text in answers.items():  # noqa: B007  (respond sends it)
            async with client(a, b) as peer:
                with pytest.raises((TransportError, ProtocolError), match=text) as raised:
                    await peer.hello(bytes(16))
            assert b.me.url in str(raised.value)
        async with client(a, b) as peer:
            answer = b"HTTP/1.1 200 OK\r\n\r\n" + bomb
            with pytest.raises(ProtocolError):
                await peer.pull({}, nothing)
        server.close()
        await server.wait_closed()
