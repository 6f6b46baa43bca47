"""Reads the deadlocks of a test in PostgreSQL's log, and tells which of them nsync has caused."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

from sqlalchemy import Engine, event

from tests.support.programs.postgres import Server

_REPORT = re.compile(r"\[(\d+)\][^\n]*ERROR:  deadlock detected\n[^\n]*DETAIL:((?:\s+Process \d+ waits for .*\n)+)")
_WAIT = re.compile(r"Process (\d+) waits for .* blocked by process \d+")


class Deadlock(NamedTuple):
    """Holds the process ids of the sessions in a cycle, and of the one that was ended."""

    victim: int
    members: frozenset[int]
    text: str


class DeadlockLog:
    """Follows the log from now on. The sessions of `engine` are those of nsync."""

    def __init__(self, server: Server, engine: Engine) -> None:
        self._path = Path(server.plan.directory, "log")
        self._start = self._path.stat().st_size
        self._ours: set[int] = set()
        event.listen(engine, "checkout", lambda driver, *_: self._ours.add(driver.info.backend_pid))

    def text(self) -> str:
        return self._path.read_bytes()[self._start :].decode()

    def all(self) -> list[Deadlock]:
        log = self.text()
        found = [
            Deadlock(int(victim), frozenset(map(int, _WAIT.findall(waits))), waits)
            for victim, waits in _REPORT.findall(log)
        ]
        assert len(found) == log.count("ERROR:  deadlock detected"), "the log has another format"
        return found

    def lost_to_nsync(self) -> list[Deadlock]:
        """Returns the deadlocks that involve nsync, and have another victim."""
        return [one for one in self.all() if one.members & self._ours and one.victim not in self._ours]
