"""Tests that no altered request harms the server, on any route.

The only answer with a 5xx status is "busy". There is no traceback, no file descriptor stays open,
and the next request is answered. Half of the requests are altered before they are signed, so they
reach the handlers. The others are altered as bytes on the wire.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import random
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from nsync.transport.http import quotas
from nsync.transport.http.quotas import Budget
from nsync.transport.protocol import frame_stream, messages
from nsync.transport.protocol.messages import Roster
from tests.support.network.in_process import Node, head, members
from tests.support.network.store_log import History, StoreLog
from tests.support.plugins.repetitions import times

SEED = 20_261_124
ROUNDS = times(800, 30_000)
CALLERS = "abcdefgh"
"""The members that send. Each uses one connection at a time, from an address of its own."""

PER_CONNECTION = 25
ANSWER_S_MAX = 20.0
STATUS = re.compile(rb"HTTP/1\.1 ([0-9]{3}) ")
GENEROUS = Budget(1e9, 1e9)


def open_descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


class Mutator:
    """Alters the requests of a member, as a hostile member could. The same seed makes the same
    requests."""

    def __init__(self, seed: int, caller: Node[Any], callee: Node[Any], bodies: dict[str, list[bytes]]) -> None:
        self.rng = random.Random(seed)
        self.caller, self.callee, self.bodies = caller, callee, bodies

    def requests(self) -> Iterator[bytes]:
        """Yields altered requests without end, each as bytes for the wire."""
        verbs = sorted(self.bodies)
        while True:
            verb = self.rng.choice(verbs)
            body = self.rng.choice(self.bodies[verb])
            if self.rng.random() < 0.5:
                body = self._bytes(body)
                yield head(self.caller, self.callee, verb, body) + body
            else:
                yield self._wire(head(self.caller, self.callee, verb, body) + body)

    def _bytes(self, data: bytes) -> bytes:
        """Does one to three changes at random places: alters bytes, cuts them out, repeats them, or
        inserts others."""
        for _ in range(self.rng.randint(1, 3)):
            at, length = self.rng.randrange(len(data) + 1), self.rng.choice((1, 1, 2, 5, 40))
            piece = self.rng.choice(
                (
                    b"",
                    self.rng.randbytes(length),
                    data[at : at + length] * 2,
                    b"\xdf\xff\xff\xff\xff",
                    b"\xc1",
                    b"\x9f" * length,
                )
            )
            data = data[:at] + piece + data[at + length :]
        return data

    def _wire(self, data: bytes) -> bytes:
        """Changes the head in a way that means something in HTTP, or changes any bytes."""
        change = self.rng.choice(CHANGES)
        return self._bytes(data) if change is None else data.replace(*change, 1)


CHANGES = (
    *(None,) * 8,
    (b"POST", b"GET"),
    (b"POST", b"PUT"),
    (b"POST", b"HEAD"),
    (b"POST", b"OPTIONS"),
    (b"POST", b"CONNECT"),
    (b"POST", b"P\x00ST"),
    (b"/nsync/v1/", b"/"),
    (b"/nsync/v1/", b"/nsync/v1/../../"),
    (b"/nsync/v1/", b"/nsync/v2/"),
    (b"/nsync/v1/", b"//nsync//v1//"),
    (b"/nsync/v1/", b"http://elsewhere/nsync/v1/"),
    (b"/nsync/v1/hello", b"/ping"),
    (b"/nsync/v1/push", b"/health/ready"),
    (b"/nsync/v1/pull", b"/metrics"),
    (b" HTTP/1.1", b"?" + b"x" * 3000 + b" HTTP/1.1"),
    (b"HTTP/1.1", b"HTTP/1.0"),
    (b"HTTP/1.1", b"HTTP/2.0"),
    (b"HTTP/1.1", b"HTTP/9.9"),
    (b"Host: b\r\n", b""),
    (b"Host: b", b"Host: b\r\nTransfer-Encoding: chunked"),
    (b"Host: b", b"Host: b\r\nTransfer-Encoding: gzip, chunked"),
    (b"Host: b", b"Host: b\r\nContent-Encoding: zstd"),
    (b"Host: b", b"Host: b\r\nContent-Length: 5"),
    (b"Host: b", b"Host: b\r\nExpect: 100-continue"),
    (b"Host: b", b"Host: b\r\nUpgrade: websocket\r\nConnection: upgrade"),
    (b"Host: b", b"Host: b\r\nConnection: close"),
    (b"Host: b", b"Host: b\r\nX: " + b"y" * 5000),
    (b"Host: b", b"Host: b\r\n" + b"\r\n".join(b"H%d: x" % n for n in range(100))),
    (b"Host: b", b"Host: b\r\n folded: x"),
    (b"Host: b", b"Host: b\r\n\x00: x"),
    (b"Authorization: nsync", b"Authorization: Bearer"),
    (b"Authorization:", b"Authorization: x\r\nAuthorization:"),
    (b"audience=", b"audience=0"),
    (b"created=", b"created=9"),
    (b"created=", b"created=-"),
    (b"nonce=", b"nonce=\xff"),
    (b"Content-Length: ", b"Content-Length: 9"),
    (b"Content-Length: ", b"Content-Length: -"),
    (b"Content-Length: ", b"Content-Length: 99999999999999999999"),
    (b"Content-Length: ", b"X-Length: "),
    (b"\r\n\r\n", b"\n\n"),
    (b"\r\n\r\n", b"\r\n\r\n5\r\nhello\r\n0\r\n\r\n"),
)


class Sender:
    """Sends altered requests as one member, and notes the answers."""

    def __init__(self, port: int, address: str, mutator: Mutator) -> None:
        self.port, self.address = port, address
        self.requests = mutator.requests()
        self.answers: Counter[int] = Counter()
        self.failures: list[tuple[bytes, bytes]] = []

    async def send(self, count: int) -> None:
        """Sends `count` requests. Uses each connection for as long as the server keeps it."""
        while sum(self.answers.values()) < count:
            reader, writer = await asyncio.open_connection("127.0.0.1", self.port, local_addr=(self.address, 0))
            try:
                for request in itertools.islice(self.requests, PER_CONNECTION):
                    writer.write(request)
                    answer = await asyncio.wait_for(self._answer(reader, writer), ANSWER_S_MAX)
                    self._note(request, answer)
                    if not answer or b"connection: close" in answer.lower() or not _is_whole(request):
                        break
            except ConnectionError:
                self.answers[0] += 1
            finally:
                writer.transport.abort()
                with suppress(ConnectionError):
                    await writer.wait_closed()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bytes:
        """Returns the answer, or nothing if the server closed the connection. If the server waits
        for more bytes, it is told that there are no more."""
        try:
            answer = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 0.05)
        except asyncio.TimeoutError:
            writer.write_eof()
            with suppress(asyncio.TimeoutError):
                return await asyncio.wait_for(reader.read(1 << 16), 0.05) + b"connection: close"
            return b""
        except asyncio.IncompleteReadError as error:
            return error.partial
        length = re.search(rb"content-length: ([0-9]+)", answer.lower())
        if length is None:
            return answer + b"connection: close"  # a stream: this connection is not used again
        with suppress(asyncio.IncompleteReadError):  # the answer to HEAD has no body
            answer += await reader.readexactly(int(length[1]))
        return answer

    def _note(self, request: bytes, answer: bytes) -> None:
        found = STATUS.match(answer)
        status = int(found[1]) if found else 0
        self.answers[status] += 1
        if status >= 500 and not (status == 503 and b"busy" in answer):
            self.failures.append((request, answer))


def _is_whole(request: bytes) -> bool:
    """Tells whether the next request would begin where this one ends. If not, the connection is not
    used again."""
    start, found, body = request.partition(b"\r\n\r\n")
    length = re.findall(rb"(?m)^Content-Length: ([0-9]{1,9})\r?$", start)
    return bool(found) and len(length) == 1 and int(length[0]) == len(body) and b"hunked" not in start


@pytest.mark.timeout(600)
def test_no_altered_request_is_answered_with_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """No budget is used up here, so the requests reach the code behind the budgets."""
    monkeypatch.setattr(quotas, "PEER_BUDGETS", dict.fromkeys(quotas.PEER_BUDGETS, GENEROUS))
    caplog.set_level(logging.WARNING)
    asyncio.run(send_altered(tmp_path, caplog))


async def send_altered(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    charter, keys = members(CALLERS + "z")
    log = StoreLog(tmp_path / "z.db", charter, charter.instances[-1].author)
    *callers, callee = (Node(charter, me, key, log, 3600) for me, key in zip(charter.instances, keys))
    history = History(charter, callers[0].me.author, keys[0]).write(40)
    await callee.start(gossip=False, header_s_max=0.5, source_rate=GENEROUS)
    bodies = {
        "hello": [messages.encode_hello(bytes(16), Roster(charter).digest)],
        "tell": [messages.encode_tell(callee.log.heads())],
        "pull": [messages.encode_have({callers[0].me.author: []}), messages.encode_have({})],
        "push": [frame_stream.encode_frames(history.frames[n : n + 3]) for n in range(0, 40, 3)],
    }
    assert set(bodies) == {verb.name for verb in callee.server._verbs}, "every route must be tried"
    senders = [
        Sender(callee.port, f"127.0.1.{n + 1}", Mutator(SEED + n, caller, callee, bodies))
        for n, caller in enumerate(callers)
    ]
    before = open_descriptors()
    try:
        await asyncio.gather(*(sender.send(ROUNDS // len(senders) + 1) for sender in senders))
        answers = sum((sender.answers for sender in senders), Counter())
        failures = [failure for sender in senders for failure in sender.failures]
        assert not failures, f"seed {SEED}: {len(failures)} of {answers}; the first: {failures[0]}"
        assert sum(answers.values()) >= ROUNDS
        assert {200, 400, 401, 404, 405, 413, 415} <= set(answers), f"the requests do not reach all checks: {answers}"
        assert not [r for r in caplog.records if r.levelno >= logging.ERROR or r.exc_info], "no traceback"
        for _ in range(100):
            if open_descriptors() <= before:
                break
            await asyncio.sleep(0.1)
        assert open_descriptors() <= before
        reader, writer = await asyncio.open_connection("127.0.0.1", callee.port)
        writer.write(head(callers[0], callee, "hello", bodies["hello"][0]) + bodies["hello"][0])
        assert b" 200 " in await asyncio.wait_for(reader.readline(), 10)
        writer.close()
        await writer.wait_closed()
    finally:
        await callee.stop()
        for node in (*callers, callee):
            node.executor.shutdown()
        log.close()
