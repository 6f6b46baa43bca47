"""Plays a node within this process: it answers peers from the database of a `Site`. The test
chooses its clock and its speed."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Optional

from nsync.common.clocks import wall_ms
from nsync.core.log.heads import PeerStatusReport, StoredSegment
from nsync.node.comparing import status_report_of
from nsync.store.peer_log import PeerLog
from nsync.transport.http.listener import Listener
from nsync.transport.http.server import Server
from nsync.transport.ports import AsyncLog
from tests.support.bridge.curating import settle_and_compare
from tests.support.nodes import LOOPBACK, Site
from tests.support.stores.fixed_charter import WithoutDocuments
from tests.support.waiting import wait_until


@dataclass
class Behaviour:
    """Says how the played node behaves. A test can change it at any time."""

    behind_ms: int = 0
    """How far its clock is behind."""
    batch_bytes: int = 1 << 30
    batch_s: float = 0.0
    works: bool = False
    """Whether it publishes, applies and compares before it answers, and tells its results."""
    served: list[StoredSegment] = field(default_factory=list)
    """The segments that it has sent, or has begun to send."""


class _Log(WithoutDocuments):
    """Reads the log of a site at the speed of a `Behaviour`."""

    def __init__(self, log: PeerLog, behaviour: Behaviour) -> None:
        self._log, self._behaviour = log, behaviour

    def __getattr__(self, name: str) -> Any:
        return getattr(self._log, name)

    def segments_after(self, have: Any, bytes_max: int) -> list[StoredSegment]:
        time.sleep(self._behaviour.batch_s)
        found = self._log.segments_after(have, min(bytes_max, self._behaviour.batch_bytes))
        self._behaviour.served += found
        return found


@contextmanager
def played(site: Site, behaviour: Behaviour) -> Iterator[None]:
    """Answers peers in place of the node of `site`, within the block."""
    me = site.federation.charter.by_name(site.name)
    assert me is not None
    loop, ready, ended = asyncio.new_event_loop(), threading.Event(), threading.Event()

    def word() -> Optional[PeerStatusReport]:
        if not behaviour.works:
            return None
        site.now_ms = wall_ms()
        settle_and_compare([site])
        with site.engine.connect() as connection:
            return status_report_of(connection, site.bridge.charter)

    async def serve() -> None:
        with ThreadPoolExecutor(2) as executor:
            log: Any = _Log(site.bridge.peer_log, behaviour)
            charter = site.federation.charter
            server = Server(
                charter, me, AsyncLog(log, executor), now_ms=lambda: wall_ms() - behaviour.behind_ms, status_report=word
            )
            listener = Listener(server.app())
            await listener.start(LOOPBACK, site.federation.ports[site.name])
            ready.set()
            while not ended.is_set():
                await asyncio.sleep(0.05)
            await listener.stop()

    thread = threading.Thread(target=lambda: loop.run_until_complete(serve()))
    thread.start()
    wait_until(ready.is_set, "the peer listens")
    try:
        yield
    finally:
        ended.set()
        thread.join(20)
        loop.close()
