"""Tests that other programs can use nsync: they run its node in a thread, and read its namespace
beside a Rucio."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.nodes import Federation, Site, ask, run

THREAD = """
import sqlite3, threading, time
from nsync import daemon
node = threading.Thread(target=daemon.run, kwargs={"sleep_time": 1})
node.start()
for _ in range(300):
    if sqlite3.connect("%s").execute("SELECT count(*) FROM nsync_outbox").fetchone() == (0,):
        break
    time.sleep(0.1)
daemon.stop()
node.join(30)
print("ended" if not node.is_alive() else "goes on")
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
    done = run([sys.executable, "-c", code], site.environment())
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_a_node_in_a_thread_works_until_it_is_stopped(atlas: Site) -> None:
    assert said(atlas, THREAD % atlas.path).splitlines()[-1] == "ended"
    assert ask(atlas.path, "SELECT count(*) FROM nsync_outbox") == [(0,)], "the node has published everything"


def test_a_program_asks_the_namespace_beside_a_rucio(atlas: Site) -> None:
    atlas.work()
    assert said(atlas, ASK).splitlines()[-2:] == ["atlas:d1 0", "10.5072/ATLAS.1"]
