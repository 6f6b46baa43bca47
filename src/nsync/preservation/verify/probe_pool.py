"""Asks the storages about replicas: several at a time, at a set rate, and not while one is down.

A failure is blamed on a file only if, twice, a known good file can be read right afterwards.
Testing the RSE's directory does not work on S3 or dCache, and giving up after several failures in a
row would stop each verification at the same lost files. So an unmounted disk produces a row per
file, and a file that the verifier may not access counts as unreadable.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import replace
from typing import Any, Callable, NamedTuple, Optional, TypeVar

from nsync.core.namespace import checks
from nsync.core.namespace.keys import Did
from nsync.preservation.verify import probe, request
from nsync.preservation.verify.local_copies import FileCopy
from nsync.preservation.verify.probe import Probed, Prober
from nsync.rucio_access.tables.rse_rows import LocalRse

FINDINGS = {probe.MISSING: checks.MISSING, probe.DAMAGED: checks.DAMAGED, probe.UNREADABLE: checks.UNREADABLE}
CAUSES = {probe.DOWN: request.DOWN, probe.REFUSED: request.REFUSED, probe.UNCHECKABLE: request.UNCHECKABLE}
FAILURES = (probe.DOWN, probe.REFUSED)
"""The outcomes that may be the fault of a file, or of its storage."""

BURST_S = 0.25
"""How much of a pause the rate makes up for."""
TICK_S = 1.0
"""How often the thread that waits for an answer looks up."""

_T = TypeVar("_T")


class Halt(NamedTuple):
    """Says why an RSE is asked no more."""

    cause: str
    text: str


class _Ended(Exception):
    """Ends the reading of a file when the pool is closed."""


def ignore_progress(_bytes: int) -> None:
    """Takes a number of checked bytes that nobody watches."""


class ProbePool:
    """Runs the probes of one round in its threads. `tick` is called while `answer` waits."""

    def __init__(
        self, probers: tuple[Prober, Prober], me: str, options: request.VerifyRequest, tick: Callable[[], None]
    ) -> None:
        """Takes the prober that the operator has chosen, and one that reads all bytes."""
        self._chosen, self._reading = probers
        self._me, self._rate, self._tick = me, options.bytes_per_s, tick
        self._pool = ThreadPoolExecutor(options.threads, "verify")
        self._lock, self._ended = threading.Lock(), threading.Event()
        self._free_at = 0.0
        self._references: dict[str, ReferenceFiles] = {}
        self.halts: dict[str, Halt] = {}
        """The RSEs that are asked no more, by their ids."""

    def close(self) -> None:
        """Drops the questions that are open."""
        self._ended.set()
        self._pool.shutdown(cancel_futures=True)

    def ask(
        self, rse: LocalRse, copy: FileCopy, must_read: bool, advance: Callable[[int], Any] = ignore_progress
    ) -> Future[Optional[Probed]]:
        """Begins to check a replica. The answer is None if its RSE is asked no more."""
        self.references(rse).note_queued(copy)
        return self._pool.submit(self._check, rse, copy, must_read, advance)

    def references(self, rse: LocalRse) -> ReferenceFiles:
        """Returns the files by which the storage of an RSE is judged."""
        if rse.id not in self._references:
            self._references[rse.id] = ReferenceFiles(lambda copy: self._only_open(rse, copy))
        return self._references[rse.id]

    def fails_for_others(self, rse: LocalRse, copy: FileCopy) -> bool:
        """Tells whether the reference files of a storage fail, as this replica has."""
        state = self.answer(self._pool.submit(self.references(rse).judge_storage, copy.did))
        return state in (OUT, FAILS)

    def answer(self, asked: Future[_T]) -> _T:
        """Waits for an answer."""
        while not asked.done() and not wait([asked], TICK_S).done:
            self._tick()
        return asked.result()

    def _check(self, rse: LocalRse, copy: FileCopy, must_read: bool, advance: Callable[[int], Any]) -> Optional[Probed]:
        """Checks one replica in a thread of the pool. `advance` gets exactly the size of the file
        in all, however much of it is read."""
        if rse.id in self.halts:
            return None
        bytes_read = 0

        def on_bytes(count: int) -> None:
            nonlocal bytes_read
            advance(max(0, min(count, copy.bytes - bytes_read)))
            bytes_read += count
            self._pace(count)

        def probe_once() -> Probed:
            prober = self._reading if must_read else self._chosen
            is_own = rse.fact.instance == self._me
            return prober.probe(rse.name, copy.pfns, copy.bytes, copy.adler32, copy.md5, on_bytes, is_own=is_own)

        # A failure is the file's own only if the storage serves another file right afterwards, and
        # that twice: the first time, the storage may have come back just then.
        answer = probe_once()
        if answer.outcome in FAILURES and self._serves_others(rse, copy, answer):
            answer = probe_once()
            if answer.outcome in FAILURES and self._serves_others(rse, copy, answer):
                answer = replace(
                    answer, outcome=probe.UNREADABLE, reason=f"{answer.reason}, while other files are read"
                )
        unread = max(0, copy.bytes - bytes_read)
        advance(unread)
        if answer.outcome == probe.RIGHT:
            self.references(rse).note_right(copy)
            self._pace(unread)  # a storage may read the file to give its checksum
        return answer

    def _serves_others(self, rse: LocalRse, copy: FileCopy, failure: Probed) -> bool:
        """Tells whether the storage sends another file now. If it is out, it is asked no more."""
        state = self.references(rse).judge_storage(copy.did)
        if state == OUT:
            self.halts.setdefault(rse.id, Halt(CAUSES[failure.outcome], failure.text))
        return state == WORKS

    def _only_open(self, rse: LocalRse, copy: FileCopy) -> Probed:
        if self._ended.is_set():
            raise _Ended
        return self._chosen.only_open(rse.name, copy.pfns, copy.bytes, is_own=rse.fact.instance == self._me)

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


# ---- Whether a storage works, judged by opening reference files: those that were intact before
#
# A series of failures says nothing, since the files of one lost disk often follow each other. Nor
# do directories: S3 has none, and those of dCache outlive its disks.
#
# | the reference files                            | the storage                       |
# |------------------------------------------------|-----------------------------------|
# | one of them is read                            | WORKS                             |
# | none gets any answer                           | is OUT, and is asked no more      |
# | all are refused, and one was right before      | is OUT                            |
# | all fail in another way                        | FAILS, but each file is asked for |
# | there are none                                 | is UNKNOWN                        |


WORKS, OUT, FAILS, UNKNOWN = "works", "out", "fails", "unknown"

REFERENCE_FILES_MAX = 4
"""Limits the reference files of each kind. Each may take a time-out."""
PAUSE_FACTOR = 10
"""The verdict FAILS is reused for this many times as long as it took to reach it."""


class ReferenceFiles:
    """The files by which one RSE is judged. Threads can share it.

    All files that were intact may have been on one disk, and the first verification knows none. So
    files that were not checked yet are tried after them.
    """

    def __init__(self, open_file: Callable[[FileCopy], Probed]) -> None:
        self._open_file = open_file
        self._right_now: deque[FileCopy] = deque(maxlen=REFERENCE_FILES_MAX)
        self._queued: deque[FileCopy] = deque(maxlen=REFERENCE_FILES_MAX)
        self.right_before: Sequence[FileCopy] = ()
        """Files that earlier verifications have found intact."""
        self.far_ahead: Sequence[FileCopy] = ()
        """Files from all over the work of this round."""
        self._discarded: set[Did] = set()
        self._judging = threading.Lock()
        self._is_out, self._fails_until_s = False, 0.0

    def note_queued(self, copy: FileCopy) -> None:
        """Takes a file that will be checked soon."""
        if copy.bytes:
            self._queued.appendleft(copy)

    def note_right(self, copy: FileCopy) -> None:
        """Takes a file that has just been found right. An empty one needs no disk."""
        if copy.bytes:
            if copy not in self._right_now.copy():
                self._right_now.appendleft(copy)
            self._fails_until_s = 0.0

    def discard(self, files: Iterable[Did]) -> None:
        """Judges the storage without these files from now on."""
        with self._judging:
            self._discarded.update(files)
            self._fails_until_s = 0.0

    def others_than(self, failed: Did) -> list[FileCopy]:
        """Returns the reference files in the order in which they are tried: each once, without
        empty ones and the one that has `failed`."""
        # The deques are copied, since other threads append to them.
        candidates = (*self._right_now.copy(), *self.right_before, *self.far_ahead, *self._queued.copy())
        by_did = {copy.did: copy for copy in candidates if copy.bytes and copy.did not in self._discarded}
        by_did.pop(failed, None)
        return list(by_did.values())

    def judge_storage(self, failed: Did) -> str:
        """Returns the state of the storage by other files than the one that has `failed`."""
        with self._judging:
            began_s = time.monotonic()
            if self._is_out:
                return OUT
            if began_s < self._fails_until_s:
                return FAILS
            state = self._try_files(failed)
            self._is_out = state == OUT
            if state == FAILS:
                self._fails_until_s = began_s + PAUSE_FACTOR * (time.monotonic() - began_s)
            return state

    def _try_files(self, failed: Did) -> str:
        """Opens reference files until one works. Returns the state by the table above."""
        was_one_intact = any(copy.did != failed for copy in (*self._right_now.copy(), *self.right_before))
        answers = []
        for copy in self.others_than(failed):
            answer = self._open_file(copy)
            if answer.outcome == probe.RIGHT:
                self.note_right(copy)
                return WORKS
            answers.append(answer)
        if not answers:
            return UNKNOWN
        if all(answer.is_silent for answer in answers):
            return OUT
        if was_one_intact and all(answer.outcome == probe.REFUSED for answer in answers):
            return OUT
        return FAILS
