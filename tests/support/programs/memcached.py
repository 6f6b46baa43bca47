"""Starts a memcached, which every production Rucio has. It ends with the process that started it.

Each instance needs its own, because the keys that Rucio writes there do not name a database. Rucio
reads `[cache] url` when it is imported. So only separate processes can use it
(tests.support.databases.rucio_process, tests.support.nodes).
"""

from __future__ import annotations

import os
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.plugins import left_out

LOOPBACK = "127.0.0.1"
START_S_MAX = 20.0

_UNTIL_EOF = '"$@" & cat; kill $!; wait'
"""This shell script ends the program when its standard input is closed. That also happens when the
process of the tests dies."""


@contextmanager
def serve() -> Iterator[str]:
    """Starts a memcached, and yields its address."""
    program = left_out.program("memcached", "memcached")
    with socket.create_server((LOOPBACK, 0)) as free:
        port = free.getsockname()[1]
    command = [
        program,
        "-l",
        LOOPBACK,
        "-p",
        str(port),
        "-m",
        "16",
        "-t",
        "1",
        *(["-u", "nobody"] if os.geteuid() == 0 else []),
    ]
    with subprocess.Popen(["sh", "-c", _UNTIL_EOF, "sh", *command], stdin=subprocess.PIPE, start_new_session=True):
        _await(port)
        yield f"{LOOPBACK}:{port}"


def _await(port: int) -> None:
    end = time.monotonic() + START_S_MAX
    while True:
        try:
            socket.create_connection((LOOPBACK, port), timeout=1).close()
            return
        except OSError:
            assert time.monotonic() < end, "memcached does not answer"
            time.sleep(0.01)
