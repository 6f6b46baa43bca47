"""Tests that a node that lacks much catches up over real sockets, and fetches nothing twice.

This must hold when connections break, when it asks several peers, and when its store is slow. The
peers are those of `test_transport`. Between them are wires that a test can cut or slow down.
"""

from __future__ import annotations

import asyncio
import random
import socket
import threading
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Optional

import pytest

from nsync.core.log.heads import Head, Receipt, Refusal, RefusalCode, StoredSegment
from nsync.core.namespace.ops import ACKNOWLEDGE
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from nsync.testbed.layout import free_ports
from nsync.transport import exchange, gossip, pull_claims
from nsync.transport.exchange import PUSH_OPS_MAX
from nsync.transport.gossip import Gossip
from nsync.transport.http.client import over_http
from nsync.transport.ports import AsyncLog
from nsync.transport.protocol import messages, sync_plan
from nsync.transport.protocol.messages import Roster
from tests.support.network.in_process import (
    AUTHORS,
    MemoryLog,
    Node,
    ask,
    client,
    converged,
    federation,
    header_hash,
    members,
    on_a_loop,
    running,
)
from tests.support.network.store_log import NOW_MS, History, StoreLog
from tests.support.simulator.federation import bare
from tests.support.waiting import until, wait_until

SEGMENT_BYTES = 20_000
"""The bytes are random. So a segment has the same size when it is compressed."""


class Wire:
    """Forwards connections to a peer. A test can cut them or slow them down."""

    def __init__(self, to: int, listener: socket.socket) -> None:
        self.port, self._listener, self._to = listener.getsockname()[1], listener, to
        self.cut_after: Optional[int] = None
        """After how many bytes from the peer a connection ends."""
        self.bytes_per_s: Optional[int] = None
        self.back = 0
        """How many bytes have come from the peer."""

    @asynccontextmanager
    async def up(self) -> AsyncIterator[None]:
        server = await asyncio.start_server(self._pass, sock=self._listener)
        try:
            yield
        finally:
            server.close()  # from Python 3.12 on, `wait_closed` would wait for the nodes' connections

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, back = await asyncio.open_connection("127.0.0.1", self._to)
        tasks = [
            asyncio.ensure_future(self._copy(reader, back)),
            asyncio.ensure_future(self._copy(there, writer, True)),
        ]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for end in (back, writer):
            end.close()
            with suppress(ConnectionError):
                await end.wait_closed()

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, counted: bool = False) -> None:
        sent = 0
        with suppress(ConnectionError):
            while data := await reader.read(4096):
                if counted and self.cut_after is not None:
                    data = data[: self.cut_after - sent]
                writer.write(data)
                await writer.drain()
                sent += len(data)
                self.back += len(data) * counted
                if counted and self.cut_after is not None and sent >= self.cut_after:
                    return
                if counted and self.bytes_per_s is not None:
                    await asyncio.sleep(len(data) / self.bytes_per_s)


@asynccontextmanager
async def nodes_behind_wires(
    names: str, **options: float
) -> AsyncIterator[tuple[list[Node[MemoryLog]], dict[str, Wire]]]:
    """Yields nodes. The first one is not started, and reaches the others through wires. The others
    only answer. The wires hold their ports first, so that nothing else can get them."""
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in names[1:]]
    charter, keys = members(names)
    nodes = [Node(charter, me, key, MemoryLog(), 3600) for me, key in zip(charter.instances, keys)]
    wires = {node.me.name: Wire(node.port, listener) for node, listener in zip(nodes[1:], listeners)}
    through = (
        replace(i, url=f"http://127.0.0.1:{wires[i.name].port}") if i.name in wires else i for i in charter.instances
    )
    nodes[0].charter = bare(through)
    async with running(nodes, gossip=False, start=False):
        for node in nodes[1:]:
            await node.start(gossip=False)
        async with open_wires(list(wires.values())):
            yield nodes, wires


@asynccontextmanager
async def open_wires(wires: Sequence[Wire]) -> AsyncIterator[None]:
    if not wires:
        yield
        return
    async with wires[0].up(), open_wires(wires[1:]):
        yield


def frames_received(node: Node[MemoryLog]) -> int:
    return sum(node.log.received)


