"""Reads the answer of a peer within bounds: one message, or a stream of frames."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Iterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Callable, Optional, Union

import aiohttp

from nsync.common.clocks import monotonic_ms
from nsync.errors import NsyncError, ProtocolError, TransportError
from nsync.transport.ports import OnBatch
from nsync.transport.protocol import frame_stream, messages
from nsync.transport.threads import OFFLOAD_BYTES_MIN, offload

IDLE_S_MAX = 30.0
"""The time between two reads. The peer may be waiting for its database."""
PIECE_BYTES_MIN = 1 << 20
"""How much of a stream is decompressed at once. A piece is at most one frame longer."""
AHEAD_PIECES_MAX = 2
"""How many pieces are decompressed while a batch is being stored. So a pull holds some 8
MiB."""
BATCH_MS_MAX = 1000
"""How often frames are stored at least, however slowly they come."""


class FrameBatch:
    """Gathers the frames of a stream into batches."""

    def __init__(self, on_batch: OnBatch) -> None:
        self._on_batch = on_batch
        self._frames: list[bytes] = []
        self._bytes = 0
        self._begun_ms = monotonic_ms()

    async def add(self, frames: Sequence[bytes]) -> bool:
        """Adds frames, and tells whether more are wanted."""
        for frame in frames:
            is_full = (
                self._bytes + len(frame) > messages.BATCH_BYTES_MAX or len(self._frames) >= messages.BATCH_FRAMES_MAX
            )
            if is_full and not await self.end():
                return False
            self._frames.append(frame)
            self._bytes += len(frame)
        return monotonic_ms() - self._begun_ms < BATCH_MS_MAX or await self.end()

    async def end(self) -> bool:
        """Passes the batch on, begins a new one, and tells whether more frames are wanted."""
        frames, self._frames, self._bytes = self._frames, [], 0
        is_more_wanted = await self._on_batch(frames) if frames else True
        self._begun_ms = monotonic_ms()
        return is_more_wanted


async def read_body(response: aiohttp.ClientResponse, bytes_max: int) -> bytes:
    """Returns the whole body. Raises ProtocolError if it is longer than `bytes_max`."""
    body = bytearray()
    while chunk := await _chunk(response):
        body += chunk
        if len(body) > bytes_max:
            raise ProtocolError(f"answered more than {bytes_max} bytes")
    return bytes(body)


async def _chunk(response: aiohttp.ClientResponse) -> bytes:
    """Returns the bytes that have arrived, at least one; nothing at the end of the body.

    This has a timer of its own, because the timer of aiohttp stops without an error when a chunk
    has no length.
    """
    timer = asyncio.get_running_loop().call_later(IDLE_S_MAX, response.content.set_exception, asyncio.TimeoutError())
    try:
        return await response.content.readany()
    finally:
        timer.cancel()


async def read_frames(response: aiohttp.ClientResponse, batch: FrameBatch) -> None:
    """Passes the frames of a stream to `batch`, until the stream ends or no more are wanted."""
    async with _arriving(response) as next_frames:
        while (frames := await next_frames()) is not None:
            if not await batch.add(frames):
                return


@asynccontextmanager
async def _arriving(response: aiohttp.ClientResponse) -> AsyncIterator[Callable[[], Awaitable[Optional[list[bytes]]]]]:
    """Gives a function that returns the next frames, or None at the end. A thread decompresses
    them, at most AHEAD_PIECES_MAX pieces ahead.

    Everything that was received must be used, even if the connection breaks right after it. But
    aiohttp then drops what nobody has read. So each read takes everything that has arrived, and
    nothing more is received before this is decompressed.
    """
    queue: asyncio.Queue[Union[list[bytes], Exception, None]] = asyncio.Queue(AHEAD_PIECES_MAX)
    reader = frame_stream.FrameReader(messages.PULL_BYTES_MAX)

    async def read() -> None:
        try:
            while chunk := await _chunk(response):
                protocol = response.connection.protocol if response.connection is not None else None
                if protocol is not None:
                    protocol.pause_reading()
                arriving, is_last = reader.feed(chunk), False
                while not is_last:
                    frames, is_last = await offload(OFFLOAD_BYTES_MIN, partial(_next_piece, arriving))
                    await queue.put(frames)
                if protocol is not None:
                    protocol.resume_reading()
            reader.close()
            await queue.put(None)
        except Exception as error:  # any error: otherwise the reader of the queue waits for ever
            await queue.put(error)

    async def next_frames() -> Optional[list[bytes]]:
        item = await queue.get()
        if isinstance(item, (NsyncError, aiohttp.ClientError, asyncio.TimeoutError)):
            raise item
        if isinstance(item, Exception):
            raise TransportError(
                f"the answer of {response.url} ends in bytes that are not HTTP ({type(item).__name__}); try again"
            ) from item
        return item

    reading = asyncio.ensure_future(read())
    try:
        yield next_frames
    finally:
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)


def _next_piece(arriving: Iterator[bytes]) -> tuple[list[bytes], bool]:
    """Returns the next frames, about PIECE_BYTES_MIN, and whether these are all that have
    arrived."""
    frames: list[bytes] = []
    size = 0
    for frame in arriving:
        frames.append(frame)
        size += len(frame)
        if size >= PIECE_BYTES_MIN:
            return frames, False
    return frames, True
