"""Checks requests before they are answered, in this order. A request that fails one check has cost
nothing of the next:

    who calls                    401 without a text: the client learns nothing, not even the reason
    connections of that member   429, and the connection ends
    its budgets                  429 after a delay of a second, so that the member must wait
    a free slot                  503, try later. Answers that are streams can take minutes, and have
                                 slots of their own
    no content encoding          415
    size; memory; rate           413; 429; 408
    the signature of the body    401
    the message                  400 with a text

All bodies and segments under way have `quotas.BYTES_MAX` of memory together. In addition, each
stream has one batch of the log.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Callable

from aiohttp import web

from nsync.common import metrics
from nsync.common.clocks import wall_ms
from nsync.core.charter.charter import Charter, Instance
from nsync.errors import NotAuthorised, ProtocolError, TransportError
from nsync.transport.http.listener import set_member
from nsync.transport.http.quotas import (
    BODY_BYTES,
    CPU_MS,
    REFUSAL_LOG_BUDGET,
    SIGNATURES,
    Bucket,
    Budget,
    LimitReached,
    PeerQuotas,
    Reserve,
    body_s_max,
)
from nsync.transport.protocol import messages
from nsync.transport.protocol.request_signature import RequestVerifier, body_digest
from nsync.transport.threads import ON_CPU_MS, offload

logger = logging.getLogger("nsync.transport.http.server")

REQUESTS_MAX = 16
"""How many requests of members are answered at the same time, and how many streams. It bounds
the queue before the log."""

PEER_REQUESTS_MAX = 2
"""How many of these request slots one peer may take."""

RETRY_AFTER_S = 1
"""How long a caller is asked to wait when this instance is busy."""

LIMIT_DELAY_S = 1.0
"""How long the answer to a member over its budget is delayed. It takes no request slot
meanwhile."""

UNAUTHENTICATED_BUDGET = Budget(5, 50)
"""How many requests unauthenticated clients may make in all."""

UNAUTHENTICATED = ""
"""The name for all callers who are not known."""


class _CpuTime:
    """Counts the CPU time that threads use for one request, and charges it."""

    def __init__(self, name: str, charge: Callable[[float], None]) -> None:
        self.name = name
        self.ms = 0.0
        self._charge = charge

    def add(self, ms: float) -> None:
        self.ms += ms
        self._charge(ms)


_CPU_TIME: ContextVar[_CpuTime] = ContextVar("_CPU_TIME")


class RequestChecks:
    """Checks the requests to one server."""

    def __init__(
        self,
        charter: Charter,
        me: Instance,
        now_ms: Callable[[], int] = wall_ms,
        body_s_max: float = messages.BODY_S_MAX,
    ) -> None:
        names = [instance.name for instance in charter.instances]
        self._verifier = RequestVerifier(charter, me)
        self._now_ms = now_ms
        self._body_s_max = body_s_max
        self._answering: Counter[str] = Counter()
        self._streaming: Counter[str] = Counter()
        self._quotas = PeerQuotas(names, now_ms())
        self._unauthenticated = Bucket(UNAUTHENTICATED_BUDGET, now_ms())
        self._log_budgets = {name: Bucket(REFUSAL_LOG_BUDGET, now_ms()) for name in (UNAUTHENTICATED, *names)}
        self._not_logged: Counter[str] = Counter()

    @asynccontextmanager
    async def admit_member(
        self, request: web.Request, bytes_max: int, streams: bool
    ) -> AsyncIterator[tuple[Instance, bytes]]:
        """Gives the member that calls, and the body that it has signed. Both have a request slot
        and memory until the request is answered. `streams` says whether the answer is a stream.

        Raises the errors that `error_response` turns into an answer.
        """
        caller = self._verifier.check(
            request.headers.get("Authorization", ""), request.method, request.path, self._now_ms()
        )
        name = caller.instance.name
        cpu_time = _CpuTime(name, partial(self._charge, name, CPU_MS))
        _CPU_TIME.set(cpu_time)
        ON_CPU_MS.set(cpu_time.add)
        set_member(request, name)
        self._quotas.admit(name, self._now_ms())
        slots = self._streaming if streams else self._answering
        with _slot(slots, name), self._quotas.reservation(name) as reserve:
            body = await self._body(request, bytes_max, reserve)
            self._charge(name, BODY_BYTES, len(body))
            if await offload(len(body), partial(body_digest, body)) != caller.body_digest:
                raise NotAuthorised(f"{name}: the body is not the one that was signed")
            yield caller.instance, body

    @asynccontextmanager
    async def admit_anybody(self, request: web.Request, bytes_max: int) -> AsyncIterator[bytes]:
        """Gives the body of a request that anybody may make. Only one is answered at a time, so
        unauthenticated clients take no member's time. Raises as `admit_member`."""
        wait_ms = self._unauthenticated.wait_ms(self._now_ms())
        if self._answering[UNAUTHENTICATED] or wait_ms:
            raise TransportError("the node is busy with another request; try again")
        self._unauthenticated.charge(1, self._now_ms())
        self._answering[UNAUTHENTICATED] += 1
        try:
            yield await self._body(request, bytes_max, lambda size, segments=0: None)
        finally:
            self._answering[UNAUTHENTICATED] -= 1

    async def error_response(self, request: web.Request, error: Exception) -> web.Response:
        """Returns the answer to a request that failed a check, or could not be answered."""
        cpu_time = _CPU_TIME.get(None)
        name = UNAUTHENTICATED if cpu_time is None else cpu_time.name
        if isinstance(error, NotAuthorised):
            self.log_refusal(name, logging.INFO, f"refused a request from {request.remote}: {error}")
            return _closing(web.Response(status=401))  # not a byte of the body is read
        if isinstance(error, ProtocolError):
            self.log_refusal(name, logging.WARNING, f"{name} {request.path}: {error}")
            return web.Response(status=400, text=messages.printable(str(error)))
        if isinstance(error, LimitReached):
            metrics.LIMIT_HITS.labels(error.limit).inc()
            self.log_refusal(name, logging.WARNING, f"{name} is asked to back off: {error}")
            await asyncio.sleep(LIMIT_DELAY_S)
            return _closing(web.Response(status=429, text=str(error), headers={"Retry-After": str(error.retry_s)}))
        if isinstance(error, TransportError):
            return web.Response(status=503, text=str(error), headers={"Retry-After": str(RETRY_AFTER_S)})
        reason = f"{type(error).__name__}: {messages.printable(str(error))}"
        self.log_refusal(name, logging.ERROR, f"could not answer {name} {request.path}: {reason}")
        logger.debug("could not answer", exc_info=error)
        return web.Response(status=503, headers={"Retry-After": str(RETRY_AFTER_S)})

    @contextmanager
    def reserve_segments(self, name: str, frames: list[bytes]) -> Iterator[None]:
        """Reserves memory for the segments that the peer `name` sent, until they are durable.
        Raises LimitReached."""
        with self._quotas.reservation(name) as reserve:
            reserve(sum(map(len, frames)), len(frames))
            yield

    def charge_segments(self, name: str, count: int, new: int) -> None:
        """Charges the peer `name` for those of `count` segments that were not new. The CPU time for
        the new ones is given back."""
        self._charge(name, SIGNATURES, count - new)
        self._charge(name, CPU_MS, -_CPU_TIME.get().ms * new / max(1, count))

    def log_refusal(self, name: str, level: int, text: str) -> None:
        """Logs a refused request. One caller can cause any number of them, so only some are
        logged."""
        now_ms, bucket = self._now_ms(), self._log_budgets[name]
        if bucket.wait_ms(now_ms):
            self._not_logged[name] += 1
            return
        bucket.charge(1, now_ms)
        unlogged = self._not_logged.pop(name, 0)
        logger.log(level, "%s%s", text, f" ({unlogged} refusals before it were not logged)" if unlogged else "")

    def _charge(self, name: str, budget: str, amount: float) -> None:
        self._quotas.charge(name, budget, amount, self._now_ms())

    async def _body(self, request: web.Request, bytes_max: int, reserve: Reserve) -> bytes:
        if "Content-Encoding" in request.headers:
            metrics.LIMIT_HITS.labels("encoding").inc()
            raise web.HTTPUnsupportedMediaType(text="bodies are sent without Content-Encoding")
        try:
            return await _read(request, bytes_max, self._body_s_max, reserve)
        except asyncio.TimeoutError:
            metrics.LIMIT_HITS.labels("body_rate").inc()
            raise web.HTTPRequestTimeout(
                text=f"the body came too slowly, or took longer than {self._body_s_max:g} s"
            ) from None
        except ConnectionError:
            raise web.HTTPBadRequest(text="the body was truncated") from None