@on_a_loop
async def test_wherever_the_connection_breaks_nothing_that_came_is_fetched_again() -> None:
    """Each connection is cut at a random place: in the head of the answer, within a frame, or
    between two frames."""
    async with nodes_behind_wires("ab") as ((a, b), wires):
        await a.start(gossip=False)
        b.log.append(b.me.author, 300, SEGMENT_BYTES)
        rng, cuts = random.Random(1), 0
        while len(a.log.segments.get(b.me.author, [])) < 300:
            wires["b"].cut_after = rng.choice([150, 1000, 30_000, 200_000, 1_000_000])
            before = len(a.log.segments.get(b.me.author, []))
            (report,) = await a.gossip.sync_once()
            assert report.pulled == len(a.log.segments.get(b.me.author, [])) - before
            cuts += bool(report.error)
            wires["b"].cut_after = None if cuts > 60 else 0
        assert cuts > 5
        assert frames_received(a) == 300, "each segment comes once"
        whole = sum(len(segment.frame) for segment in b.log.segments[b.me.author])
        assert wires["b"].back <= whole + cuts * (messages.FRAME_BYTES_MIN + 2 * (1 << 17)), (
            "a cut costs only what was being sent at that moment"
        )


@on_a_loop
async def test_a_newcomer_pulls_from_all_who_have_it_and_each_segment_once() -> None:
    """Each of the three peers has all 24 logs. They do not exchange anything with each other."""
    async with nodes_behind_wires("abcd") as ((newcomer, *others), wires):
        authors = AUTHORS[1:25]
        for node in others:
            for author in authors:
                node.log.append(author, 700, 500)
        # b is slow, so the others have sent their shares while b still sends its first one.
        wires["b"].bytes_per_s = 3_000_000
        await newcomer.start()
        await until(converged(newcomer, others[0]), "the newcomer has all logs")
        needed = len(authors) * 700
        assert frames_received(newcomer) <= 1.05 * needed
        whole = sum(len(segment.frame) for log in others[0].log.segments.values() for segment in log)
        assert sum(one.back for one in wires.values()) <= 1.05 * whole
        shares = [one.back / whole for one in wires.values()]
        assert min(shares) > 0.15, f"each peer must send a share, but the shares are {shares}"


@on_a_loop
async def test_what_a_dead_peer_was_asked_for_is_taken_from_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """One of the two peers accepts the request, and then sends almost nothing."""
    monkeypatch.setattr(pull_claims, "CLAIM_MS", 300)
    monkeypatch.setattr("nsync.transport.gossip.CLAIM_MS", 300)
    async with nodes_behind_wires("abc") as ((newcomer, *others), wires):
        authors = AUTHORS[1:9]
        for node in others:
            for author in authors:
                node.log.append(author, 1200, 500)
        wires["b"].bytes_per_s = 20_000
        await newcomer.start()
        await until(converged(newcomer, others[0]), "the newcomer has all logs")
        assert frames_received(newcomer) <= 1.05 * len(authors) * 1200


class LimitedLog(MemoryLog):
    """Stores at most `room` new segments, like a store in which many segments wait to be
    applied."""

    def __init__(self, room: int) -> None:
        super().__init__()
        self.room = room
        self.refused = 0

    def receive(self, frames: Sequence[bytes], sender: str) -> Receipt:
        stored = 0
        for one in frames:
            new = header_hash(one) not in {segment.hash for segment in self.segments.get(one[:16], [])}
            if new and not self.room:
                self.refused += 1
                return Receipt(stored, (Refusal(RefusalCode.NO_ROOM, "wait"),))
            stored += super().receive([one], sender).stored
            self.room -= new
        return Receipt(stored, ())


@on_a_loop
async def test_the_stream_waits_for_the_store() -> None:
    """Only a limited number of segments may wait to be applied. When the limit is reached, the
    sender waits too. Nothing is fetched twice, and the exchange does not fail."""
    charter, keys = members("ab")
    a, b = (
        Node(charter, me, key, log, 3600)
        for me, key, log in zip(charter.instances, keys, (LimitedLog(50), MemoryLog()))
    )
    async with running([a, b], gossip=False):
        b.log.append(b.me.author, 2000, 5000)
        pulling = asyncio.ensure_future(a.gossip.sync_once())
        while not pulling.done():
            await asyncio.sleep(0.02)
            if not a.log.room:
                a.log.room = 400
                a.gossip.applied()
        ((report,),) = (await pulling,)
        assert report == ("b", 2000, 0, "")
        assert a.log.refused, "the log of a was full at times"
        assert b.log.asked <= 3, "b is asked for the log only once"


@on_a_loop
async def test_a_store_that_is_slow_ends_the_pull_before_the_sender_hangs_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """There is room for one segment at a time. So the whole log takes longer than one pull may
    wait for room."""
    monkeypatch.setattr(exchange, "WAITED_MS_MAX", 500)
    monkeypatch.setattr(gossip, "ROOM_S_MIN", 0.01)
    charter, keys = members("ab")
    a, b = (
        Node(charter, me, key, log, 3600) for me, key, log in zip(charter.instances, keys, (LimitedLog(1), MemoryLog()))
    )
    async with running([a, b], gossip=False):
        b.log.append(b.me.author, 300, 5000)
        reports = []
        while not a.log.segments.get(b.me.author) or len(a.log.segments[b.me.author]) < 300:
            pulling = asyncio.ensure_future(a.gossip.sync_once())
            while not pulling.done():
                await asyncio.sleep(0.02)
                a.log.room += not a.log.room
                a.gossip.applied()
            reports += await pulling
            assert not reports[-1].error
            assert reports[-1].pulled
            a.log.room += 100
        assert len(reports) > 1, "the log comes in several pulls"
        assert sum(report.pulled for report in reports) == 300


