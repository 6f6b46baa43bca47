"""Tests that ranges of a replica are right whatever the server does, and what a server gets."""

from __future__ import annotations

import base64
import random
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Optional

import pytest
from requests.utils import DEFAULT_CA_BUNDLE_PATH

from nsync.client.storage import (
    AccessRefused,
    FileAbsent,
    ReplicaFailed,
    StorageClient,
    StorageDown,
    can_read,
    https,
    xrootd,
)
from nsync.client.storage.failures import StorageBusy
from nsync.client.storage.retries import FAILURES_MAX, PAUSE_FACTOR, Retries
from nsync.common import net
from nsync.errors import ConfigError
from tests.support.plugins import left_out
from tests.support.web.made_up_members import MadeUpFederation, MadeUpServer, Said, members  # noqa: F401 - a fixture
from tests.support.web.recording_storage import WebDav, webdav
from tests.support.web.socks_proxy import socks_proxy, use_only

DATA = random.Random(0).randbytes(600_000)
RANGES = [(0, None), (0, 1), (5, 5), (7, 300_000), (599_999, None), (599_990, 700_000), (600_000, None), (10**7, 10**8)]


@pytest.fixture
def server(members: MadeUpFederation) -> MadeUpServer:  # noqa: F811
    members.atlas.stored["/f"] = members.cms.stored["/f"] = DATA
    return members.atlas


@pytest.fixture(scope="module")
def dav(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WebDav]:
    with webdav(tmp_path_factory.mktemp("dav")) as made:
        (made.directory / "a #?%41+é").write_bytes(DATA)
        yield made


def read(url: str, start: int = 0, end: Optional[int] = None, **options: Any) -> bytes:
    with StorageClient(**options) as storage:
        return b"".join(storage.read({"rse": "DISK", "pfn": url}, start, end))


def wanted_start(server: MadeUpServer) -> int:
    return int(server.headers[-1].get("Range", "bytes=0-").removeprefix("bytes=").partition("-")[0])


def from_byte(start: int, length: int, **more: Any) -> Said:
    part = DATA[start : start + length]
    told = {"Content-Range": f"bytes {start}-{start + len(part) - 1}/{len(DATA)}"}
    return Said(206, part, told, **more) if part else Said(416)


