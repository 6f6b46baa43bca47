"""Simulates the network between the nodes with TCP forwarders, which can be cut.

The charter's URL of an instance is a port of this network, which forwards to the node's own port.
Every node connects from an address of its own, so the network knows both ends of a
connection. While an instance is cut off, connections from it and to it are reset: new ones at once,
and open ones within `POLL_S`. A file names the instances that are cut off, so any process can cut
and heal the network without the supervisor.
"""

from __future__ import annotations

import asyncio
import json
import socket
import struct
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from nsync.common.files import write_atomically
from nsync.testbed.layout import RucioInstance

POLL_S = 0.1
BUFFER_BYTES = 1 << 16
"""How many bytes are buffered for each direction. A slow reader slows down the writer, as in a
real network."""


def write_cut(path: Path, names: Iterable[str]) -> None:
    """Cuts off exactly the instances `names`."""
    write_atomically(path, json.dumps(sorted(names)) + "\n")


def read_cut(path: Path) -> frozenset[str]:
    """Returns the names of the instances that are cut off."""
    try:
        return frozenset(json.loads(path.read_text(encoding="utf-8")))
    except FileNotFoundError:
        return frozenset()


class Network:
    """Runs the forwarders of all instances. Call `start`, keep `watch` running, and call `close` at
    the end."""

    def __init__(self, instances: Iterable[RucioInstance], partition: Path) -> None:
        self._instances = tuple(instances)
        self._addresses: dict[str, str] = {}
        """The last known address of each node that was cut off."""
        self._partition = partition
        self._cut: frozenset[str] = frozenset()
        """The names of the instances that are cut off, and the addresses of their nodes."""
        self._links: dict[asyncio.Task[None], frozenset[object]] = {}
        """The task of each open connection, with its two ends: the caller's address, and the
        name of the instance that is called."""
        self._servers: list[asyncio.Server] = []

    @property
    def open_connections(self) -> int:
        return len(self._links)

    async def start(self) -> None:
        """Listens on the charter port of every instance. Raises OSError if a port is taken."""
        await self._read_cut()
        for instance in self._instances:
            self._servers.append(await self._listen(instance))

    async def watch(self) -> None:
        """Follows the partition file. Never returns."""
        while True:
            await self._read_cut()
            for task, ends in self._links.items():
                if ends & self._cut:
                    task.cancel()
            await asyncio.sleep(POLL_S)

    async def close(self) -> None:
        """Stops listening, and resets every connection."""
        for server in self._servers:
            server.close()
        tasks = list(self._links)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _read_cut(self) -> None:
        """Looks the addresses up each time, because a container gets a new one when it restarts."""
        names = read_cut(self._partition)
        for instance in self._instances:
            if instance.name in names:
                with suppress(OSError):  # a container that is stopped has no address
                    address = await asyncio.to_thread(socket.gethostbyname, instance.source_address)
                    self._addresses[instance.name] = address
        self._cut = names | {self._addresses[name] for name in names if name in self._addresses}

    async def _listen(self, instance: RucioInstance) -> asyncio.Server:
        """Listens at the charter's port of an instance. It forwards each connection to the node,
        and resets one that crosses the cut."""

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            address = writer.get_extra_info("peername") or ("gone already",)
            ends = frozenset((address[0], instance.name))
            if ends & self._cut:
                _reset(writer)
                return

            def finished(task: asyncio.Task[None]) -> None:
                del self._links[task]
                _reset(writer)

            task = asyncio.get_running_loop().create_task(_carry(instance, reader, writer))
            self._links[task] = ends
            task.add_done_callback(finished)

        return await asyncio.start_server(accept, instance.listen_address, instance.proxy_port, limit=BUFFER_BYTES)


async def _carry(called: RucioInstance, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Forwards data between the caller and the node of `called` until both have ended. Resets the
    node's connection after an error."""
    try:
        far_reader, far_writer = await asyncio.open_connection(
            called.host("node"), called.node_port, limit=BUFFER_BYTES
        )
    except OSError:
        return  # the node is down, and the caller is reset
    try:
        await asyncio.gather(_pump(reader, far_writer), _pump(far_reader, writer))
        for end in (writer, far_writer):
            end.close()
            await end.wait_closed()
    except OSError:
        pass  # one end was reset, and so is the other
    finally:
        _reset(far_writer)


def _reset(writer: asyncio.StreamWriter) -> None:
    """Closes a connection at once with a TCP reset, so that nobody takes this for the end of the
    data. Does nothing if it is closed already."""
    if not writer.transport.is_closing():
        no_lingering = struct.pack("ii", 1, 0)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, no_lingering)
        writer.transport.abort()


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copies data until the reader ends, and then ends the writer."""
    while data := await reader.read(BUFFER_BYTES):
        writer.write(data)
        await writer.drain()
    writer.write_eof()