class BlockedLog(MemoryLog):
    """Stores nothing until the test allows it."""

    def __init__(self) -> None:
        super().__init__()
        self.opened = threading.Event()

    def receive(self, frames: Sequence[bytes], sender: str) -> Receipt:
        wait_until(self.opened.is_set, "the test lets the log go on")
        return super().receive(frames, sender)


class CountingLog(MemoryLog):
    """Counts how many batches were read from it."""

    batches = 0

    def segments_after(self, have: sync_plan.Have, bytes_max: int) -> list[StoredSegment]:
        self.batches += 1
        return super().segments_after(have, bytes_max)


@pytest.mark.long
@on_a_loop
async def test_a_store_that_stands_still_stops_the_sender() -> None:
    """Only some batches of the 56 MiB are on their way: what the sockets hold, and what both ends
    may hold. The rest stays in the log of the sender."""
    charter, keys = members("ab")
    a, b = nodes = [
        Node(charter, me, key, log, 3600)
        for me, key, log in zip(charter.instances, keys, (BlockedLog(), CountingLog()))
    ]
    async with running(nodes, gossip=False):
        b.log.append(b.me.author, 56, 1 << 20)
        pulling, last = asyncio.ensure_future(a.gossip.sync_once()), -1
        while last != b.log.batches or not last:
            last = b.log.batches
            await asyncio.sleep(0.5)
        assert last <= 8, "most of the 19 batches are not read yet"
        a.log.opened.set()
        (report,) = await pulling
        assert report == ("b", 56, 0, "")
        assert b.log.batches > 15


@on_a_loop
async def test_who_lacks_much_is_told_and_asks_whom_it_likes() -> None:
    async with federation("ab", interval_s=3600) as (a, b):
        await until(lambda: a.met("b") and b.met("a"), "met")
        a.log.append(a.me.author, PUSH_OPS_MAX + 1)
        (report,) = await a.gossip.sync_once()
        assert report == ("b", 0, 0, "")
        await until(converged(a, b), "b has pulled everything")
        assert frames_received(b) == PUSH_OPS_MAX + 1


@on_a_loop
async def test_who_cannot_ask_is_sent_all() -> None:
    """b cannot reach a, and so it cannot pull. a pushes everything, though it is much."""
    async with federation("ab", interval_s=3600, start=False) as (a, b):
        (nobody,) = free_ports(1)
        b.charter = bare([replace(a.me, url=f"http://127.0.0.1:{nobody}"), b.me])
        await a.start(gossip=False)
        await b.start()
        await until(lambda: b.peer("a").failures > 0, "b has failed to reach a")
        a.log.append(a.me.author, PUSH_OPS_MAX + 1)
        (report,) = await a.gossip.sync_once()
        assert report == ("b", 0, PUSH_OPS_MAX + 1, "")


@on_a_loop
async def test_who_is_told_of_a_small_change_pulls_it() -> None:
    async with federation("ab", interval_s=3600, start=False) as (a, b):
        await a.start(gossip=False)
        await b.start()
        await until(lambda: b.met("a"), "met")
        a.log.append(a.me.author)
        async with client(a, b) as released:
            assert await released.tell(a.log.heads())
        await until(converged(a, b), "b has pulled it")


@on_a_loop
async def test_a_change_is_pushed_to_all_of_many_peers() -> None:
    """The timers of the twelve nodes never fire."""
    async with federation("abcdefghijkl", interval_s=3600) as nodes:
        await until(lambda: all(node.gossip.all_met.is_set() for node in nodes), "all nodes have met")
        for node in random.Random(1).sample(nodes, 3):
            node.log.append(node.me.author)
            node.gossip.wake()
            await until(converged(*nodes), "all nodes have the new segment")


# ---- versions


