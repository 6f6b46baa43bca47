"""Starts testbeds with the real command `nsync`, and reads their processes and databases."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.pool import NullPool

from nsync.testbed import control, layout
from nsync.testbed.layout import Layout, RucioInstance


def nsync(*arguments: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "nsync", *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)


def up(directory: Path, *arguments: object) -> subprocess.CompletedProcess[str]:
    return nsync("testbed", "up", "--dir", directory, "--detach", "--no-nodes", *arguments)


def family(bed: Layout) -> list[psutil.Process]:
    """Returns the supervisor and all processes below it."""
    assert bed.run is not None
    supervisor = psutil.Process(bed.run.supervisor.pid)
    return [supervisor, *supervisor.children(recursive=True)]


@pytest.fixture
def directory() -> Iterator[Path]:
    """Yields a place for a testbed that the user of PostgreSQL can enter, so that it has its usual
    databases."""
    with tempfile.TemporaryDirectory(prefix="nsync-bed-") as place:
        Path(place).chmod(0o711)
        directory = Path(place, "bed")
        yield directory
        if layout.exists(directory):
            control.down(layout.load(directory))


def query(instance: RucioInstance, sql: str, **values: object) -> list[tuple[object, ...]]:
    with create_engine(instance.database_url, poolclass=NullPool).connect() as connection:
        return [tuple(row) for row in connection.execute(text(sql), values)]
