"""Runs an nsync command whose clock is wrong."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping

YEAR_S = 365 * 86_400

_PROGRAM = """
import sys, time

error_s, is_alone = int(sys.argv.pop(1)), sys.argv.pop(1) == "True"
right, right_ns = time.time, time.time_ns
time.time, time.time_ns = lambda: right() + error_s, lambda: right_ns() + error_s * 10**9
if is_alone:
    from nsync.instance import clock_guard
    from nsync.store.logs import stamps

    async def no_answer(*_):
        return None

    clock_guard._ahead_ms, stamps.database_ms = no_answer, lambda _: time.time_ns() // 10**6

from nsync.cli.main import main
main()
"""


def nsync(
    environment: Mapping[str, str], error_s: int, *arguments: str, is_alone: bool = False
) -> subprocess.CompletedProcess[str]:
    """Runs the command on a host whose clock is `error_s` ahead. If it `is_alone`, nothing can tell
    it: the database has the same clock, and no peer answers."""
    words = command(error_s, *arguments, is_alone=is_alone)
    return subprocess.run(words, env=environment, capture_output=True, text=True, stdin=subprocess.DEVNULL)


def command(error_s: int, *arguments: str, is_alone: bool = False) -> list[str]:
    return [sys.executable, "-c", _PROGRAM, str(error_s), str(is_alone), *arguments]
