"""Counts what reading parts of a file asks of a real XRootD and a real nginx."""

from __future__ import annotations

import random
from importlib.util import find_spec

import pytest

from nsync.client.filesystem import NsyncFileSystem
from nsync.client.storage import https, xrootd
from nsync.testbed.layout import free_ports
from tests.support.plugins import left_out
from tests.support.programs import storage_servers
from tests.support.testbeds import open_directory
from tests.support.web.made_up_members import members  # noqa: F401 - a fixture
from tests.system.sites import servers

DATA = random.Random(0).randbytes(9_000_000)
SMALL = [(start, start + 100) for start in range(0, len(DATA), 180_000)]
MANY_AND_LARGE = [*((start, start + 3) for start in range(0, 11_000, 10)), (20_000, 5_000_000), (8_999_999, 9_000_000)]


@pytest.fixture(scope="module")
def server():
    with storage_servers.xrootd("ofs.trace open") as running:
        running.put("right", DATA)
        running.put("longer", b"x" + DATA)
        yield running


@pytest.fixture
def read(members):  # noqa: F811
    file = members.publish("s:d", {"f": DATA})["f"]

    def read_and_compare(pfns, ranges):
        file["replicas"] = [{"rse": "DISK", "instance": "atlas", "pfn": pfn} for pfn in pfns]
        parts = NsyncFileSystem(members.ska.url).cat_ranges(["s:f"] * len(ranges), *zip(*ranges))
        assert [(start, end) for (start, end), part in zip(ranges, parts) if part != DATA[start:end]] == []

    yield read_and_compare
    NsyncFileSystem.clear_instance_cache()


@pytest.fixture(params=["bindings", "xrdcp", "http"])
def way(request, monkeypatch):
    if request.param == "xrdcp":
        monkeypatch.setattr(xrootd, "find_spec", lambda name: None)
    if request.param == "bindings" and find_spec("XRootD") is None:
        left_out.without("XRootD's Python bindings", "pip: xrootd")
    return request.param


def opens(server):
    lines = (server.directory.parent / "log").read_text().splitlines()
    return sum("ofs_open" in line and "attach" not in line for line in lines)


def test_xrootd_opens_a_file_once_for_many_parts(server, read, way):
    before = opens(server)
    for _ in range(2):
        read([server.url("right", "http" if way == "http" else "root")], SMALL)
    assert opens(server) - before == (1 if way == "bindings" else 2)


def test_xrootd_gives_any_ranges_but_none_of_a_file_of_another_size(server, read, way, caplog):
    pfns = [server.url(name, "http" if way == "http" else "root") for name in ("longer", "right")]
    read(pfns, MANY_AND_LARGE)
    assert "it has more than 9000000 bytes" in caplog.text
    read(pfns, [(0, len(DATA))])


@pytest.mark.long
@pytest.mark.parametrize(("ranges_max", "requests"), [(200, 1), (1, 51), (0, 2)])
def test_nginx_gets_as_few_requests_as_it_allows(read, monkeypatch, ranges_max, requests):
    asked, get = [], https.Connections.get
    monkeypatch.setattr(https.Connections, "get", lambda *arguments: asked.append(arguments) or get(*arguments))
    with open_directory() as home:
        for name in ("etc", "log", "tmp"):
            (home / name).mkdir()
        (home / "f").write_bytes(DATA)
        (port,), tls = free_ports(1), servers.certificates(home)
        monkeypatch.setenv("NSYNC_STORAGE_CA", str(tls.authority))
        with servers.nginx_with(home, port, tls, f"root {home}; max_ranges {ranges_max};"):
            read([f"https://127.0.0.1:{port}/f"], SMALL)
    assert len(asked) == requests
