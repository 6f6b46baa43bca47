"""Writes the node into Rucio's table of heartbeats, as Rucio's own daemons do. Operators and
monitoring read it; nothing depends on it.

If a heartbeat fails, the log says so once, the next one tries again, and the node goes on.
"""

from __future__ import annotations

import logging
import threading
from typing import Optional

from rucio.core import heartbeat
from rucio.daemons.common import HeartbeatHandler

LOG = logging.getLogger(__name__)

EXECUTABLE = "rucio-nsync"
BEAT_S = 10
"""Holds the time between two heartbeats. Rucio takes a daemon for dead after ten times as long."""


class Heartbeats:
    """Sends the heartbeats of this process. Any thread may call its methods, one at a time."""

    def __init__(self, payload: str) -> None:
        """`payload`: what `rucio-admin` and monitoring show about this node, besides its host and
        process."""
        self._payload = payload
        self._thread = threading.current_thread()
        self._handler: Optional[HeartbeatHandler] = None
        self._failing = False

    def beat(self) -> None:
        """Reports that this node is alive."""
        try:
            if self._handler is None:
                self._handler = self._begin()
            self._handler.live(force_renew=True, payload=self._payload)
            self._failing = False
        except Exception as error:  # Rucio wraps only some errors of its database
            if not self._failing:
                LOG.warning("no heartbeat of this node is in Rucio's table, until this is over: %s", error)
            self._failing = True

    def _begin(self) -> HeartbeatHandler:
        handler = HeartbeatHandler(EXECUTABLE, BEAT_S)
        handler.hb_thread = self._thread
        heartbeat.sanity_check(executable=EXECUTABLE, hostname=handler.hostname)  # removes dead daemons of this host
        return handler

    def die(self) -> None:
        """Removes this node from the table, since it stops regularly."""
        handler, self._handler = self._handler, None
        try:
            if handler is not None:
                handler.__exit__(None, None, None)
        except Exception as error:
            LOG.warning("the heartbeat of this node stays in Rucio's table: %s", error)
