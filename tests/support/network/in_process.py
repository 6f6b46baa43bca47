"""Runs the server and the gossip of several nodes in this process, over real sockets."""

from __future__ import annotations

import asyncio
import functools
import hashlib
import io
import random
import secrets
import struct
import threading
import time
from collections.abc import AsyncIterator, Collection, Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any, Callable, Generic, Optional, TypeVar

from nsync.core.charter.charter import AuthorId, Charter, Instance, InstanceKey, Place
from nsync.core.log.heads import BEGINNING, Head, Receipt, Refusal, RefusalCode, StoredSegment
from nsync.core.log.segment import NO_HASH
from nsync.signing import SigningKey
from nsync.testbed.layout import free_ports
from nsync.transport.gossip import Gossip
from nsync.transport.http.client import PeerClient, open_session, over_http
from nsync.transport.http.listener import Listener
from nsync.transport.http.server import server_of
from nsync.transport.peer_state import Meter, PeerState
from nsync.transport.ports import AsyncLog, SegmentLog
from nsync.transport.protocol import messages, sync_plan
from nsync.transport.protocol.request_signature import authorization
from tests.support.simulator.federation import bare, instance
from tests.support.stores.fixed_charter import WithoutDocuments
from tests.support.waiting import until

Test = Callable[..., Coroutine[None, None, None]]
HEADER = struct.Struct(">16sQQ")
HELLO = messages.encode_hello(bytes(16), bytes(16))
BEFORE_TIMERS_S = 10.0
"""The limit of a wait for what a time-out or a back-off of the node would do later too."""
AUTHORS = [AuthorId(bytes([number]) * 16) for number in range(37)]
"""Authors without a node, who have logs too."""
PAST = tuple(InstanceKey(author, bytes(32), None) for author in AUTHORS)


def on_a_loop(test: Test) -> Callable[..., None]:
    """Runs an asynchronous test, for at most a minute."""

    @functools.wraps(test)
    def run(*args: object, **kwargs: object) -> None:
        asyncio.run(asyncio.wait_for(test(*args, **kwargs), 60))

    return run


def frame(author: bytes, seq: int, size: int = 100) -> bytes:
    """Returns the frame of a segment with one op."""
    return HEADER.pack(author, seq, seq) + b"sign" * 16 + hashlib.shake_128(b"%b %d" % (author, seq)).digest(size)


def header_hash(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=16).digest()


class MemoryLog(WithoutDocuments):
    """Keeps logs without branches in memory (SegmentLog). Tests can switch on faults."""

    def __init__(self) -> None:
        self.broken = False
        self.announced: list[Head] = []
        self.segments: dict[bytes, list[StoredSegment]] = {}
        self.refuses: set[bytes] = set()
        self.fails_after: Optional[int] = None
        self.received: list[int] = []
        self.asked = 0
        self.threads: set[int] = set()
        self._lock = threading.Lock()

    def append(self, author: bytes, count: int = 1, size: int = 100) -> None:
        with self._lock:
            end = len(self.segments.setdefault(author, []))
            for seq in range(end + 1, end + count + 1):
                self._add(author, seq, seq, frame(author, seq, size))

    def heads(self) -> list[Head]:
        with self._lock:
            self.threads.add(threading.get_ident())
            self.asked += 1
            if self.broken:
                raise OSError("no space left")
            return [
                *self.announced,
                *(Head(author, log[-1].last, log[-1].hash) for author, log in self.segments.items() if log),
            ]

    def unknown(self, theirs: Collection[Head]) -> list[Head]:
        with self._lock:
            return [head for head in theirs if (head.seq, head.hash) not in self._places(head.author)]

    def locator(self, author: bytes) -> list[Place]:
        with self._lock:
            places = self._places(author)
            return [*places[-1:], BEGINNING] if places else []

    def _places(self, author: bytes) -> list[Place]:
        return [Place(segment.last, segment.hash) for segment in self.segments.get(author, [])]

    def segments_after(self, have: sync_plan.Have, bytes_max: int) -> list[StoredSegment]:
        with self._lock:
            self.threads.add(threading.get_ident())
            if self.fails_after is not None:
                self.fails_after -= 1
                if self.fails_after < 0:
                    raise RuntimeError("the disk is gone")
            batch, size = [], 0
            for author, places in sorted(have.items()):
                for segment in self.segments.get(author, [])[max((place.seq for place in places), default=0) :]:
                    size += len(segment.frame)
                    if batch and size > bytes_max:
                        return batch
                    batch.append(segment)
            return batch

    def receive(self, frames: Sequence[bytes], sender: str) -> Receipt:
        with self._lock:
            self.threads.add(threading.get_ident())
            self.received.append(len(frames))
            results = [self._receive(f) for f in frames]
            refusals = (Refusal(RefusalCode.INVALID, r) for r in results if r and r != "known")
            return Receipt(results.count(""), tuple(refusals))

    def _receive(self, data: bytes) -> str:
        author, first, last = HEADER.unpack_from(data)
        end = len(self.segments.setdefault(author, []))
        if author in self.refuses or first > end + 1:
            return f"author {author.hex()}, seq {first}: refused\n"
        if first <= end:
            return "known"
        self._add(author, first, last, data)
        return ""

    def _add(self, author: bytes, first: int, last: int, data: bytes) -> None:
        log = self.segments[author]
        log.append(StoredSegment(author, first, last, data, log[-1].hash if log else NO_HASH, header_hash(data)))


Log = TypeVar("Log", bound=SegmentLog)


