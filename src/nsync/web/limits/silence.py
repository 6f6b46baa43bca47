"""Remembers which instances must not be queried now, so that no thread of the server waits for
them.

A silent instance makes users wait once in each process. Then they are told at once, and one extra
thread finds out when the instance answers again.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from typing import Callable, Optional

LOG = logging.getLogger(__name__)

PAUSE_S, PAUSE_S_MAX = 1.0, 60.0
"""How long a silent instance is left alone. The time doubles with each question that it fails
to answer: its server can answer short requests while its questions hang."""
WATCH_S = 600.0
"""How long a silent instance is watched after the last user has wanted it."""


class SilentServers:
    """Tells why the server at an address is not queried. Threads can share it."""

    def __init__(self, answers: Callable[[str], bool]) -> None:
        """`answers` tries whether a server answers, which can take seconds."""
        self._answers, self._lock = answers, threading.Lock()
        self._problems: dict[str, str] = {}
        self._wanted_s: dict[str, float] = {}
        self._failures: Counter[str] = Counter()

    def problem(self, server: str) -> Optional[str]:
        """Returns why `server` is not queried now; None if it is."""
        with self._lock:
            self._wanted_s[server] = time.monotonic()
            return self._problems.get(server)

    def has_answered(self, server: str) -> None:
        """Notes that a question has ended in time."""
        with self._lock:
            del self._failures[server]

    def leave_alone(self, server: str, problem: str, at_least_s: float = 0) -> None:
        """Stops the questions to `server` for `at_least_s`, and until it answers again."""
        with self._lock:
            if server in self._problems:
                return
            pause_s = min(PAUSE_S_MAX, PAUSE_S * 2 ** min(self._failures[server], 16))
            self._failures[server] += 1
            self._problems[server] = f"{problem}; it is queried again when its server answers"
            self._wanted_s[server] = time.monotonic()
        LOG.warning("%s is not queried until it answers again: %s", server, problem)
        pause_s = max(pause_s, min(at_least_s, WATCH_S))
        threading.Thread(target=self._watch, args=(server, pause_s), name="nsync-silence", daemon=True).start()

    def _watch(self, server: str, pause_s: float) -> None:
        try:
            time.sleep(pause_s)
            while time.monotonic() - self._wanted_s[server] < WATCH_S and not self._answers(server):
                time.sleep(PAUSE_S)
        finally:
            with self._lock:
                del self._problems[server]
