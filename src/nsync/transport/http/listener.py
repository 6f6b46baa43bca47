"""Accepts connections, within the limits that must hold before a request reaches its handler.

    HEADER_S_MAX              time from the connection to the end of the first request's headers,
                              TLS included
    SOURCE_CONNECTIONS_MAX    connections of one source; SOURCE_RATE limits how fast new ones come
    MEMBER_CONNECTIONS_MAX    connections of one member
    CONNECTIONS_MAX           all connections
    WRITE_S_MAX               time for an answer that nobody reads
    AHEAD_MAX                 requests that are sent before the first is answered

A caller that has not yet sent a request as a member is unauthenticated. It gets one answer, and
then the connection ends. When all slots are taken, the oldest unauthenticated connection is closed.
So such clients cost members at most a new connection, however many there are. After its first
request, a member has aiohttp's keep-alive time for the next one. Bodies are never decompressed.

A source is an IPv4 address, or an IPv6 network of 64 bits. Behind a proxy all callers have the same
source. Set `behind_proxy` there, and let the proxy limit the sources.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import ssl
from collections import Counter, OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Optional

import aiohttp
from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.typedefs import Handler

from nsync.common import metrics
from nsync.common.clocks import monotonic_ms
from nsync.common.net import WILDCARDS
from nsync.transport.http.quotas import Bucket, Budget, LimitReached

HEADER_S_MAX = 5.0

KEEPALIVE_S = 130.0
"""How long an idle connection stays open. Clients close earlier, so they never write into a
closing connection."""

CONNECTIONS_MAX = 512
"""Half of the 1024 file descriptors that a process has by default."""

SOURCE_CONNECTIONS_MAX = 128
"""Enough for several instances at one address."""

SOURCE_RATE = Budget(50, 500)
"""How fast one source may open connections. Others are closed at once, which costs a hundredth
of a handshake."""

SOURCES_MAX = 4096
"""How many sources have their rate remembered. A forgotten source starts again with a full
budget."""

MEMBER_CONNECTIONS_MAX = 16
"""Enough for an instance with several nodes: each keeps at most two."""

HEADER_BYTES_MAX = 2048
"""The length of one header line. Those of nsync have 400 bytes."""

HEADERS_MAX = 32
"""How many headers a request may have."""

AHEAD_MAX = 4
"""Enough for any client: that of nsync waits for each answer."""
_WAITING_REQUESTS = "_messages"
"""Names the private queue of aiohttp's handler. `Listener.start` logs an error if it is gone."""

LINGER_S = 1.0
"""How long the rest of a refused body is read and dropped. So the client sees the answer
before the connection ends."""

WRITE_S_MAX = 30.0
WATCH_S = 5.0
"""How often a connection is checked for WRITE_S_MAX."""

STOP_S_MAX = 5.0
"""How long requests may take to end when the server stops. Then they are cancelled."""

BACKLOG = 256
"""How many connections the system holds until they are accepted."""
FULL_PAUSE_S = 0.1
"""How long nothing is accepted when the process has no file descriptors left."""

_LOGGER = logging.getLogger("nsync.transport.http")


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Drops aiohttp's log records about malformed requests, and counts them. Each has a traceback,
    and anybody can cause any number of them."""
    malformed = isinstance(record.exc_info, tuple) and isinstance(record.exc_info[1], HttpProcessingError)
    if malformed:
        metrics.LIMIT_HITS.labels("malformed").inc()
    return not malformed


_LOGGER.addFilter(_is_worth_logging)

_NO_RESOURCES = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}


class _LineMeter:
    """Measures the lines of heads and trailers that arrive in pieces. Before 3.14, aiohttp applies
    its limit only to each piece, and Python 3.9 gets no later one."""

    IS_NEEDED = aiohttp.__version__.startswith("3.13.")
    FRAME_BYTES = 32
    """Room for the method and the version, which aiohttp's limit does not count."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max + self.FRAME_BYTES
        self._unfinished_bytes = 0
        self._body: Any = None
        self._body_bytes = 0

    def is_too_long(self, data: bytes) -> bool:
        """Tells whether `data` continue a line beyond the limit."""
        if not self._unfinished_bytes:
            return False
        return self._unfinished_bytes + len(data.partition(b"\n")[0]) > self._bytes_max

    def note(self, data: bytes, new_requests: Sequence[tuple[Any, Any]]) -> None:
        """Counts `data` as part of a line, unless aiohttp has made a request or a body of them."""
        if new_requests:
            _, self._body = new_requests[-1]
        body_bytes_before, self._body_bytes = self._body_bytes, getattr(self._body, "total_bytes", 0)
        if new_requests or self._body_bytes != body_bytes_before:
            self._unfinished_bytes = 0
        elif b"\n" in data:
            self._unfinished_bytes = len(data.rpartition(b"\n")[2])
        else:
            self._unfinished_bytes += len(data)


