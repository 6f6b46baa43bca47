"""Asks the storages about replicas: several at a time, at a set rate, and not while one is down."""

from __future__ import annotations

import threading
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, Callable, NamedTuple, Optional

from nsync.core.namespace import checks
from nsync.preservation.verify import probe, request
from nsync.preservation.verify.local_copies import FileCopy
from nsync.preservation.verify.probe import Probed, Prober
from nsync.rucio_bridge.tables.rse_rows import LocalRse

FINDINGS = {probe.MISSING: checks.MISSING, probe.DAMAGED: checks.DAMAGED}
CAUSES = {probe.DOWN: request.DOWN, probe.REFUSED: request.REFUSED, probe.UNCHECKABLE: request.UNCHECKABLE}

IN_A_ROW_MAX = {probe.DOWN: 8, probe.REFUSED: 1000}
"""After how many such answers in a row an RSE is asked no more. Each DOWN may take a time-out.
A refusal is quick, and may concern only one directory."""
BURST_S = 0.25
"""How much of a pause the rate makes up for."""
TICK_S = 1.0
"""How often the thread that waits for an answer looks up."""


class Halt(NamedTuple):
    """Says why an RSE is asked no more."""

    cause: str
    text: str


class _Ended(Exception):
    """Ends the reading of a file when the run ends."""


class ProbePool:
    """Runs the probes of one run in its threads. `tick` is called while `answer` waits."""

    def __init__(
        self, probers: tuple[Prober, Prober], me: str, wanted: request.VerifyRequest, tick: Callable[[], None]
    ) -> None:
        """Takes the prober that the operator has chosen, and one that reads all bytes."""
        self._probers, self._me, self._rate, self._tick = probers, me, wanted.bytes_per_s, tick
        self._pool = ThreadPoolExecutor(wanted.threads, "verify")
        self._lock, self._ended = threading.Lock(), threading.Event()
        self._free_at = 0.0
        self._failures: dict[str, Counter[str]] = {}
        self.halts: dict[str, Halt] = {}
        """The RSEs that are asked no more, by their ids."""

    def close(self) -> None:
        """Drops the questions that are open."""
        self._ended.set()
        self._pool.shutdown(cancel_futures=True)

    def ask(
        self, rse: LocalRse, copy: FileCopy, must_read: bool, advance: Callable[[int], Any] = int
    ) -> Future[Optional[Probed]]:
        """Begins to check a replica. The answer is None if its RSE is asked no more."""
        return self._pool.submit(self._probe, rse, copy, must_read, advance)

    def answer(self, asked: Future[Optional[Probed]]) -> Optional[Probed]:
        """Waits for an answer."""
        while not asked.done() and not wait([asked], TICK_S).done:
            self._tick()
        return asked.result()

    def _probe(self, rse: LocalRse, copy: FileCopy, must_read: bool, advance: Callable[[int], Any]) -> Optional[Probed]:
        if rse.id in self.halts:
            return None
        read = 0

        def on_bytes(count: int) -> None:
            nonlocal read
            advance(max(0, min(count, copy.bytes - read)))
            read += count
            self._pace(count)

        facts, is_own = (copy.bytes, copy.adler32, copy.md5), rse.fact.instance == self._me
        prober = self._probers[must_read]
        found = prober.probe(rse.name, copy.pfns, *facts, on_bytes, is_own=is_own, prefixes=copy.prefixes)
        unread = max(0, copy.bytes - read)
        advance(unread)
        self._count(rse, found)
        if found.outcome == probe.RIGHT:  # a storage may read the file to give its checksum
            self._pace(unread)
        return found

    def _count(self, rse: LocalRse, found: Probed) -> None:
        with self._lock:
            if found.outcome not in IN_A_ROW_MAX:
                self._failures.pop(rse.id, None)
                return
            failures = self._failures.setdefault(rse.id, Counter())
            failures[found.outcome] += 1
            if failures[found.outcome] >= IN_A_ROW_MAX[found.outcome]:
                self.halts.setdefault(rse.id, Halt(CAUSES[found.outcome], found.text))

    def _pace(self, count: int) -> None:
        """Waits until `count` more bytes fit into the rate."""
        wait_s = 0.0
        if self._rate is not None:
            with self._lock:
                now = time.monotonic()
                self._free_at = max(self._free_at, now - BURST_S) + count / self._rate
                wait_s = self._free_at - now
        if self._ended.is_set() or (wait_s > 0 and self._ended.wait(wait_s)):
            raise _Ended
