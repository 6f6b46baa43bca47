"""Tests that instances serve each other's files by XRootD, where it is installed."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

import pytest

from nsync.producer.profiles import release
from nsync.testbed import control, layout, stock
from nsync.testbed.instance import server_environment
from nsync.testbed.site import lent_rse
from tests.support import testbeds
from tests.support.plugins import left_out
from tests.support.testbed_commands import nsync
from tests.support.waiting import COMMAND_PAUSE_S, wait_until

pytestmark = [pytest.mark.servers, pytest.mark.long, pytest.mark.timeout(600)]


def test_a_foreign_file_is_downloaded_mirrored_and_repaired_by_xrootd() -> None:
    left_out.program("xrootd", "xrootd-server")
    left_out.program("xrdcp", "xrootd-client")
    left_out.program("gfal-copy", "gfal2-util-scripts gfal2-plugin-xrootd")
    directory = Path("/tmp", f"nsync-xrootd-{time.time_ns()}")  # the server's user must be able to enter it
    try:
        done = nsync("testbed", "up", "--dir", directory, "--detach", "--instances", 2, "--storage=xrootd", "--daemons")
        assert done.returncode == 0, done.stdout + done.stderr
        made = nsync("produce", "--testbed", directory, "--count", 1, "--files", 2)
        assert made.returncode == 0, made.stdout + made.stderr
        (atlas, cms), produced = layout.load(directory).instances, release("cms", "cms", 1, 1, 2)
        wait_until(
            lambda: produced.did in stock.rucio(atlas, "opendata", "did", "list"), produced.did, pause_s=COMMAND_PAUSE_S
        )
        stock.download(atlas, produced)
        assert stock.digests(stock.downloaded(atlas, produced)) == stock.stored(cms, produced)
        check_mirror_and_repair(atlas, produced.did)
    finally:
        control.down(layout.load(directory))
        shutil.rmtree(directory)


def check_mirror_and_repair(at: layout.RucioInstance, did: str) -> None:
    def exit_code(*words: str) -> int:
        return testbeds.run(server_environment(at), *testbeds.NSYNC, *words).returncode

    def stored() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in (at.storage / lent_rse(at)).rglob("*") if path.is_file()}

    def wait_for_success(*words: str) -> None:
        wait_until(lambda: exit_code(*words) == 0, at.log("daemons").read_text, 120, COMMAND_PAUSE_S)

    own_files = stored()
    testbeds.operate(at, "mirror", "add", did, "--rse", lent_rse(at), "--yes")
    wait_for_success("mirror", "list")
    all_files = stored()
    min(all_files.keys() - own_files.keys()).write_bytes(b"rot")
    assert exit_code("verify", did, "--yes") != 0
    wait_for_success("verify", did)
    assert stored() == all_files
