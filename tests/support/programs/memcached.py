"""Starts a memcached, which every production Rucio has. It ends with the process that started it.

Each instance needs its own, because the keys that Rucio writes there do not name a database. Rucio
reads `[cache] url` when it is imported. So only separate processes can use it
(tests.support.databases.rucio_process, tests.support.nodes).
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from nsync.testbed.layout import free_ports
from tests.support.plugins import left_out
from tests.support.waiting import wait_for_port

LOOPBACK = "127.0.0.1"

_UNTIL_EOF = '"$@" & cat; kill $!; wait'
"""This shell script ends the program when its standard input is closed. That also happens when the
process of the tests dies."""


@contextmanager
def serve() -> Iterator[str]:
    """Starts a memcached, and yields its address."""
    program = left_out.program("memcached", "memcached")
    (port,) = free_ports(1)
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
        wait_for_port(port)
        yield f"{LOOPBACK}:{port}"
