"""Answers readers and empties Rucio's queues, for as long as the node of a sidecar runs."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from sqlalchemy import Engine

from nsync.instance.config import Settings
from nsync.node.sidecar import queues
from nsync.rucio_bridge.host.engine import get_engine
from nsync.rucio_bridge.host.sidecar import is_sidecar

LOG = logging.getLogger(__name__)

EMPTY_EVERY_S = 10.0
"""Says how often the queues are emptied. It costs one short statement for each table."""


@asynccontextmanager
async def beside_node(settings: Settings, once: bool = False) -> AsyncIterator[None]:
    """Does what a sidecar needs until the end of the block; for other instances nothing. A node
    that runs `once` answers no readers, and leaves the queues empty. Raises ConfigError."""
    if not is_sidecar():
        yield
        return
    engine = get_engine()
    await asyncio.to_thread(queues.empty_some, engine)  # no node starts on the wrong database
    async with AsyncExitStack() as ends:
        if settings.readers is not None and not once:
            from nsync.node.sidecar import readers  # it loads Rucio's web modules

            is_proxied = settings.readers.tls is None and (settings.me.rucio or "").startswith("https:")
            await ends.enter_async_context(readers.serving(settings.readers, is_proxied))
        ends.callback(asyncio.ensure_future(_keep_empty(engine)).cancel)
        yield
    if once:
        await _empty(engine)
    engine.dispose()


async def _keep_empty(engine: Engine) -> None:
    has_failed = False
    while True:
        await asyncio.sleep(EMPTY_EVERY_S)
        try:
            await _empty(engine)
            has_failed = False
        except Exception as error:  # Rucio wraps only some errors of its database
            if not has_failed:
                LOG.warning("Rucio's queues are not emptied, until this is over: %s", error)
            has_failed = True


async def _empty(engine: Engine) -> None:
    while await asyncio.to_thread(queues.empty_some, engine):
        pass
