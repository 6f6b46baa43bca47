"""Records what happened in a run, line by line, with one hash of all lines.

Two runs of a seed were the same if their hashes are equal, on any machine.
"""

from __future__ import annotations

import hashlib
from typing import Callable


class Trace:
    """Collects the lines of one run."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self.lines: list[str] = []
        self._now_s = now_s
        self._hash = hashlib.blake2b(digest_size=16)

    def add(self, text: str) -> None:
        """Adds a line with the virtual time."""
        line = f"{self._now_s():9.3f}  {text}"
        self.lines.append(line)
        self._hash.update(line.encode() + b"\n")

    @property
    def hash(self) -> str:
        return self._hash.hexdigest()
