"""Tests that a daemon of Rucio finds its process as it was, after it has used nsync."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.nodes import Federation, Site, run

STATE = """
import gc, json, logging, os, signal, socket, sys, warnings
import rucio.core.did, rucio.core.rule, rucio.daemons.common
from rucio.common.config import get_config
from rucio.db.sqla.session import get_engine
from sqlalchemy import event
from sqlalchemy.orm import Session

def state():
    engine = get_engine()
    events = (engine.dispatch, engine.pool.dispatch, engine.dialect.dispatch)
    loggers = [logging.getLogger(name) for name in ("", "rucio", "sqlalchemy", engine.pool.logger.name)]
    return {
        "pool": (id(engine.pool), engine.pool.size()),
        "listeners": [len(getattr(target, name)) for target in events for name in target._event_names],
        "execution options": dict(engine.get_execution_options()),
        "configuration": {name: dict(get_config().items(name, raw=True)) for name in get_config()},
        "logging": [(log.level, log.disabled, log.propagate, list(log.handlers), list(log.filters)) for log in loggers],
        "signals": [signal.getsignal(number) for number in signal.Signals],
        "garbage collector": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count() > 1000),
        "environment": dict(os.environ),
        "warnings": list(warnings.filters),
        "path": list(sys.path),
        "others": (os.getcwd(), socket.getdefaulttimeout(), sys.getrecursionlimit(), sys.excepthook),
    }

def changes(before):
    after = state()
    return {name: f"{before[name]} became {after[name]}" for name in before if before[name] != after[name]}
"""
USE = """
signal.signal(signal.SIGTERM, lambda *_: None)
get_engine().connect().close()
before = state()
from nsync import Namespace, daemon
daemon.settings()
during_run = []
event.listen(Session, "after_begin", lambda *_: during_run.append(changes(before).get("logging")))
daemon.run(once=True)
assert during_run and not any(during_run), during_run
with Namespace.of_rucio(live=True) as namespace:
    assert namespace["atlas:d1"].opendata == "PUBLIC"
    while_open = changes(before)
print(json.dumps([while_open, changes(before)]))
"""
FORK = """
import gc, os, threading
from nsync.store.sql.gc_pause import collector_paused

paused, forked = threading.Event(), threading.Event()

def work():
    with collector_paused():
        paused.set()
        forked.wait()

threading.Thread(target=work).start()
paused.wait()
if os.fork() == 0:
    with collector_paused():
        pass
    os._exit(0 if gc.isenabled() else 1)
forked.set()
print(os.wait()[1])
"""


@pytest.fixture
def atlas(template_database: Path, tmp_path: Path) -> Iterator[Site]:
    bed = Federation(template_database, tmp_path)
    made = bed.site("atlas", ["atlas"])
    made.add_scope("atlas")
    made.publish_dataset("atlas", "d1", doi="10.5072/ATLAS.1")
    yield made
    bed.close()


def printed(site: Site, program: str) -> object:
    done = run([sys.executable, "-c", program], site.environment())
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def test_the_node_and_the_library_change_nothing_of_their_host(atlas: Site) -> None:
    assert printed(atlas, STATE + USE) == [{}, {}]


def test_a_worker_that_is_forked_during_a_batch_collects_its_garbage(atlas: Site) -> None:
    assert printed(atlas, FORK) == 0
