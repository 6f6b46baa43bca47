"""Reads the options of `[nsync]` that limit guests, readers and questions.

Each limit holds for one process of the server. So it costs no database query, and it grows with the
number of processes and pods.
"""

from __future__ import annotations

import sys
from typing import NamedTuple

from rucio.common.config import config_get

from nsync.errors import ConfigError
from nsync.instance import misread
from nsync.instance.option_table import REQUESTS_PER_S, THREADS

NUMBER_MAX = 100_000


class ServerLimits(NamedTuple):
    """Holds the limits of one process. Each field is an option of `[nsync]`."""

    server_threads: int
    guest_requests_per_s: int
    """The rate of one guest. All guests of one instance together have twice as much."""
    guest_requests_at_once: int
    """How many threads the guests of one instance can take."""
    public_requests_per_s: int = REQUESTS_PER_S
    """The rate of the readers at one IP address. All readers together have twice as much."""
    public_requests_at_once: int = THREADS // 2
    """How many threads all readers together can take."""


OPTIONS = ServerLimits._fields


def defaults(threads: int = 0) -> ServerLimits:
    """Returns the limits without options, for a process with `threads`, or else for this one."""
    threads = threads or getattr(sys.modules.get("mod_wsgi"), "threads_per_process", THREADS)
    half = max(1, threads // 2)
    return ServerLimits(threads, REQUESTS_PER_S, half, REQUESTS_PER_S, half)


def text_of(name: str) -> str:
    """Returns an option of `[nsync]` in rucio.cfg; "" if it is not set."""
    return str(config_get("nsync", name, raise_exception=False, default="", check_config_table=False)).strip()


def is_public() -> bool:
    """Tells whether rucio.cfg turns the public routes on. A mistyped value leaves them off."""
    return text_of("public").lower() == "true"


def read() -> ServerLimits:
    """Returns the limits that rucio.cfg sets. A misread option can only lower its default (R7.24).
    Raises ConfigError."""
    given, misread_lines = {}, misread.find()
    for name in OPTIONS:  # the threads come first, since other defaults depend on them
        if text := text_of(name):
            if not _is_limit(text):
                raise ConfigError(f"[nsync] {name} is {text!r}; it should be a whole number from 1 to {NUMBER_MAX}")
            given[name] = int(text)
        elif name in misread_lines and _is_limit(meant := misread_lines[name].value):
            given[name] = min(int(meant), getattr(defaults(given.get("server_threads", 0)), name))
    return defaults(given.get("server_threads", 0))._replace(**given)


def _is_limit(text: str) -> bool:
    return text.isascii() and text.isdecimal() and len(text) < 10 and 1 <= int(text) <= NUMBER_MAX
