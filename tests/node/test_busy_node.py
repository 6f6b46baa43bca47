"""Tests that two real Rucio servers lose no call of a stock client while their nodes are busy, and
that both have all data at the end."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import create_engine

from nsync.testbed import control, layout, site
from nsync.testbed.layout import Layout, RucioInstance
from nsync.testbed.snapshot import shared_rows
from tests.support.programs.busy_clients import add_scope, hammer
from tests.support.waiting import COMMAND_PAUSE_S, wait_until

pytestmark = pytest.mark.servers


@pytest.fixture
def bed(tmp_path: Path) -> Iterator[Layout]:
    arguments = [
        "testbed",
        "up",
        "--dir",
        str(tmp_path),
        "--detach",
        "--db",
        "sqlite",
        "--instances",
        "2",
        "--share",
        "atlas=atlas",
        "--share",
        "cms=cms",
    ]
    done = subprocess.run(
        [sys.executable, "-m", "nsync", *arguments], capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr
    yield layout.load(tmp_path)
    control.down(layout.load(tmp_path))


def rows(instance: RucioInstance) -> dict[str, frozenset[tuple[object, ...]]]:
    engine = create_engine(instance.database_url)
    with engine.connect() as connection:
        found = shared_rows(connection, instance.name)
    engine.dispose()
    return found


@pytest.mark.long
def test_stock_clients_lose_no_call_beside_busy_nodes(bed: Layout) -> None:
    for instance in bed.instances:
        add_scope(instance)
    calls, failures = hammer(bed.instances, seconds=10, until="end", rse=site.lent_rse)
    assert failures == []
    assert calls > 40
    atlas, cms = bed.instances
    wait_until(
        lambda: rows(atlas) == rows(cms) and len({scope for (scope,) in rows(cms)["scopes"]}) >= 2,
        lambda: {table: found ^ rows(cms)[table] for table, found in rows(atlas).items()},
        pause_s=COMMAND_PAUSE_S,
    )
    datasets = [row for row in rows(cms)["dids"] if row[2] == "D"]
    assert {scope for scope, *_ in datasets} == {"atlas", "cms"}
    assert len(datasets) >= calls // 4
