"""Tests the check of one replica against real servers: XRootD by its own protocol and by HTTP,
and nginx, which has no checksums and wants a certificate."""

from __future__ import annotations

import hashlib
import os
import random
import subprocess
import sys
import zlib
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple, Optional

import pytest
from requests.utils import DEFAULT_CA_BUNDLE_PATH

from nsync.client.storage import X509Files, xrootd
from nsync.common import net
from nsync.preservation.verify.credentials import StorageAccess
from nsync.preservation.verify.probe import DAMAGED, DOWN, MISSING, REFUSED, RIGHT, Probed, Prober
from nsync.testbed.layout import free_ports
from tests.support.plugins import left_out
from tests.support.testbeds import open_directory
from tests.support.waiting import wait_until
from tests.system.sites import servers

DATA = random.Random(0).randbytes(700_000)
FILES = {"right": DATA, "rotten": DATA[:-1] + b"?", "short": DATA[:9], "long": DATA * 2, "empty": b"", "ü +#%41": DATA}
SUMS = {"adler32": f"{zlib.adler32(DATA):08x}", "md5": hashlib.md5(DATA).hexdigest()}


class Served(NamedTuple):
    files: Path
    xrootd: str
    nginx: str
    tls: servers.Certificates


@pytest.fixture(scope="module")
def served() -> Iterator[Served]:
    left_out.program("xrootd", "xrootd-server")
    left_out.program("xrdfs", "xrootd-client")
    with open_directory() as home:
        for name in ("etc", "log", "tmp", "files/rse"):
            (home / name).mkdir(parents=True)
        for name, data in {**FILES, "aged": DATA}.items():
            (home / "files/rse" / name).write_bytes(data)
        port, other, tls = free_ports(1)[0], free_ports(1)[0], servers.certificates(home)
        storage = f"""
            root {home}/files; ssl_verify_client on; ssl_client_certificate {tls.authority};
            location /page/ {{ default_type text/html; return 200 "<html>Back soon</html>"; }}
        """
        program = [sys.executable, "-m", "nsync.testbed.programs.xrootd", str(port), str(home / "files")]
        with (
            servers.nginx_with(home, other, tls, storage),
            subprocess.Popen([*program, f"xrd.protocol http:{port} libXrdHttp.so"], cwd=home) as server,
        ):
            try:
                wait_until(lambda: servers.listens(port), lambda: "XRootD does not start", 60)
                yield Served(home / "files/rse", f"127.0.0.1:{port}", f"127.0.0.1:{other}", tls)
            finally:
                server.kill()


@pytest.fixture(params=["root", "http", pytest.param("bindings", marks=pytest.mark.long)])
def base(request: pytest.FixtureRequest, served: Served, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param != "bindings":
        monkeypatch.setattr(xrootd, "find_spec", lambda name: None)
    elif find_spec("XRootD") is None:
        left_out.without("XRootD's Python bindings", "pip: xrootd")
    return f"dav://{served.xrootd}" if request.param == "http" else f"root://{served.xrootd}/"


def probe(
    pfn: str, by_reading: bool = False, x509: Optional[X509Files] = None, by: str = "adler32", **more: Any
) -> Probed:
    sums = {name: value if name == by else None for name, value in SUMS.items()}
    with Prober(by_reading, StorageAccess(x509), again_s=0) as prober:
        return prober.probe("SE", [pfn], len(DATA), **sums, is_own=True, **more)


def outcomes(base: str, **more: Any) -> dict[str, str]:
    return {name: probe(f"{base}/rse/{name}", **more).outcome for name in EXPECTED}


EXPECTED = {**{name: RIGHT if data == DATA else DAMAGED for name, data in FILES.items()}, "gone": MISSING}


def test_xrootd_gives_its_checksums(base: str) -> None:
    for by in SUMS:
        assert probe(f"{base}/rse/right", by=by) == Probed(RIGHT, "checksum")


def test_xrootd_shows_each_bad_file(base: str) -> None:
    assert outcomes(base) == EXPECTED
    assert probe(f"{base}/other/gone").outcome == MISSING, "a directory says nothing"


def test_reading_finds_rot_behind_the_checksum_that_xrootd_stores(served: Served) -> None:
    pfn, path = f"root://{served.xrootd}//rse/aged", served.files / "aged"
    assert probe(pfn).outcome == RIGHT
    before = path.stat()
    path.write_bytes(FILES["rotten"])
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert probe(pfn, by_reading=True).outcome == DAMAGED


def test_a_server_that_has_ended_is_down(base: str, served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XRD_CONNECTIONWINDOW", "1")
    assert probe(f"{base.replace(served.xrootd, f'127.0.0.1:{free_ports(1)[0]}')}/rse/right").outcome == DOWN


def test_nginx_is_read_with_a_certificate(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    base, x509 = f"davs://{served.nginx}", X509Files(str(served.tls.host), str(served.tls.key))
    monkeypatch.setenv(net.STORAGE_CA, str(served.tls.authority))
    assert outcomes(base, x509=x509) == outcomes(base, x509=x509, by="md5", by_reading=True) == EXPECTED
    assert [probe(f"{base}/{path}/f", x509=x509).outcome for path in ("page", "other")] == [DOWN, MISSING]
    assert set(outcomes(base).values()) == {DOWN}, "nginx answers 400 without a certificate"
    monkeypatch.setenv(net.STORAGE_CA, DEFAULT_CA_BUNDLE_PATH)
    assert set(outcomes(base, x509=x509).values()) == {REFUSED}
