"""Tests how a command knows whether a node runs, without asking the node."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, create_engine

from nsync.store.peers.running_nodes import BUSY_MS_MAX, SILENT_MS_MAX, NodeRecord, load, this_process, write
from nsync.store.sql.stand_alone import create_tables

NOW_MS = 1_700_000_000_000
ELSEWHERE = "9a0f pid:[4026531836] 1 300"
HERE = this_process()


@pytest.fixture
def engine(store_url: str) -> Iterator[Engine]:
    made = create_engine(store_url)
    create_tables(made)
    yield made
    made.dispose()


def killed() -> str:
    """Returns the name of a process that has ended."""
    code = "from nsync.store.peers.running_nodes import this_process; print(this_process())"
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.strip()


def restarted() -> str:
    """Returns the name of an earlier process that had the number of this one."""
    return f"{HERE.rpartition(' ')[0]} 1"


@pytest.mark.parametrize(
    ("process", "silent_ms", "runs"),
    [
        ("here", 0, True),
        ("here", SILENT_MS_MAX, True),  # it waits for the database
        ("here", BUSY_MS_MAX, False),
        ("killed", 0, False),
        ("restarted", 0, False),
        ("elsewhere", SILENT_MS_MAX - 1, True),
        ("elsewhere", SILENT_MS_MAX, False),
    ],
)
def test_whether_a_node_runs(process: str, silent_ms: int, runs: bool) -> None:
    names = {"here": lambda: HERE, "elsewhere": lambda: ELSEWHERE, "killed": killed, "restarted": restarted}
    process = names[process]()
    assert NodeRecord(process, NOW_MS - silent_ms).runs(NOW_MS) is runs
    assert not NodeRecord(process, NOW_MS - silent_ms, ended=True).runs(NOW_MS)


def test_the_last_node_is_remembered_and_silent_ones_beside_a_running_one_are_not(engine: Engine) -> None:
    assert str(os.getpid()) in HERE.split()
    write(engine, NodeRecord(ELSEWHERE, NOW_MS))
    write(engine, mine := NodeRecord(HERE, NOW_MS + SILENT_MS_MAX, problem="the disk is full"))
    with engine.connect() as connection:
        assert load(connection) == [mine, NodeRecord(ELSEWHERE, NOW_MS)]
    write(engine, mine := NodeRecord(HERE, NOW_MS + SILENT_MS_MAX + 1, ended=True))
    with engine.connect() as connection:
        assert load(connection) == [mine]
