"""Tests that a site whose server has loaded release 0.8.0 goes on admitting guests after its
upgrade, although its rucio.cfg does not have the option for that (R9.2)."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from nsync.testbed import control, layout, stock
from nsync.testbed.instance import server_environment
from nsync.testbed.layout import Layout
from tests.support.released import RELEASE_0_8, environment_of
from tests.support.testbeds import NSYNC, open_directory, operate, run, succeed
from tests.support.web.guest_commands import log_in
from tests.support.web.released_server import await_server, server

pytestmark = [pytest.mark.long, pytest.mark.servers, pytest.mark.timeout(600)]


@pytest.fixture
def bed() -> Iterator[Layout]:
    """Provides a testbed that release 0.8.0 has made, and runs."""
    with open_directory() as directory:
        testbed, released = [*NSYNC, "testbed"], environment_of(RELEASE_0_8)
        subprocess.run([*testbed, "up", "--detach", "--instances", "2", "--dir", directory], env=released, check=True)
        try:
            yield layout.load(directory)
        finally:
            subprocess.run([*testbed, "down", "--dir", directory], env=released, check=True)


def test_guests_work_after_the_upgrade_whether_or_not_one_has_come_before(bed: Layout, tmp_path: Path) -> None:
    atlas, cms = bed.instances
    assert "guest-cms" in succeed(log_in(cms, atlas, tmp_path / "before"), stock.RUCIO, "whoami")

    for instance in bed.instances:
        control.kill(bed, instance.name, "node")
        control.kill(bed, instance.name, "server")
        await_server(instance, is_up=False)
        operate(instance, "bridge", "install")
        once = run(server_environment(instance), *NSYNC, "serve", "--run-once")
        assert once.returncode == {"atlas": 0, "cms": 5}[instance.name], once.stderr  # cms finds no peer any more
        assert "guests" not in Path(server_environment(instance)["RUCIO_CONFIG"]).read_text()

    with ExitStack() as servers:
        for instance in bed.instances:
            servers.enter_context(server(instance))
        assert "guest-cms" in succeed(log_in(cms, atlas, tmp_path / "after"), stock.RUCIO, "whoami")
        assert "guest-atlas" in succeed(log_in(atlas, cms, tmp_path / "first"), stock.RUCIO, "whoami")
