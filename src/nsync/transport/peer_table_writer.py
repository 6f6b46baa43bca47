"""Writes what the gossip knows of the peers into the table of peers, where the commands read it,
and carries out the resets that an operator asked for there.

The table is written when a peer begins to fail, fails for another reason, works again, reports
other heads, another release or another result of its comparisons, or can no longer reach this
instance; otherwise every WRITE_S. `nsync peer reset` takes effect within LOOK_S_MAX, or within the
gossip's interval if that is shorter.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterable
from concurrent.futures import Executor
from typing import Optional, Protocol

from nsync.store.peers.peer_record import PeerRecord
from nsync.transport.gossip import Gossip

logger = logging.getLogger("nsync.transport.peer_table_writer")

WRITE_S = 30.0
"""How often the table is written when nothing important has changed."""
LOOK_S_MIN = 0.5
"""The shortest time between two reads of the table."""
LOOK_S_MAX = 30.0
"""The longest time between two reads of the table."""


class PeerStore(Protocol):
    """Stores the records of peers (store.peers.peer_table.PeerTable). Every call is a
    transaction, and is made off the event loop."""

    def load(self) -> list[PeerRecord]:
        """Returns the stored records."""

    def save(self, records: Iterable[PeerRecord]) -> None:
        """Replaces all stored records by these."""

    def resets(self) -> list[str]:
        """Returns the peers that an operator wants to be tried now."""

    def done(self, names: Collection[str]) -> None:
        """Notes that these peers are tried, as the operator asked."""


class PeerTableWriter:
    """Keeps the table of peers up to date with one gossip."""

    def __init__(self, gossip: Gossip, table: PeerStore, reader: Executor, writer: Executor, interval_s: float) -> None:
        """Prepares the writer. `reader` and `writer` are the executors on which the table is read
        and written. `interval_s` is the gossip's interval."""
        self._gossip = gossip
        self._table = table
        self._reader = reader
        self._writer = writer
        self._look_s = max(LOOK_S_MIN, min(interval_s, LOOK_S_MAX))
        self._written_s = float("-inf")
        self._written_summary: Optional[object] = None

    async def restore(self) -> None:
        """Gives the gossip the records that an earlier process wrote."""
        self._gossip.restore(await asyncio.get_running_loop().run_in_executor(self._reader, self._table.load))

    async def run(self) -> None:
        """Updates the table again and again, until cancelled."""
        while True:
            await asyncio.sleep(self._look_s)
            try:
                await self.update()
            except Exception as error:  # the next round tries again, and nothing that matters is lost
                logger.warning("the table of peers could not be updated: %s", error)

    async def update(self) -> None:
        """Carries out the resets that were asked for, and writes the records if it is time."""
        loop = asyncio.get_running_loop()
        names = await loop.run_in_executor(self._reader, self._table.resets)
        if names:
            for name in names:
                logger.info("peer %s: tried now, at an operator's request", name)
                self._gossip.reset(name)
            await loop.run_in_executor(self._writer, self._table.done, names)
        if self._summary() != self._written_summary or loop.time() - self._written_s >= WRITE_S:
            await self.write()

    async def write(self) -> None:
        """Writes all records."""
        loop = asyncio.get_running_loop()
        summary, now_s = self._summary(), loop.time()
        await loop.run_in_executor(self._writer, self._table.save, self._gossip.records())
        self._written_summary, self._written_s = summary, now_s  # only now: what failed is tried again

    def _summary(self) -> object:
        """Returns what is written at once when it changes."""
        return [
            (
                record.name,
                record.reason,
                record.refusal,
                bool(record.unreached),
                record.version,
                record.compared,
                record.heads,
            )
            for record in self._gossip.records()
        ]
