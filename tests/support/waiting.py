"""The one way in which tests wait for another process, thread or task.

The time limit only ends a test that hangs. It is no promise about speed, so it is generous, and
reaching it raises TimedOut. That is no AssertionError: a test that expects a check to fail must not
pass because the machine was busy.
"""

from __future__ import annotations

import asyncio
import inspect
import socket
import time
from collections.abc import Callable
from typing import Any, Union

WAIT_S_MAX = 60.0
"""The usual limit. Give a shorter one only to stay below a timer of nsync with that effect."""
COMMAND_PAUSE_S = 0.5
"""The pause for a condition that runs a command, or reads much."""

Description = Union[str, Callable[[], object]]
"""What was waited for. A function is called at the time-out, and can show the state or a log."""


class TimedOut(Exception):
    """What a test waited for has not happened. It might have happened later."""


def wait_until(
    condition: Callable[[], Any], what: Description, seconds_max: float = WAIT_S_MAX, pause_s: float = 0.02
) -> Any:
    """Calls `condition` until its result is true, and returns this result."""
    began_s = time.monotonic()
    while True:
        asked_s = time.monotonic()
        if result := condition():
            return result
        _check_limit(began_s, seconds_max, what)
        # A costly condition must leave the processor to those for whom it waits.
        took_s = time.monotonic() - asked_s
        time.sleep(max(pause_s, min(2 * took_s, COMMAND_PAUSE_S)))


async def until(
    condition: Callable[[], Any], what: Description, seconds_max: float = WAIT_S_MAX, pause_s: float = 0.005
) -> Any:
    """Does the same in an event loop. `condition` may be a coroutine function."""
    began_s = time.monotonic()
    while True:
        result = condition()
        if inspect.isawaitable(result):
            result = await result
        if result:
            return result
        _check_limit(began_s, seconds_max, what)
        await asyncio.sleep(pause_s)


def wait_for_port(port: int) -> None:
    """Waits until a server listens on a port of the loopback address."""

    def listens() -> bool:
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", port)) == 0

    wait_until(listens, f"a server listens on port {port}")


def _check_limit(began_s: float, seconds_max: float, what: Description) -> None:
    if time.monotonic() - began_s >= seconds_max:
        raise TimedOut(f"not within {seconds_max:g} s: {what() if callable(what) else what}")