class _Connection(asyncio.Protocol):
    """Watches one connection, and passes all its events on to aiohttp."""

    def __init__(self, listener: Listener, source: str, handler: web.RequestHandler) -> None:
        self.listener = listener
        self.source = source
        self.handler = handler
        self.member: Optional[str] = None
        self.transport: Optional[asyncio.Transport] = None
        self.task: Optional[asyncio.Task[None]] = None
        self.timer: Optional[asyncio.TimerHandle] = None
        self.is_begun = False
        self.is_members = False
        """Tells whether the request that is being answered is a member's."""
        self._loop = asyncio.get_running_loop()
        self.closed = self._loop.create_future()
        self._stuck_since: Optional[float] = None
        self._lines = _LineMeter(listener.line_bytes_max)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self.handler.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        if self._lines.is_too_long(data):
            self.end("malformed")
            return
        waiting_requests = getattr(self.handler, _WAITING_REQUESTS, ())
        waiting_before = len(waiting_requests)
        self.handler.data_received(data)
        if _LineMeter.IS_NEEDED:
            self._lines.note(data, list(waiting_requests)[waiting_before:])
        if len(waiting_requests) > AHEAD_MAX:  # before 3.14 aiohttp takes any number of them into memory
            self.end("requests_ahead")

    def eof_received(self) -> Optional[bool]:
        self.handler.eof_received()
        return None

    def pause_writing(self) -> None:
        self._stuck_since = self._loop.time()
        self.handler.pause_writing()

    def resume_writing(self) -> None:
        self._stuck_since = None
        self.handler.resume_writing()

    def connection_lost(self, exc: Optional[BaseException]) -> None:
        self.handler.connection_lost(exc)
        if not self.closed.done():
            self.closed.set_result(None)

    @property
    def is_stuck(self) -> bool:
        """Tells whether the other side has read nothing for WRITE_S_MAX, or ignores that the
        connection is closed."""
        if self.transport is not None and self.transport.is_closing() and self._stuck_since is None:
            self._stuck_since = self._loop.time()
        return self._stuck_since is not None and self._loop.time() - self._stuck_since > WRITE_S_MAX

    def end(self, limit: str) -> None:
        """Closes the connection at once, because it has reached `limit`."""
        metrics.LIMIT_HITS.labels(limit).inc()
        assert self.task is not None
        self.task.cancel()


def set_member(request: web.Request, member: str) -> None:
    """Notes that the connection of `request` belongs to the instance `member`. Raises LimitReached
    if it has too many."""
    connection = None if request.transport is None else request.transport.get_protocol()
    if isinstance(connection, _Connection):
        connection.listener.set_member(connection, member)
        connection.is_members = True


