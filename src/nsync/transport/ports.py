"""Defines what the transport needs from the log of segments.

`SegmentLog` is what a store must offer. It is synchronous and slow, since it commits to disk.
`AsyncLog` calls it on an executor, never on the event loop.

To the transport a frame is opaque bytes. The log verifies it, so it does not matter which peer sent
it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Collection, Mapping, Sequence
from concurrent.futures import Executor
from functools import partial
from typing import Any, Callable, Optional, Protocol, TypeVar

from nsync.core.charter.charter import Place
from nsync.core.log.heads import Head, Receipt, StoredSegment
from nsync.transport.protocol.sync_plan import Have
from nsync.transport.threads import MeteredExecutor

T = TypeVar("T")


class SegmentLog(Protocol):
    """Stores segments and documents for the transport. Its methods are called from several
    threads."""

    def heads(self) -> list[Head]:
        """Returns the end of each branch of each log, in any order."""

    def documents_digest(self) -> bytes:
        """Returns the digest of all documents that are known here (R5.1)."""

    def documents(self) -> Mapping[bytes, str]:
        """Returns the texts of all documents that are known here, by their digests. An empty text
        means that peers should not send this document for now."""

    def learn(self, texts: Sequence[str]) -> bool:
        """Verifies and keeps documents that a peer sent. Tells whether one of them is new."""

    def ask_to_join(self, request: bytes, now_ms: int) -> None:
        """Keeps the request of an organisation that has an invitation (store.join_requests). Raises
        NotAuthorised, or ConfigError."""

    def unknown(self, theirs: Collection[Head]) -> list[Head]:
        """Returns those of a peer's heads that are not stored here."""

    def locator(self, author: bytes) -> list[Place]:
        """Returns positions of `author`'s log here, the newest first, from which a peer can
        continue (store.logs.read)."""

    def segments_after(self, have: Have, bytes_max: int) -> list[StoredSegment]:
        """Returns the next segments of the authors in `have` after the positions given, each one
        after the segment that it continues.

        Returns one segment, or several of at most `bytes_max` bytes together; [] at the end. Gives
        nothing of a log of which no position is known here.
        """

    def receive(self, frames: Sequence[bytes], sender: str) -> Receipt:
        """Verifies the frames that the instance `sender` sent, and stores the new ones. Returns
        after COMMIT."""


OnReceived = Callable[[], None]
"""Stands for a callback for new segments or documents from elsewhere, called on the event loop when
they are durable. It must not block."""

OnBatch = Callable[[Sequence[bytes]], Awaitable[bool]]
"""Stands for a callback for one batch of pulled frames. It returns True when it wants the next
batch."""


class AsyncLog:
    """Gives code on the event loop access to the log.

    The listeners are called for every batch that stored something, even if the request that brought
    it was cancelled meanwhile: what is durable must be applied.
    """

    def __init__(
        self, log: SegmentLog, executor: Optional[Executor], *listeners: OnReceived, storing: Optional[Executor] = None
    ) -> None:
        """Wraps `log`. `executor` runs the calls; None means the default executor of the event
        loop. `storing` runs `receive` instead, so that no question of a peer waits for the
        write lock."""
        self._log = log
        self._executor = MeteredExecutor(executor) if executor is not None else None
        self._storing = MeteredExecutor(storing) if storing is not None else self._executor
        self._listeners = list(listeners)

    def add_listener(self, listener: OnReceived) -> None:
        """Adds a callback for new segments and documents."""
        self._listeners.append(listener)

    async def heads(self) -> list[Head]:
        return await self._run(self._log.heads)

    async def may_be_restored(self) -> bool:
        """Tells whether the log may have lost its end (R7.30). Only a node can find that out."""
        return False

    async def documents_digest(self) -> bytes:
        return await self._run(self._log.documents_digest)

    async def documents(self) -> Mapping[bytes, str]:
        return await self._run(self._log.documents)

    async def learn(self, texts: Sequence[str]) -> None:
        is_new = await self._run(self._log.learn, texts) if texts else False
        if is_new:
            self._notify()

    async def ask_to_join(self, request: bytes, now_ms: int) -> None:
        await self._run(self._log.ask_to_join, request, now_ms)

    async def unknown(self, theirs: Collection[Head]) -> list[Head]:
        return await self._run(self._log.unknown, theirs)

    async def locators(self, authors: Collection[bytes]) -> dict[bytes, list[Place]]:
        return await self._run(lambda: {author: self._log.locator(author) for author in authors})

    async def segments_after(self, have: Have, bytes_max: int) -> list[StoredSegment]:
        return await self._run(self._log.segments_after, have, bytes_max)

    async def receive(self, frames: Sequence[bytes], sender: str) -> Receipt:
        loop = asyncio.get_running_loop()

        def receive() -> Receipt:
            receipt = self._log.receive(frames, sender)
            if receipt.stored:
                loop.call_soon_threadsafe(self._notify)
            return receipt

        return await loop.run_in_executor(self._storing, receive)

    async def _run(self, call: Callable[..., T], *args: Any) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._executor, partial(call, *args))

    def _notify(self) -> None:
        for listener in self._listeners:
            listener()
