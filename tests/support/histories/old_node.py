"""Lets the bridge of an older release work on an SQLite database, in a process of its own."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from tests.support import released
from tests.support.databases.instances import Instance

OldNode = Callable[..., None]
"""Takes an instance, one of install, run, withdraw and undo, and the scope and name of a DID."""

_PROGRAM = """
import json, logging, sys
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.bridge import Bridge
from nsync.signing import verify
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import CHARTER, EXPRESSION, KEYS, Instance, engine_of, install

logging.disable(logging.WARNING)
for line in sys.stdin:
    home = Instance.__new__(Instance)
    path, name, home.now_ms, verb, *did = json.loads(line)
    home.engine = engine_of(path, durable=False)
    home.bridge = Bridge(home.engine, CHARTER, CHARTER.by_name(name), KEYS[name].sign, verify, EXPRESSION)
    if verb == "install":
        install(path)
        home.bridge.share([])
    elif did:
        withdraw(home, Did(*did), undo=verb == "undo")
    home.work()
    home.close()
    print(home.now_ms, flush=True)
"""


@contextmanager
def old_node(commit: str) -> Iterator[OldNode]:
    with subprocess.Popen(
        [sys.executable, "-c", _PROGRAM],
        cwd=released.source(commit),
        env=released.environment_of(commit),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:

        def ask(instance: Instance, *words: str) -> None:
            request = [str(instance.path), instance.name, instance.now_ms, *words]
            print(json.dumps(request), file=process.stdin, flush=True)
            instance.now_ms = int(process.stdout.readline())

        yield ask
