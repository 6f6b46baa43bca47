"""Plays a faulty network between processes on this machine. It is a TCP proxy.

Each node is reached at a port of the proxy. Each caller has a loopback address of its own, so the
proxy knows both ends of every connection. Faults are set for a link, which is a pair (from, to).
They can be changed at any time:

    slow        each piece of data arrives late, and the rate has a limit
    cut         the connection ends after some bytes, in the middle of what it carries; half of
                these connections are closed in order, and half are reset
    half-open   nothing more arrives, even after the faults have ended
    reset       the connection is reset; a new one is reset before it carries anything
    overtaken   a new connection waits until a later one of its link has passed, or for some
                seconds

Each connection draws one kind of fault. It draws again when other faults are set. What it draws
depends on the seed, the link, and the number of the connection on this link.

`lost` is set apart from these faults. It holds links on which no byte arrives, whoever has opened
the connection. A connection that has lost a byte stays silent in this direction for ever.
"""

from __future__ import annotations

import asyncio
import math
import random
import socket
import struct
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Optional

LOOPBACK = "127.0.0.1"
BUFFER_BYTES = 1 << 16
"""How many bytes are held in each direction. If the reader is slow, the writer has to wait, as on a
real network."""
PIECE_S = 0.05
"""A slow link passes as many bytes at once as its rate allows in this time."""

Link = tuple[str, str]


@dataclass(frozen=True)
class Faults:
    """Says how a link fails, and for which share of its connections."""

    shares: Mapping[str, float] = field(default_factory=dict)
    latency_s: tuple[float, float] = (0.01, 0.2)
    bytes_per_s: float = 20_000.0
    cut_bytes: tuple[int, int] = (1, 20_000)
    """After how many bytes a connection is cut. The bytes of both directions count."""
    held_s: float = 2.0

    def draw(self, rng: random.Random) -> str:
        """Draws a kind of fault, or "" for none."""
        kinds = list(self.shares)
        return rng.choices([*kinds, ""], [*self.shares.values(), max(0.0, 1.0 - sum(self.shares.values()))])[0]

    def draw_cut(self, rng: random.Random) -> int:
        """Draws after how many bytes a connection is cut. Half of the numbers are below the
        geometric mean."""
        low, high = self.cut_bytes
        return round(low * math.exp(rng.random() * math.log(high / low)))


NONE = Faults()


class _Cut(Exception):
    """Says that the connection is cut here."""


class _Reset(Exception):
    """Says that the connection is reset here."""