@contextmanager
def _slot(slots: Counter[str], name: str) -> Iterator[None]:
    """Takes one of `slots` for the peer `name`. Raises TransportError if none is free."""
    if slots[name] >= PEER_REQUESTS_MAX or sum(slots.values()) >= REQUESTS_MAX:
        metrics.LIMIT_HITS.labels("places").inc()  # the published label for slots
        raise TransportError(f"busy with {slots[name]} requests of {name} and {sum(slots.values())} in all")
    slots[name] += 1
    try:
        yield
    finally:
        slots[name] -= 1


async def _read(request: web.Request, bytes_max: int, s_max: float, reserve: Reserve) -> bytes:
    """Returns the body. Never holds more than `bytes_max` and one read buffer. Raises
    HTTPRequestEntityTooLarge, TimeoutError, LimitReached."""
    if request.content_length is not None and request.content_length > bytes_max:
        raise _too_large(bytes_max, request.content_length)
    body, loop = bytearray(), asyncio.get_running_loop()
    begun = loop.time()
    while not request.content.at_eof():
        left_s = begun + body_s_max(len(body), s_max) - loop.time()
        piece = await asyncio.wait_for(request.content.readany(), max(0.0, left_s))
        reserve(len(piece))
        body += piece
        if len(body) > bytes_max:
            raise _too_large(bytes_max, len(body))
    return bytes(body)


def _too_large(bytes_max: int, actual: int) -> web.HTTPException:
    metrics.LIMIT_HITS.labels("body_size").inc()
    return web.HTTPRequestEntityTooLarge(max_size=bytes_max, actual_size=actual)


def _closing(response: web.Response) -> web.Response:
    response.force_close()
    return response