SERVERS = {
    "is right": lambda start: None,
    "ignores Range": lambda start: Said(body=DATA),
    "begins earlier": lambda start: from_byte(start // 1000 * 1000, 10**6),
    "sends less than was asked": lambda start: from_byte(start, 100_000),
    "breaks each connection": lambda start: from_byte(start, 10**6, cut_at=100_000),
}


@pytest.mark.long
@pytest.mark.parametrize("kind", SERVERS)
def test_ranges_are_right_from_a_server_that(kind: str, server: MadeUpServer) -> None:
    server.fault = lambda route, asked: SERVERS[kind](wanted_start(server))
    assert [one for one in RANGES if read(f"{server.url}/f", *one) != DATA[slice(*one)]] == []


@pytest.mark.parametrize(
    ("said", "kind", "words"),
    [
        (Said(404), FileAbsent, "DISK: it does not have the file"),
        (Said(403, b"no"), AccessRefused, "denies access to"),
        (Said(503, headers={"Retry-After": "0"}), StorageBusy, "out of service"),
        (Said(body=DATA, cut_at=3), StorageDown, "only a part"),
        (from_byte(100, 10), ReplicaFailed, "a different part"),
        (Said(206, b"x"), ReplicaFailed, "a different part"),
        (Said(302, headers={"Location": "file:///f"}), ReplicaFailed, "not followed"),
        (Said(302, headers={"Location": "//[f"}), ReplicaFailed, "not an address"),
        (Said(302, headers={"Location": "/f"}), ReplicaFailed, "more than 10 times"),
    ],
)
def test_a_failure_has_its_cause(said: Said, kind: type, words: str, server: MadeUpServer) -> None:
    server.fault = lambda route, asked: said
    with pytest.raises(ReplicaFailed, match=words) as raised:
        read(f"{server.url}/f", 10)
    assert raised.type is kind


def test_no_local_file_is_opened(tmp_path: Path) -> None:
    (path := tmp_path / "f").write_text("secret")
    for pfn in (f"file://{path}", f"FILE://localhost{path}", str(path), f"https://{path}"):
        with pytest.raises(ReplicaFailed):
            read(pfn)
    assert not can_read(f"file://{path}")
    assert can_read("davs://example.org/f")


def test_without_xrootd_the_error_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(xrootd, "find_spec", lambda name: None)
    monkeypatch.setenv("PATH", "")
    with pytest.raises(ReplicaFailed, match="pip install xrootd"):
        read("root://127.0.0.1//f")


def test_a_member_elsewhere_cannot_name_this_machine(server: MadeUpServer) -> None:
    for host in ("127.0.0.1", "localhost"):
        with pytest.raises(ReplicaFailed, match="is a local address"):
            read(f"http://{host}:{server.server_port}/f", member="https://rucio.example.org")
    assert server.requests == []
    assert read(f"{server.url}/f", member=server.url) == DATA


def test_a_reader_sends_no_credential(server: MadeUpServer, monkeypatch: pytest.MonkeyPatch) -> None:
    (Path.home() / ".netrc").write_text("default login alice password secret\n")
    monkeypatch.setenv("BEARER_TOKEN", "a.b.c")
    assert read(f"{server.url}/f") == DATA
    assert set(server.headers[0]) == {"Host", "User-Agent", "Accept-Encoding"}


def test_the_proxy_of_the_environment_is_used(
    server: MadeUpServer,
    members: MadeUpFederation,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    url, proxy = f"{server.url}/f", members.ska
    proxy.stored[url] = b"by proxy"
    monkeypatch.setenv("http_proxy", proxy.url.replace("//", "//me:p%40ss@"))
    monkeypatch.setenv("no_proxy", "example.org")
    monkeypatch.delenv("NO_PROXY", raising=False)
    assert read(url) == b"by proxy"
    assert proxy.headers[0]["proxy-authorization"] == f"Basic {base64.b64encode(b'me:p@ss').decode()}"
    monkeypatch.setenv("no_proxy", "127.0.0.0/8")
    assert read(url) == DATA


@pytest.mark.parametrize("scheme", ["socks5h", "socks5"])
def test_a_socks_proxy_is_used(server: MadeUpServer, dav: WebDav, monkeypatch: pytest.MonkeyPatch, scheme: str) -> None:
    with socks_proxy() as proxy:
        use_only(monkeypatch, f"{scheme}://me:p%40ss@{proxy.address}")
        assert read(f"{server.url}/f") == read(f"davs://127.0.0.1:{dav.port}/a #?%41+é") == DATA
        assert set(proxy.connections) == {(server.server_port, "me:p@ss"), (dav.port, "me:p@ss")}
    with pytest.raises(StorageDown):
        read(f"{server.url}/f")
    monkeypatch.setattr(https, "find_spec", lambda name: None)
    with pytest.raises(ReplicaFailed, match="pip install pysocks"):
        read(f"{server.url}/f")


def test_one_connection_serves_all_reads(server: MadeUpServer, monkeypatch: pytest.MonkeyPatch) -> None:
    accepted, accept = [], server.get_request
    monkeypatch.setattr(server, "get_request", lambda: accepted.append(1) or accept())
    with StorageClient() as storage:
        for path, one in [("f", one) for one in RANGES] + [("none", (0, 1)), ("f", (0, 1))]:
            with suppress(ReplicaFailed):
                list(storage.read({"rse": "DISK", "pfn": f"{server.url}/{path}"}, *one))
    assert len(accepted) == 1
    assert len(server.requests) > len(RANGES)


def test_an_unknown_certificate_is_told_once(dav: WebDav, caplog: pytest.LogCaptureFixture) -> None:
    replica = {"rse": "DISK", "pfn": f"davs://127.0.0.1:{dav.port}/a #?%41+é"}
    with StorageClient() as storage:
        assert [one for one in RANGES if b"".join(storage.read(replica, *one)) != DATA[slice(*one)]] == []
    (warning,) = [one.message for one in caplog.records if one.name.startswith("nsync")]
    assert "cannot be verified" in warning
    assert "NSYNC_STORAGE_CA" in warning


def test_named_authorities_are_strict(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    openssl, certificate = left_out.program("openssl", "openssl"), tmp_path / "both.pem"
    making = "req -x509 -newkey ed25519 -nodes -subj /CN=se -addext subjectAltName=IP:127.0.0.1 -keyout - -out -"
    certificate.write_bytes(subprocess.run([openssl, *making.split()], check=True, capture_output=True).stdout)
    secure = MadeUpServer("se", [], certificate)
    secure.stored["/f"], pfn = b"f", f"{secure.url}/f"
    try:
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate))  # as if the system trusted it
        assert read(pfn) == b"f"
        assert caplog.records == []
        monkeypatch.setenv(net.STORAGE_CA, DEFAULT_CA_BUNDLE_PATH)
        with pytest.raises(ReplicaFailed, match="cannot be verified"):
            read(pfn)
        monkeypatch.setenv(net.STORAGE_CA, str(tmp_path / "none.pem"))
        with pytest.raises(ConfigError, match=r"NSYNC_STORAGE_CA=.* holds no CA certificate"):
            read(pfn)
        monkeypatch.setenv(net.STORAGE_CA, str(certificate))
        assert read(pfn) == b"f"
        with pytest.raises(ReplicaFailed, match="'localhost' doesn't match"):
            read(pfn.replace("127.0.0.1", "localhost"))
    finally:
        secure.stop()


def test_a_silent_storage_is_not_waited_for_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(https, "SILENCE_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent, StorageClient() as storage:
        for number in range(20):
            with pytest.raises(StorageDown, match="does not answer"):
                list(storage.read({"rse": "DISK", "pfn": f"http://127.0.0.1:{silent.getsockname()[1]}/{number}"}))
        silent.setblocking(False)
        for _ in range(FAILURES_MAX):
            silent.accept()[0].close()
        with pytest.raises(BlockingIOError):
            silent.accept()


def test_a_storage_is_tried_again_after_its_pause() -> None:
    now, tried = [0.0], []
    retries = Retries(0, lambda: now[0])

    def ask(is_down: bool) -> None:
        with suppress(StorageDown), retries.asking("DISK", "one"):
            tried.append(is_down)
            now[0] += 1
            if is_down:
                raise StorageDown

    for is_down in (True, True, False, True, True, True, False):
        ask(is_down)
    assert tried == [True, True, False, True, True, True]
    now[0] += PAUSE_FACTOR
    ask(False)
    assert tried[6:] == [False]