class Proxy:
    """Forwards connections to all nodes. Call `listen` for each node, and `close` at the end."""

    def __init__(self, addresses: Mapping[str, str], seed: int = 0) -> None:
        """`addresses` has the address from which each instance calls."""
        self.faults: dict[Link, Faults] = {}
        self.lost: set[Link] = set()
        self.carried: Counter[Link] = Counter()
        """How many bytes have arrived on each link."""
        self.struck: Counter[str] = Counter()
        """How often each kind of fault took effect."""
        self.passed: dict[Link, asyncio.Event] = {}
        """Is set when a connection of the link has passed."""
        self.addresses = addresses
        self._names = {address: name for name, address in addresses.items()}
        self._seed = seed
        self._count: Counter[Link] = Counter()
        self._tasks: dict[asyncio.Task[None], Link] = {}
        self._servers: list[asyncio.Server] = []

    def set(self, faults: Faults, links: Iterable[Link]) -> None:
        """Sets the faults of `links` from now on. Each connection draws again, even if the faults
        are the same as before."""
        self.faults.update({link: replace(faults) for link in links})

    def heal(self) -> None:
        """Ends all faults. Connections that are half-open or have lost bytes stay silent."""
        self.faults.clear()
        self.lost.clear()

    def sever(self, name: str) -> None:
        """Resets all connections from and to `name`, as if its machine had lost power. Otherwise
        the kernel goes on sending for a dead process."""
        for task, link in self._tasks.items():
            if name in link:
                task.cancel()

    async def listen(self, name: str, port: int, node_port: int) -> None:
        """Forwards `port` to the node called `name`. Raises OSError if the port is taken."""

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            address = (writer.get_extra_info("peername") or ("gone already",))[0]
            link = (self._names.get(address, ""), name)
            task = asyncio.get_running_loop().create_task(self._connection(link, node_port).carry(reader, writer))
            self._tasks[task] = link
            task.add_done_callback(self._tasks.pop)
            task.add_done_callback(lambda _: _reset(writer))

        self._servers.append(await asyncio.start_server(accept, LOOPBACK, port, limit=BUFFER_BYTES))

    def _connection(self, link: Link, node_port: int) -> _Connection:
        self._count[link] += 1
        rng = random.Random(f"{self._seed} {link} {self._count[link]}")
        return _Connection(self, link, node_port, rng)

    async def close(self) -> None:
        """Stops listening, and resets every connection."""
        for server in self._servers:
            server.close()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class _Connection:
    """Carries one connection, with its fault."""

    def __init__(self, proxy: Proxy, link: Link, node_port: int, rng: random.Random) -> None:
        self._proxy = proxy
        self._link = link
        self._node_port = node_port
        self._rng = rng
        self._faults = NONE
        self._kind = ""
        self._left = 0
        self._silent = False

    async def carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Carries the connection from its beginning to its end. The caller is reset afterwards,
        unless the connection has ended in order."""
        with suppress(OSError, _Reset):
            kind = self._drawn()
            if kind == "half-open":
                await self._hush(reader)
                return
            if kind == "overtaken":
                await self._overtaken()
            self._proxy.passed.pop(self._link, asyncio.Event()).set()
            await self._forward(reader, writer)

    async def _overtaken(self) -> None:
        self._proxy.struck["overtaken"] += 1
        later = self._proxy.passed.setdefault(self._link, asyncio.Event())
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(later.wait(), self._faults.held_s)

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        caller, called = self._link
        local = (self._proxy.addresses[caller], 0) if caller else None
        far_reader, far_writer = await asyncio.open_connection(
            LOOPBACK, self._node_port, limit=BUFFER_BYTES, local_addr=local
        )
        pumps = [self._pump((caller, called), reader, far_writer), self._pump((called, caller), far_reader, writer)]
        tasks = [asyncio.ensure_future(pump) for pump in pumps]
        try:
            await asyncio.gather(*tasks)
            await _close(writer, far_writer)
        except _Cut:
            if self._rng.randrange(2):
                await _close(writer, far_writer)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            _reset(far_writer)

    async def _pump(self, link: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(self._piece_bytes()):
            kind = self._drawn()
            if self._silent or kind == "half-open":
                await self._hush(reader)
                return
            if link in self._proxy.lost:
                self._proxy.struck["lost"] += 1
                await _swallow(reader)
                return
            if kind == "slow":
                await self._delay(len(data))
            if kind == "cut":
                data = data[: self._left]
                self._left -= len(data)
            writer.write(data)
            await writer.drain()
            self._proxy.carried[link] += len(data)
            if kind == "cut" and not self._left:
                self._proxy.struck["cut"] += 1
                raise _Cut
        writer.write_eof()

    async def _hush(self, reader: asyncio.StreamReader) -> None:
        self._proxy.struck["half-open"] += not self._silent
        self._silent = True
        await _swallow(reader)

    async def _delay(self, size: int) -> None:
        self._proxy.struck["slow"] += 1
        await asyncio.sleep(self._rng.uniform(*self._faults.latency_s) + size / self._faults.bytes_per_s)

    def _drawn(self) -> str:
        """Returns the kind of fault that the connection has now. Raises _Reset."""
        faults = self._proxy.faults.get(self._link, NONE)
        if faults is not self._faults:
            self._faults, self._kind, self._left = faults, faults.draw(self._rng), faults.draw_cut(self._rng)
            if self._kind == "reset":
                self._proxy.struck["reset"] += 1
                raise _Reset
        return self._kind

    def _piece_bytes(self) -> int:
        return (
            max(1, min(BUFFER_BYTES, int(self._faults.bytes_per_s * PIECE_S))) if self._kind == "slow" else BUFFER_BYTES
        )


async def _swallow(reader: asyncio.StreamReader) -> None:
    while await reader.read(BUFFER_BYTES):
        pass


async def _close(*writers: asyncio.StreamWriter) -> None:
    for writer in writers:
        writer.close()
        await writer.wait_closed()


def _reset(writer: asyncio.StreamWriter) -> None:
    """Ends the connection with a TCP reset, so nobody takes it for the end of the data. A
    connection that is closed already stays closed."""
    if not writer.transport.is_closing():
        connected: Optional[socket.socket] = writer.get_extra_info("socket")
        if connected is not None:
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.transport.abort()
