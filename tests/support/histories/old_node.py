"""Lets the bridge of an older release work on an SQLite database, in a process of its own."""

from __future__ import annotations

import json
import pickle
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from unittest.mock import patch

from nsync.core.catalogue import derive
from nsync.store.catalogue.rules_version import RULES_VERSION
from tests.support import released
from tests.support.databases.instances import Instance
from tests.support.histories.members import SECOND_SEED

OldNode = Callable[..., None]
"""Takes an instance, one of install, share, run, withdraw and undo, and scopes or the names of a
DID."""

_PROGRAM = """
import json, logging, pickle, sys
from nsync import Charter
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.bridge import Bridge
from nsync.signing import SigningKey, verify
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import EXPRESSION, KEYS, Instance, engine_of, install

logging.disable(logging.WARNING)
for line in sys.stdin:
    home = Instance.__new__(Instance)
    path, name, pickled, home.now_ms, verb, *did = json.loads(line)
    fields, second_seed = pickle.loads(bytes.fromhex(pickled))
    charter = Charter(*fields)
    key = KEYS.get(name) or SigningKey(second_seed)
    home.engine = engine_of(path, durable=False)
    home.bridge = Bridge(home.engine, charter, charter.by_name(name), key.sign, verify, EXPRESSION)
    if verb == "install":
        install(path)
        home.bridge.share([])
    elif verb == "share":
        home.bridge.share(did)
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
            if words[0] != "install":
                _forget_present_rules(instance)
            charter = instance.bridge.charter
            fields = (charter.name, charter.version, charter.federation, charter.organisations, charter.hash)
            pickled = pickle.dumps((fields, SECOND_SEED)).hex()
            request = [str(instance.path), instance.name, pickled, instance.now_ms, *words]
            print(json.dumps(request), file=process.stdin, flush=True)
            instance.now_ms = int(process.stdout.readline())

        yield ask


def _forget_present_rules(instance: Instance) -> None:
    """Lets an old node work on a database that the present code has prepared. It would refuse a
    catalogue that later rules have derived."""
    with instance.engine.begin() as connection:
        forget = "DELETE FROM nsync_kept WHERE name = ? AND value = ?"
        connection.exec_driver_sql(forget, (RULES_VERSION, b"%d" % derive.VERSION))


@contextmanager
def worked_by(commit: str, instances: Iterable[Instance]) -> Iterator[OldNode]:
    """Lets an older release do the `work` of these instances."""
    with old_node(commit) as old, ExitStack() as patches:
        for instance in instances:
            patches.enter_context(patch.object(instance, "work", partial(old, instance, "run")))
        yield old
