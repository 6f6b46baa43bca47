"""Runs the entry point of the server's image on a cache that a real Apache has filled."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.request import ProxyHandler, build_opener

import pytest

from nsync.testbed.layout import free_ports
from tests.support.plugins import left_out
from tests.system.deploy.programs import ROOT
from tests.system.sites import servers


@pytest.fixture
def home() -> Iterator[Path]:
    """Yields a directory with a `cache` of Apache's user, who may be unable to enter `tmp_path`."""
    with TemporaryDirectory(dir="/tmp") as name:
        os.chmod(name, 0o755)
        cache = Path(name, "cache")
        cache.mkdir()
        if os.geteuid() == 0:
            os.chown(cache, 65534, 65534)
        yield Path(name)


def start_container(cache: Path, limit: str) -> int:
    """Returns the exit code of the entry point. The stand-in for the server ends with 42."""
    programs = Path(left_out.program("htcacheclean", "apache2-utils")).parent
    environment = {"PATH": f"{os.environ['PATH']}:{programs}", "NSYNC_CACHE_LIMIT": limit}
    command = ["sh", ROOT / "deploy/compose/with-cache-cleaner.sh", cache, "sh", "-c", "exit 42"]
    with subprocess.Popen(command, env=environment, start_new_session=True) as container:
        try:
            return container.wait()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(container.pid, signal.SIGKILL)  # the loop ends with its container


def cached_bytes(cache: Path) -> int:
    return sum(path.stat().st_size for path in cache.rglob("*.data"))


def test_the_cache_shrinks_to_its_limit(home: Path) -> None:
    (home / "answer").write_text("x" * 20_000)
    (port,) = free_ports(1)
    with servers.caching_apache(home, port):
        for number in range(30):
            with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}/answer?text={number}") as response:
                response.read()
    cache = home / "cache"
    assert cached_bytes(cache) > 300_000
    assert start_container(cache, "100K") == 42
    assert cached_bytes(cache) <= 100 * 1024


def test_a_wrong_limit_stops_the_container(home: Path) -> None:
    assert start_container(home / "cache", "plenty") not in (0, 42)