class Listener:
    """Serves one application at one address."""

    def __init__(
        self,
        app: web.Application,
        header_s_max: float = HEADER_S_MAX,
        connections_max: int = CONNECTIONS_MAX,
        behind_proxy: bool = False,
        source_rate: Budget = SOURCE_RATE,
        line_bytes_max: int = HEADER_BYTES_MAX,
    ) -> None:
        app.middlewares.insert(0, self._answer)
        self.line_bytes_max = line_bytes_max
        self._header_s_max = header_s_max
        self._connections_max = connections_max
        self._by_source = not behind_proxy
        self._source_rate = source_rate
        self._rates: OrderedDict[str, Bucket] = OrderedDict()
        self._sources: Counter[str] = Counter()
        self._members: Counter[str] = Counter()
        self._connections: set[_Connection] = set()
        self._unauthenticated: OrderedDict[_Connection, None] = OrderedDict()
        self._by_handler: dict[Any, _Connection] = {}
        self._sockets: list[socket.socket] = []
        self._accepting: list[asyncio.Task[None]] = []
        self._tls: Optional[ssl.SSLContext] = None
        self._runner = web.AppRunner(
            app,
            access_log=None,
            logger=_LOGGER,
            auto_decompress=False,
            keepalive_timeout=KEEPALIVE_S,
            lingering_time=LINGER_S,
            max_line_size=line_bytes_max,
            max_field_size=line_bytes_max,
            max_headers=HEADERS_MAX,
            shutdown_timeout=STOP_S_MAX,
        )

    async def start(self, host: str, port: int, tls: Optional[ssl.SSLContext] = None) -> int:
        """Begins to listen, and returns the port; for `port` 0, a free one. A wildcard stands for
        both IPv4 and IPv6. Raises OSError if the address is taken."""
        await self._runner.setup()
        assert self._runner.server is not None
        if not hasattr(self._runner.server(), _WAITING_REQUESTS):
            _LOGGER.error(
                "aiohttp %s does not show the requests that wait on a connection, so nsync cannot limit them; please"
                " report it, and install an earlier aiohttp",
                aiohttp.__version__,
            )
        self._tls = tls
        loop = asyncio.get_running_loop()
        resolved = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        addresses = [(family, address) for family, _, _, _, address in resolved]
        _, first_address = addresses[0]
        if first_address[0] in WILDCARDS.values():
            self._listen_on_wildcards(port)
        else:
            for family, address in addresses:
                self._sockets.append(_listening(family, address))
        bound: int = self._sockets[0].getsockname()[1]
        self._accepting = [loop.create_task(self._accept(listening)) for listening in self._sockets]
        return bound

    def _listen_on_wildcards(self, port: int) -> None:
        """Listens at one port in each address family that this host has. Raises OSError."""
        for family, wildcard in WILDCARDS.items():
            try:
                self._sockets.append(_listening(family, (wildcard, port)))
                port = self._sockets[0].getsockname()[1]
            except OSError as error:
                if not self._sockets:
                    raise
                if error.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
                    _LOGGER.warning("port %d is open for IPv4, but not for IPv6: %s", port, error.strerror)

    async def stop(self) -> None:
        """Closes the socket, lets requests end for STOP_S_MAX, and closes the connections."""
        for task in self._accepting:
            task.cancel()
        await asyncio.gather(*self._accepting, return_exceptions=True)
        for listening in self._sockets:
            listening.close()
        await self._runner.cleanup()
        tasks = [connection.task for connection in self._connections if connection.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def set_member(self, connection: _Connection, member: str) -> None:
        """Notes that `connection` belongs to the instance `member`. Raises LimitReached if it has
        too many."""
        if connection.member == member:
            return
        if self._members[member] >= MEMBER_CONNECTIONS_MAX:
            raise LimitReached(
                f"{member} has {MEMBER_CONNECTIONS_MAX} connections; a node needs at most two", "member_connections"
            )
        if connection.member is not None:  # a proxy sends requests of several members
            _decrement(self._members, connection.member)
        connection.member = member
        self._members[member] += 1
        self._unauthenticated.pop(connection, None)

    async def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                connected, address = await loop.sock_accept(listening)
            except OSError as error:
                await asyncio.sleep(FULL_PAUSE_S if error.errno in _NO_RESOURCES else 0)
                continue
            source = _source(address)
            if self._make_room(source):
                self._open(connected, source)
            else:
                connected.close()
            await asyncio.sleep(0)  # sock_accept does not yield while connections wait

    def _make_room(self, source: str) -> bool:
        """Tells whether there is a slot for one more connection of `source`. If all are taken, it
        closes the oldest unauthenticated one."""
        if self._by_source and not self._is_within_rate(source):
            metrics.LIMIT_HITS.labels("source_rate").inc()
        elif self._by_source and self._sources[source] >= SOURCE_CONNECTIONS_MAX:
            metrics.LIMIT_HITS.labels("source_connections").inc()
        elif len(self._connections) < self._connections_max:
            return True
        elif self._unauthenticated:
            oldest, _ = self._unauthenticated.popitem(last=False)
            self._connections.discard(oldest)  # its slot is free, although it takes a moment to end
            oldest.end("connections")
            return True
        else:
            metrics.LIMIT_HITS.labels("connections").inc()
        return False

    def _is_within_rate(self, source: str) -> bool:
        now_ms = monotonic_ms()
        rate = self._rates.setdefault(source, Bucket(self._source_rate, now_ms))
        self._rates.move_to_end(source)
        if len(self._rates) > SOURCES_MAX:
            self._rates.popitem(last=False)
        if rate.wait_ms(now_ms):
            return False
        rate.charge(1, now_ms)
        return True

    def _open(self, connected: socket.socket, source: str) -> None:
        """Begins to serve an accepted socket, and counts it as unauthenticated. `_ended` undoes
        this."""
        server = self._runner.server
        assert server is not None, "accepts only between start and stop"
        connection = _Connection(self, source, server())
        loop = asyncio.get_running_loop()
        connection.timer = loop.call_later(self._header_s_max, connection.end, "header_time")
        connection.task = loop.create_task(self._serve(connection, connected))
        connection.task.add_done_callback(partial(self._ended, connection, connected))
        self._by_handler[connection.handler] = connection
        self._connections.add(connection)
        self._unauthenticated[connection] = None
        self._sources[source] += 1

    async def _serve(self, connection: _Connection, connected: socket.socket) -> None:
        """Serves one connection from the handshake to its end."""
        connection.is_begun = True
        await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, connected, ssl=self._tls)
        while not connection.closed.done():
            await asyncio.wait([connection.closed], timeout=WATCH_S)
            if connection.is_stuck:
                metrics.LIMIT_HITS.labels("write_time").inc()
                return

    def _ended(self, connection: _Connection, connected: socket.socket, task: asyncio.Task[None]) -> None:
        """Closes the socket of a connection whose task has ended, however that was, and frees its
        slots."""
        if not task.cancelled():
            task.exception()  # a failed handshake or a broken connection need not be logged
        if connection.transport is not None and not connection.closed.done():  # a lost one cannot be aborted
            with suppress(AttributeError):  # Python 3.11.2 raises it if TLS was closed twice
                connection.transport.abort()
            with suppress(OSError):  # asyncio ignores the abort of a TLS connection that was closed twice
                connected.shutdown(socket.SHUT_RDWR)
        elif not connection.is_begun:
            connected.close()
        assert connection.timer is not None
        connection.timer.cancel()
        self._connections.discard(connection)
        self._unauthenticated.pop(connection, None)
        del self._by_handler[connection.handler]
        _decrement(self._sources, connection.source)
        if connection.member is not None:
            _decrement(self._members, connection.member)

    @web.middleware
    async def _answer(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Answers a request whose headers have come. An unauthenticated connection ends with the
        answer."""
        connection = self._by_handler.get(request.protocol)
        if connection is None:  # it has ended already
            return await handler(request)
        assert connection.timer is not None
        connection.timer.cancel()
        connection.is_members = False
        try:
            return _closing(await handler(request), connection)
        except web.HTTPException as error:
            _closing(error, connection)
            raise


def _closing(response: web.StreamResponse, connection: _Connection) -> web.StreamResponse:
    if not connection.is_members:
        response.force_close()
    return response


def _listening(family: int, address: Any) -> socket.socket:
    listening = socket.socket(family, socket.SOCK_STREAM)
    try:
        listening.setblocking(False)
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        listening.bind(address)
        listening.listen(BACKLOG)
    except OSError:
        listening.close()
        raise
    return listening


def _source(address: Any) -> str:
    """Returns the source of a caller: its IPv4 address, or the first 64 bits of its IPv6
    address."""
    host: str = address[0]
    return host if ":" not in host else socket.inet_pton(socket.AF_INET6, host.partition("%")[0])[:8].hex()


def _decrement(counter: Counter[str], name: str) -> None:
    counter[name] -= 1
    if not counter[name]:
        del counter[name]
