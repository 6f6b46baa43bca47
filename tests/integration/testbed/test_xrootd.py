"""Tests that instances serve each other's files by XRootD, where it is installed."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

import pytest

from nsync.producer.profiles import release
from nsync.testbed import control, layout, stock
from tests.support.plugins import left_out
from tests.support.testbed_commands import nsync
from tests.support.waiting import COMMAND_PAUSE_S, wait_until

pytestmark = [pytest.mark.servers, pytest.mark.long, pytest.mark.timeout(600)]


def test_a_foreign_file_is_downloaded_by_xrootd() -> None:
    left_out.program("xrootd", "xrootd-server")
    left_out.program("xrdcp", "xrootd-client")
    directory = Path("/tmp", f"nsync-xrootd-{time.time_ns()}")  # the server's user must be able to enter it
    try:
        done = nsync("testbed", "up", "--dir", directory, "--detach", "--instances", 2, "--storage", "xrootd")
        assert done.returncode == 0, done.stdout + done.stderr
        made = nsync("produce", "--testbed", directory, "--count", 1, "--files", 2)
        assert made.returncode == 0, made.stdout + made.stderr
        (atlas, cms), one = layout.load(directory).instances, release("cms", "cms", 1, 1, 2)
        wait_until(lambda: one.did in stock.rucio(atlas, "opendata", "did", "list"), one.did, pause_s=COMMAND_PAUSE_S)
        stock.download(atlas, one)
        assert stock.digests(stock.downloaded(atlas, one)) == stock.stored(cms, one)
    finally:
        control.down(layout.load(directory))
        shutil.rmtree(directory)
