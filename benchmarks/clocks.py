"""Reads the CPU time of other processes and of whole PostgreSQL servers, from Linux's /proc."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


def process_cpu_s(pid: int) -> float:
    """Returns the CPU seconds of a process with its living threads, or 0 if it has ended. The file
    `stat` would count them only in steps of 10 ms."""
    assert Path("/proc/self/schedstat").exists(), "this kernel does not report exact CPU times"
    total_ns = 0
    for thread in _threads(pid):
        with suppress(FileNotFoundError, ProcessLookupError):
            total_ns += int((thread / "schedstat").read_text().split()[0])
    return total_ns / 1e9


def _threads(pid: int) -> list[Path]:
    try:
        return list(Path(f"/proc/{pid}/task").iterdir())
    except (FileNotFoundError, ProcessLookupError):
        return []


def server_cpu_s(directory: str | Path) -> float:
    """Returns the CPU seconds of all processes of the PostgreSQL server whose data are in
    `directory`/data. Those that have ended count too, in steps of 10 ms."""
    postmaster = int(Path(directory, "data", "postmaster.pid").read_text().split()[0])
    while True:
        ended_s, living = seen = _children(postmaster)
        total_s = ended_s + sum(map(process_cpu_s, living))
        if _children(postmaster) == seen:  # otherwise one has ended meanwhile, and may be left out
            return total_s


def _children(pid: int) -> tuple[float, list[int]]:
    """Returns the CPU seconds of the children that have ended, and the ids of the others."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    living = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK"), list(map(int, living))
