"""Remembers how the node's last attempts to write have ended. The node's health follows from that.

A failure ends only when the same activity has worked. A read proves nothing about a read-only
database, and the node's small record may fit on a disk that has no room for a segment.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Sequence
from concurrent.futures import Executor
from enum import Enum, auto
from typing import NamedTuple

from sqlalchemy.exc import DBAPIError

from nsync.core.log.heads import Receipt
from nsync.node.outage import outage_of
from nsync.store import restores
from nsync.store.peer_log import PeerLog
from nsync.transport.ports import AsyncLog, OnReceived

STORING_FAILURE_S_MAX = 90.0
"""How long a failure to store segments counts. Peers try again within a minute. If none does, they
are gone, or another node has stored the segments."""


class Activity(Enum):
    """Names one way in which a node writes."""

    WORKING = auto()
    """It publishes and applies changesets."""
    STORING = auto()
    """It stores the segments that peers send."""
    RECORDING = auto()
    """It writes down that it runs."""


class _Failure(NamedTuple):
    text: str
    until_s: float


class Attempts:
    """Holds the failure of each activity whose last attempt has failed. It is not thread-safe."""

    def __init__(self) -> None:
        self._failures: dict[Activity, _Failure] = {}
        self.changed = asyncio.Event()
        """Is set when an activity begins to fail, fails for another reason, or works again."""

    def failure(self, *activities: Activity) -> str:
        """Returns why the first of these activities fails that does; empty if none does."""
        for activity in activities:
            failure = self._failures.get(activity)
            if failure is not None and time.monotonic() < failure.until_s:
                return failure.text
        return ""

    def failed(self, activity: Activity, text: str) -> None:
        """Notes why an attempt has failed."""
        if text != self.failure(activity):
            self.changed.set()
        lasts_s = STORING_FAILURE_S_MAX if activity is Activity.STORING else math.inf
        self._failures[activity] = _Failure(text, time.monotonic() + lasts_s)

    def worked(self, activity: Activity) -> None:
        """Notes that an attempt has worked."""
        if self._failures.pop(activity, None) is not None:
            self.changed.set()


class ObservedLog(AsyncLog):
    """Notes whether the database takes the segments that peers send, and tells them if it may be
    restored."""

    def __init__(
        self, log: PeerLog, executor: Executor, listener: OnReceived, storing: Executor, attempts: Attempts
    ) -> None:
        super().__init__(log, executor, listener, storing=storing)
        self._attempts, self._engine = attempts, log.engine

    async def may_be_restored(self) -> bool:
        """Asks the database each time: after a common failover, a peer may notice it first."""
        return (await self._run(restores.examine_now, self._engine)).is_suspected

    async def receive(self, frames: Sequence[bytes], sender: str) -> Receipt:
        try:
            receipt = await super().receive(frames, sender)
        except DBAPIError as error:
            # Other errors may only show that a long changeset holds the write lock.
            if (outage := outage_of(error)) is not None:
                self._attempts.failed(Activity.STORING, f"the segments of peers cannot be stored: {outage.reason}")
            raise
        if receipt.stored:
            self._attempts.worked(Activity.STORING)
        return receipt
