"""Tests that other programs can use nsync: they run its node in a thread, and read its namespace
beside a Rucio.

Only Python 3.9 binds the objects of asyncio to a loop when they are made. So `make test-oldest`
runs these tests there.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.nodes import Federation, Site, ask, run

PRELUDE = """
import asyncio, gc, os, signal, socket, sqlite3, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from nsync import daemon

database, port, port_of_peer = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
thread = ThreadPoolExecutor(1)
signal.alarm(120)  # ends a node that does not stop

def when_published(end):
    while True:
        with socket.socket() as client:
            listens = client.connect_ex(("127.0.0.1", port)) == 0
        if listens and not sqlite3.connect(database).execute("SELECT 1 FROM nsync_outbox").fetchall():
            return end()
        time.sleep(0.05)

def end_later(end):
    threading.Thread(target=when_published, args=[end], daemon=True).start()
"""
"""The beginning of each program."""
RUNS = {
    "once, twice in a thread": """
for _ in range(2):
    assert len(thread.submit(daemon.run, once=True).result()) == 2
""",
    "once, twice in the main thread": """
for _ in range(2):
    daemon.stop()  # it does not concern a later run
    assert len(daemon.run(once=True)) == 2
""",
    "until stop, twice in a thread": """
for _ in range(2):
    end_later(daemon.stop)
    thread.submit(daemon.run, sleep_time=1).result()
""",
    "until SIGTERM, then until stop, in the main thread": """
signal.signal(signal.SIGTERM, daemon.stop)
for end in (lambda: os.kill(os.getpid(), signal.SIGTERM), daemon.stop):
    end_later(end)
    daemon.run(sleep_time=1)
    assert signal.getsignal(signal.SIGTERM) is daemon.stop, "the program has its own handler again"
""",
    "in asyncio, until it is cancelled": """
import asyncio
async def run_and_cancel():
    running = asyncio.ensure_future(daemon.run_async(sleep_time=1))
    loop = asyncio.get_running_loop()
    end_later(lambda: loop.call_soon_threadsafe(running.cancel))
    await asyncio.wait([running])
    assert running.cancelled()
    assert len(await daemon.run_async(once=True)) == 2
asyncio.run(run_and_cancel())
""",
}
STOP_ONCE = """
with socket.create_server(("127.0.0.1", port_of_peer)) as silent_peer:
    silent_peer.settimeout(30)
    running = thread.submit(daemon.run, once=True)
    with silent_peer.accept()[0]:
        daemon.stop()
        assert running.result(30) == []
assert len(daemon.run(once=True)) == 2
"""
STOP_LATE = """
class Loop(asyncio.SelectorEventLoop):
    def close(self):
        super().close()
        daemon.stop()

asyncio.get_event_loop_policy().new_event_loop = Loop
end_later(daemon.stop)
daemon.run(sleep_time=1)
"""
COUNT_NODES = """
from nsync.node.node import Node

for _ in range(3):
    daemon.run(once=True)
gc.collect()
gc.disable()
gc.unfreeze()
print(sum(type(kept) is Node for kept in gc.get_objects()))
"""
ASK = """
from nsync import Namespace
with Namespace.of_rucio() as namespace:
    assert namespace["atlas:d1"].opendata == "PUBLIC" and namespace.progress().applied > 0
    print(*(did for did, _ in namespace.dids("atlas", "PUBLIC")), len(namespace.conflicts()))
    print(namespace.explain("atlas:d1", "doi").shows)
"""


@pytest.fixture
def atlas(template_database: Path, tmp_path: Path) -> Iterator[Site]:
    bed = Federation(template_database, tmp_path)
    made = bed.site("atlas", ["atlas"])
    made.add_scope("atlas")
    made.publish_dataset("atlas", "d1", doi="10.5072/ATLAS.1")
    yield made
    bed.close()


def said(site: Site, code: str) -> str:
    ports = [str(site.federation.ports[name]) for name in (site.name, "cms")]
    done = run([sys.executable, "-c", PRELUDE + code, str(site.path), *ports], site.environment())
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize("how", RUNS)
def test_a_program_runs_the_node(atlas: Site, how: str) -> None:
    said(atlas, RUNS[how])
    assert ask(atlas.path, "SELECT count(*) FROM nsync_outbox") == [(0,)], "the node has published everything"


def test_stop_ends_a_node_that_runs_once(atlas: Site) -> None:
    said(atlas, STOP_ONCE)


def test_stop_can_be_called_while_the_node_ends(atlas: Site) -> None:
    said(atlas, STOP_LATE)


def test_nodes_that_have_ended_do_not_pile_up_in_memory(atlas: Site) -> None:
    assert int(said(atlas, COUNT_NODES).splitlines()[-1]) <= 1


def test_a_program_asks_the_namespace_beside_a_rucio(atlas: Site) -> None:
    atlas.work()
    assert said(atlas, ASK).splitlines()[-2:] == ["atlas:d1 0", "10.5072/ATLAS.1"]