class Node(Generic[Log]):
    """Runs the server and the gossip of one instance, put together as in `nsync.node.node`."""

    def __init__(self, charter: Charter, me: Instance, key: SigningKey, log: Log, interval_s: float) -> None:
        self.charter, self.me, self.key, self.interval_s = charter, me, key, interval_s
        self.port = int(me.url.rsplit(":", 1)[1])
        self.log = log
        self.source_address: Optional[str] = None
        self.applied = 0
        self.executor = ThreadPoolExecutor(1, thread_name_prefix=me.name)
        self.listener: Optional[Listener] = None
        self.running: Optional[asyncio.Task[None]] = None

    async def start(self, gossip: bool = True, body_s_max: float = messages.BODY_S_MAX, **limits: Any) -> None:
        rng = random.Random(self.me.name)
        self.gossip = Gossip(
            self.charter,
            self.me,
            AsyncLog(self.log, self.executor, self.on_received),
            over_http(self.charter, self.me, self.key, self.source_address),
            rng,
            self.interval_s,
        )
        self.server = server_of(self.gossip, body_s_max=body_s_max)
        self.listener = Listener(self.server.app(), **limits)
        await self.listener.start("127.0.0.1", self.port)
        self.running = asyncio.ensure_future(self.gossip.run()) if gossip else None

    def on_received(self) -> None:
        self.applied += 1

    async def stop(self) -> None:
        if self.running is not None:
            self.running.cancel()
            with suppress(asyncio.CancelledError):
                await self.running
        if self.listener is not None:
            await self.listener.stop()
        self.running = self.listener = None

    def met(self, *names: str) -> bool:
        return all(self.peer(name).last_contact_ms is not None for name in names)

    def peer(self, name: str) -> PeerState:
        return next(state for state in self.gossip.status() if state.name == name)


def members(names: str) -> tuple[Charter, list[SigningKey]]:
    keys = [SigningKey(bytes([i]) * 32) for i in range(1, len(names) + 1)]
    instances = [
        instance(name, key.public, f"http://127.0.0.1:{port}", *(() if number else PAST))
        for number, (name, key, port) in enumerate(zip(names, keys, free_ports(len(names))))
    ]
    return bare(instances), keys


@asynccontextmanager
async def federation(
    names: str, interval_s: float = 0.2, gossip: bool = True, start: bool = True
) -> AsyncIterator[list[Node[MemoryLog]]]:
    """Yields running nodes, or only their servers. At the end nothing of them may be left."""
    charter, keys = members(names)
    nodes = [Node(charter, me, key, MemoryLog(), interval_s) for me, key in zip(charter.instances, keys)]
    async with running(nodes, gossip, start):
        yield nodes


@asynccontextmanager
async def running(nodes: Sequence[Node[Any]], gossip: bool = True, start: bool = True) -> AsyncIterator[None]:
    """Runs `nodes` within the block, or only their servers."""
    before = asyncio.all_tasks()
    async with AsyncExitStack() as stack:
        for node in nodes:
            stack.callback(node.executor.shutdown)
            stack.push_async_callback(node.stop)
            if start:
                await node.start(gossip)
        yield
    await until(lambda: asyncio.all_tasks() == before, "no task is left", BEFORE_TIMERS_S)


def converged(*nodes: Node[MemoryLog]) -> Callable[[], bool]:
    return lambda: all(node.log.segments == nodes[0].log.segments for node in nodes)


@asynccontextmanager
async def client(
    caller: Node[Any],
    callee: Node[Any],
    key: Optional[SigningKey] = None,
    me: Optional[Instance] = None,
    meter: Optional[Meter] = None,
) -> AsyncIterator[PeerClient]:
    async with open_session() as http:
        yield PeerClient(http, caller.charter, me or caller.me, callee.me, key or caller.key, meter)


def sign(caller: Node[Any], callee: Node[Any], verb: str, body: bytes) -> str:
    """Returns the Authorization header of a request."""
    path, now_ms, nonce = messages.PATH + verb, time.time_ns() // 1_000_000, secrets.token_bytes(16)
    return authorization(
        caller.key, caller.charter.federation, caller.me.author, callee.me.author, "POST", path, body, now_ms, nonce
    )


def head(caller: Node[Any], callee: Node[Any], verb: str, body: bytes) -> bytes:
    """Returns the head of a request, for a raw socket."""
    signed = sign(caller, callee, verb, body)
    return (
        f"POST {messages.PATH}{verb} HTTP/1.1\r\nHost: b\r\nAuthorization: {signed}\r\nContent-Length:"
        f" {len(body)}\r\n\r\n".encode()
    )


async def post(url: str, verb: str, body: Any, **headers: str) -> tuple[int, bytes, Mapping[str, str]]:
    """Sends a request with any content. Returns the status, the body and the headers of the
    answer."""
    async with open_session() as http, http.post(url + messages.PATH + verb, data=body, headers=headers) as response:
        return response.status, await response.read(), response.headers


async def ask(
    caller: Node[Any], callee: Node[Any], verb: str, body: bytes, **headers: str
) -> tuple[int, bytes, Mapping[str, str]]:
    """Sends a signed request. Returns the status, the body and the headers of the answer."""
    return await post(callee.me.url, verb, io.BytesIO(body), Authorization=sign(caller, callee, verb, body), **headers)


async def dial(node: Node[Any]) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection("127.0.0.1", node.port)


async def hung_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Waits until the server closes the connection. Fails if that takes too long."""
    with suppress(ConnectionError):
        await asyncio.wait_for(reader.read(), 3.0)
    writer.close()
    with suppress(ConnectionError):
        await writer.wait_closed()
