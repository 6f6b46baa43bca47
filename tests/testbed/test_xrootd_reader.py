"""Tests that a reader gets files and ranges from a real XRootD server."""

from __future__ import annotations

import random
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Optional

import pytest

from nsync.client import FilesMissing, download_files
from nsync.client.storage import FileAbsent, ReplicaFailed, StorageClient, StorageDown, xrootd
from nsync.testbed.layout import free_ports
from tests.support.plugins import left_out
from tests.support.testbeds import open_directory
from tests.support.waiting import wait_for_port
from tests.support.web.made_up_members import MadeUpFederation, members  # noqa: F401 - a fixture

pytestmark = pytest.mark.long

DATA = random.Random(0).randbytes(9_000_000)


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    left_out.program("xrootd", "xrootd-server")
    left_out.program("xrdcp", "xrootd-client")
    with open_directory() as directory:
        for name in ("etc", "files"):
            (directory / name).mkdir()
        (directory / "files" / "f.root").write_bytes(DATA)
        port = free_ports(1)[0]
        command = [sys.executable, "-m", "nsync.testbed.programs.xrootd", str(port), str(directory / "files")]
        with subprocess.Popen(command, cwd=directory) as server:
            try:
                wait_for_port(port)
                yield f"root://127.0.0.1:{port}/"
            finally:
                server.kill()


@pytest.fixture(params=["bindings", "xrdcp"], autouse=True)
def _client(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XRD_CONNECTIONWINDOW", "2")
    if request.param == "xrdcp":
        monkeypatch.setattr(xrootd, "find_spec", lambda name: None)
    elif find_spec("XRootD") is None:
        left_out.without("XRootD's Python bindings", "pip: xrootd")


def read(pfn: str, start: int = 0, end: Optional[int] = None) -> bytes:
    with StorageClient() as storage:
        return b"".join(storage.read({"rse": "EOS", "pfn": pfn}, start, end))


def test_ranges_are_right(url: str) -> None:
    ranges = [(0, None), (5, 10), (4_000_000, 8_500_000), (8_999_999, 10**8), (10**8, None)]
    assert [one for one in ranges if read(f"{url}/f.root", *one) != DATA[slice(*one)]] == []


def test_a_missing_file_is_told_from_a_dead_server(url: str) -> None:
    with pytest.raises(ReplicaFailed, match=r"(?i)no such file") as raised:
        read(f"{url}/none")
    assert raised.type is FileAbsent
    with pytest.raises(StorageDown):
        read(f"root://127.0.0.1:{free_ports(1)[0]}//f.root")


def test_a_download_goes_on_inside_a_file(url: str, members: MadeUpFederation, tmp_path: Path) -> None:  # noqa: F811
    for name, file in members.publish("s:d", {"f.root": DATA, "lost": b"lost"}).items():
        file["replicas"] = [{"rse": "EOS", "instance": "atlas", "pfn": f"{url}/{name}"}]
    (tmp_path / "d").mkdir()
    (tmp_path / "d" / "f.root~part").write_bytes(DATA[:1000])
    with pytest.raises(FilesMissing, match="missing: s:lost"):
        download_files("s:d", directory=tmp_path, url=members.cms.url)
    assert [path.read_bytes() == DATA for path in (tmp_path / "d").iterdir()] == [True]