@pytest.mark.parametrize(
    ("low", "high", "status", "text"),
    [
        (messages.VERSION - 1, messages.VERSION - 1, 400, b"upgrade the older one"),
        (messages.VERSION + 1, messages.VERSION + 1, 400, b"upgrade the older one"),
        (messages.VERSION - 1, messages.VERSION, 200, b""),
        (messages.VERSION, messages.VERSION + 1, 200, b""),
        (messages.VERSION - 2, messages.VERSION + 7, 200, b""),
        (messages.VERSION + 1, messages.VERSION - 1, 400, b"upgrade the older one"),
    ],
)
@on_a_loop
async def test_the_highest_common_version_is_spoken(low: int, high: int, status: int, text: bytes) -> None:
    """The hello of a newer peer may have more fields than this nsync knows."""
    async with federation("ab", gossip=False) as (a, b):
        b.log.append(b.me.author)
        more = [b"new", 7] if high > messages.VERSION else []
        hello = messages.msgpack.packb([low, high, bytes(16), Roster(a.charter).digest, None, *more])
        answered, body, _ = await ask(a, b, "hello", hello)
        assert answered == status
        assert text in body
        if status == 200:
            assert messages.decode_hello_reply(body, Roster(a.charter)) == (messages.VERSION, b.log.heads(), False)


@on_a_loop
async def test_a_peer_that_answers_in_another_version_is_given_up_on(monkeypatch: pytest.MonkeyPatch) -> None:
    async with federation("ab", gossip=False) as (a, b):
        for version in (messages.VERSION - 1, messages.VERSION + 1):
            monkeypatch.setattr(b.server, "_hellos", FixedHelloResponder(messages.HelloReply(version, None)))
            (report,) = await a.gossip.sync_once()
            assert (
                f"in version {version} of the protocol, this nsync speaks 3 to 3; upgrade the older one" in report.error
            )


async def take(node: Node[StoreLog], frames: Sequence[bytes]) -> bool:
    return node.log.receive(frames, "").stored == len(frames)


class FixedHelloResponder(sync_plan.HelloResponder):
    """Gives the same answer to every hello."""

    def __init__(self, reply: messages.HelloReply) -> None:
        super().__init__()
        self._reply = reply

    def answer(self, *_: object) -> messages.HelloReply:
        return self._reply


@on_a_loop
async def test_ops_of_a_later_version_pass_and_mean_nothing(tmp_path: Path) -> None:
    """c pulls from b what a has signed. All three have the store of this version, which does not
    know these ops."""
    charter, keys = members("abc")
    logs = [StoreLog(tmp_path / f"{me.name}.db", charter, me.author) for me in charter.instances]
    a, b, c = nodes = [Node(charter, me, key, log, 3600) for me, key, log in zip(charter.instances, keys, logs)]
    history = History(charter, a.me.author, a.key)
    history.sign([bytes([0x92, 0x64, 7]), ACKNOWLEDGE, bytes([0x93, 0x65, 0xC4, 0x01, 0x00, 0xA1, 0x78])])
    assert logs[0].receive(history.frames, "").stored == 1
    async with running(nodes, gossip=False):
        for to, asker in ((a, b), (b, c)):
            async with client(asker, to) as peer:
                await peer.pull({a.me.author: []}, partial(take, asker))
    assert [segment.frame for segment in logs[2].segments_after({a.me.author: []}, 1 << 20)] == history.frames
    with writing(logs[2].engine) as connection:
        applied = Transaction(connection, charter).apply_next(NOW_MS + 1000)
    assert applied is not None
    assert (applied.first, applied.last, applied.changed, applied.void) == (1, 3, 0, 0)
    for log in logs:
        log.close()


# ---- a hello tells only what has changed


@on_a_loop
async def test_only_what_changed_is_told_again() -> None:
    async with federation("ab", gossip=False) as (a, b):
        for author in AUTHORS[1:]:
            b.log.append(author)
        await a.gossip.sync_once()
        b.log.append(AUTHORS[9])
        async with client(a, b) as peer:
            before = a.gossip.meters["b"].heads
            assert before is not None
            assert len(before) == 36
            reply = await peer.hello(bytes(16), sync_plan.digest(before))
            assert reply == (messages.VERSION, [Head(AUTHORS[9], 2, b.log.heads()[8].hash)], True)
        (report,) = await a.gossip.sync_once()
        assert report == ("b", 1, 0, ""), "b remembers another state, so it tells all its heads"
        assert converged(a, b)()


@on_a_loop
async def test_a_peer_that_tells_of_changes_to_who_asked_for_all_is_a_liar(monkeypatch: pytest.MonkeyPatch) -> None:
    async with federation("ab", gossip=False) as (a, b):
        b.log.append(b.me.author)
        monkeypatch.setattr(b.server, "_hellos", FixedHelloResponder(messages.HelloReply(messages.VERSION, [], True)))
        (report,) = await a.gossip.sync_once()
        assert "was asked for all" in report.error


def test_a_gossip_without_peers_runs_no_anti_entropy() -> None:
    charter, keys = members("a")

    async def story() -> None:
        me, log = charter.instances[0], AsyncLog(MemoryLog(), None)
        gossip = Gossip(charter, me, log, over_http(charter, me, keys[0]), random.Random(1), interval_s=0.001)
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(gossip.run(), 0.1)

    asyncio.run(story())
