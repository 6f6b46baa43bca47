"""Tells whether a storage works, by opening reference files: those that were right before.

A run of failures says nothing, since the files of one lost disk often follow each other. Nor do
directories: S3 has none, and those of dCache outlive its disks.

| the reference files                            | the storage                       |
|------------------------------------------------|-----------------------------------|
| one of them is read                            | WORKS                             |
| none gets any answer                           | is OUT, and is asked no more      |
| all are refused, and one was right before      | is OUT                            |
| all fail in another way                        | FAILS, but each file is asked for |
| there are none                                 | is UNKNOWN                        |
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Sequence
from typing import Callable

from nsync.core.namespace.keys import Did
from nsync.preservation.verify import probe
from nsync.preservation.verify.local_copies import FileCopy
from nsync.preservation.verify.probe import Probed

WORKS, OUT, FAILS, UNKNOWN = "works", "out", "fails", "unknown"

FILES_MAX = 4
"""Limits the reference files of each kind. Each may take a time-out."""
PAUSE_FACTOR = 10
"""How many times longer it holds that a storage FAILS than it took to find that out."""


class ReferenceFiles:
    """Holds the files by which one RSE is judged. Threads can share it.

    All that were right may have been on one disk, and the first run knows none. So files that were
    not checked yet are tried after them.
    """

    def __init__(self, open_file: Callable[[FileCopy], Probed]) -> None:
        self._open_file = open_file
        self._right_now: deque[FileCopy] = deque(maxlen=FILES_MAX)
        self._queued: deque[FileCopy] = deque(maxlen=FILES_MAX)
        self.right_before: Sequence[FileCopy] = ()
        """Files that earlier runs have found right."""
        self.far_ahead: Sequence[FileCopy] = ()
        """Files from all over the work of this run."""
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
        right = [copy for copy in (*self._right_now.copy(), *self.right_before) if copy.did != failed]
        copies = {
            copy.did: copy
            for copy in (*right, *self.far_ahead, *self._queued.copy())
            if copy.did != failed and copy.bytes
        }
        answers = []
        for copy in copies.values():
            answer = self._open_file(copy)
            if answer.outcome == probe.RIGHT:
                self.note_right(copy)
                return WORKS
            answers.append(answer)
        if not answers:
            return UNKNOWN
        if all(answer.is_silent for answer in answers):
            return OUT
        if right and all(answer.outcome == probe.REFUSED for answer in answers):
            return OUT
        return FAILS
