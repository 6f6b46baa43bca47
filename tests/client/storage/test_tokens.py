"""Tests which token each try of a request carries, and what is said if none can be sent."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any, Optional

import pytest

from nsync.client.storage import AccessRefused, StorageClient, xrootd
from nsync.client.storage.ranges import ByteRange, WantedRanges
from nsync.client.storage.tokens import TOKEN_S, Tokens, libraries_find
from tests.support.plugins import left_out
from tests.support.web.made_up_members import MadeUpServer, Said, new_certificate
from tests.support.web.socks_proxy import socks_proxy, use_only
from tests.support.web.xrootd_door import trusted_folder, xrootd_door

Patch = pytest.MonkeyPatch


@pytest.fixture
def certificate(tmp_path: Path) -> Path:
    return new_certificate(tmp_path)


@pytest.fixture
def trust(certificate: Path, tmp_path: Path, monkeypatch: Patch) -> Any:
    return lambda: monkeypatch.setenv("X509_CERT_DIR", str(trusted_folder(tmp_path / "ca", certificate)))


@pytest.fixture
def servers(certificate: Path) -> Iterator[list[MadeUpServer]]:
    """Provides two servers with TLS, and one without."""
    started = [MadeUpServer("se", [], tls) for tls in (certificate, certificate, None)]
    for server in started:
        server.stored["/f"] = b"bytes"
    yield started
    for server in started:
        server.stop()


def renewing() -> StorageClient:
    numbers = count(1)
    return StorageClient(lambda rse: f"a.b.{next(numbers)}")


def read(pfn: str, **more: Any) -> bytes:
    with renewing() as storage:
        return b"".join(storage.read({"rse": "DISK", "pfn": pfn, **more}))


def tokens_at(server: MadeUpServer) -> list[str]:
    return [headers.get("Authorization", "").removeprefix("Bearer ") for headers in server.headers]


def accept_only(server: MadeUpServer, token: Optional[str], status: int = 401) -> None:
    server.fault = lambda route, asked: None if tokens_at(server)[-1] == token else Said(status)


def test_a_token_is_looked_up_again_when_it_is_old_or_refused() -> None:
    now_s, numbers = [0], count()
    tokens = Tokens(lambda rse: f"{rse}{next(numbers)}", lambda: now_s[0])
    assert [tokens.chosen(rse, "https://se/f") for rse in "ABA"] == ["A0", "B1", "A0"]
    now_s[0] = TOKEN_S
    assert list(tokens.tries("A", "https://se/f", ends_without=False)) == ["A2", "A3"]
    assert list(Tokens(lambda rse: "same").tries("A", "root://se//f", ends_without=True)) == ["same", None]


@pytest.mark.parametrize("status", [401, 403])
def test_a_refused_read_is_tried_with_a_renewed_token_and_then_without(servers: Any, trust: Any, status: int) -> None:
    trust()
    accept_only(server := servers[0], "", status)
    assert read(f"{server.url}/f") == b"bytes"
    assert tokens_at(server) == ["a.b.1", "a.b.2", ""]
    accept_only(server, "a.b.2", status)
    with renewing() as storage:
        storage.read_ranges({"rse": "DISK", "pfn": f"{server.url}/f"}, WantedRanges([ByteRange(1, 2)]), 5)
        assert b"".join(storage.read({"rse": "DISK", "pfn": f"{server.url}/f"})) == b"bytes"
    assert tokens_at(server)[3:] == ["a.b.1", "a.b.2", "a.b.2"]


@pytest.mark.parametrize("other", [1, 2], ids=["another port", "no TLS"])
def test_a_token_stays_at_its_host(servers: Any, trust: Any, other: int) -> None:
    trust()
    server, elsewhere = servers[0], servers[other]
    ways = {"/first": "/second", "/second": f"{elsewhere.url}/back", "/signing": "/f?X-Amz-Signature=1"}
    server.fault = lambda route, asked: Said(307, headers={"Location": ways[route]}) if route in ways else None
    elsewhere.fault = lambda route, asked: Said(302, headers={"Location": f"{server.url}/f"})
    assert read(f"{server.url}/first") == read(f"{server.url}/signing") == b"bytes"
    assert (tokens_at(server), tokens_at(elsewhere)) == (["a.b.1", "a.b.1", "", "a.b.1", ""], [""])


def test_the_error_names_the_ca_and_its_advice_works(servers: Any, trust: Any, monkeypatch: Patch) -> None:
    secure, _, plain = servers
    for server in (secure, plain):
        accept_only(server, "a.b.1")
    with socks_proxy() as proxy, monkeypatch.context() as patch:
        use_only(patch, f"socks5h://{proxy.address}")
        with pytest.raises(AccessRefused, match=r"HTTP 401.* its CA, 'CN=.*openssl rehash.*X509_CERT_DIR"):
            read(f"{secure.url}/f")
    with pytest.raises(AccessRefused, match="no token, since it has no TLS"):
        read(f"{plain.url}/f")
    trust()
    with pytest.raises(AccessRefused, match=r"'localhost' doesn't match.*tell the operator"):
        read(f"https://localhost:{secure.server_port}/f")
    assert read(f"{secure.url}/f") == b"bytes"
    assert (tokens_at(secure), tokens_at(plain)) == (["", "", "a.b.1"], [""])


@pytest.mark.parametrize("variable", ["X509_CERT_DIR", "SSL_CERT_DIR"])
def test_the_pasted_advice_keeps_the_cas_that_were_trusted(
    servers: Any, certificate: Path, tmp_path: Path, monkeypatch: Patch, variable: str
) -> None:
    def pasted(error: object) -> str:
        command = re.findall(r"run '(.*X509_CERT_DIR[^']*)'", str(error))[0]
        shell = ["sh", "-c", f'{command} && printf %s "$X509_CERT_DIR"']
        return subprocess.check_output(shell, cwd=tmp_path, env={**os.environ, "HOME": str(tmp_path)}, text=True)

    monkeypatch.delenv("X509_CERT_DIR", raising=False)
    monkeypatch.setenv(variable, str(old := trusted_folder(tmp_path / "my CAs", certificate)))
    making = (
        "req -x509 -newkey ed25519 -nodes -subj /CN=other -addext subjectAltName=IP:127.0.0.1 -keyout k -out ca.pem"
    )
    subprocess.run([left_out.program("openssl", "openssl"), *making.split()], cwd=tmp_path, check=True)
    (both := tmp_path / "other.pem").write_text((tmp_path / "k").read_text() + (tmp_path / "ca.pem").read_text())
    other, before = MadeUpServer("other", [], both), sorted(old.iterdir())
    servers.append(other)
    other.stored["/f"] = b"bytes"
    with pytest.raises(AccessRefused, match="CN=other") as refusal:
        read(f"{other.url}/f", needs_tls=True)
    monkeypatch.setenv("X509_CERT_DIR", pasted(refusal.value))
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)
    assert [read(f"{server.url}/f", needs_tls=True) for server in (servers[0], other)] == [b"bytes"] * 2
    assert sorted(old.iterdir()) == before


def test_a_refusal_after_a_redirect_says_that_the_token_stayed(servers: Any, trust: Any) -> None:
    trust()
    door, pool, _ = servers
    door.fault = lambda route, asked: Said(307, headers={"Location": f"{pool.url}/f"})
    accept_only(pool, "a.b.1")
    with pytest.raises(AccessRefused, match=f"401 from {pool.url}.*no token, since {door.url} has redirected"):
        read(f"{door.url}/f")


def test_a_file_without_a_checksum_needs_verified_tls_at_each_host(servers: Any, trust: Any) -> None:
    secure, redirecting, plain = servers
    redirecting.fault = lambda route, asked: Said(302, headers={"Location": f"{plain.url}/f"})
    with pytest.raises(AccessRefused, match=r"without a checksum.* its CA, 'CN="):
        read(f"{secure.url}/f", needs_tls=True)
    trust()
    assert read(f"{secure.url}/f", needs_tls=True) == b"bytes"
    for server in (plain, redirecting):
        with pytest.raises(AccessRefused, match=f"without a checksum.*{plain.url} has no TLS"):
            read(f"{server.url}/f", needs_tls=True)


def test_xrootd_needs_verified_tls_too(certificate: Path, trust: Any, tmp_path: Path, monkeypatch: Patch) -> None:
    left_out.program("xrdcp", "xrootd-client")
    monkeypatch.setattr(xrootd, "find_spec", lambda name: None)
    monkeypatch.setenv("X509_CERT_DIR", str(tmp_path))
    with xrootd_door(certificate) as secure, xrootd_door() as plain:
        secure.files["/f"] = plain.files["/f"] = b"bytes"
        with pytest.raises(AccessRefused, match="its CA, 'CN="):
            read(f"root://127.0.0.1:{secure.port}//f")
        with pytest.raises(AccessRefused, match=r"without a checksum.* root://\S+ has no TLS"):
            read(f"root://127.0.0.1:{plain.port}//f", needs_tls=True)
        trust()
        assert read(f"root://127.0.0.1:{secure.port}//f", needs_tls=True) == b"bytes"
    assert (secure.logins, plain.logins) == (["a.b.1"], [])


@pytest.mark.parametrize("in_environment", ["", "o.th.er"])
def test_the_bindings_log_in_with_the_chosen_token(
    certificate: Path, trust: Any, monkeypatch: Patch, in_environment: str
) -> None:
    """They read X509_CERT_DIR only once, so they get a process of their own."""
    pytest.importorskip("XRootD")
    trust()
    monkeypatch.setenv("BEARER_TOKEN", in_environment)
    program = (
        "import sys; from nsync.client.storage import StorageClient; tokens = iter(['a.b.1', 'a.b.2'])\n"
        "print(*StorageClient(lambda rse: next(tokens)).read({'rse': 'DISK', 'pfn': sys.argv[1]}))"
    )
    with xrootd_door(certificate) as door:
        door.files["/f"], door.accepts = b"bytes", "a.b.2".__eq__
        said = subprocess.check_output([sys.executable, "-c", program, f"root://127.0.0.1:{door.port}//f"])
    assert (said, door.logins) == (b"b'bytes'\n", ["a.b.1", "", "a.b.2"])


def test_libraries_never_see_the_token_of_another_thread(tmp_path: Path, monkeypatch: Patch) -> None:
    def seen() -> bytes:
        return subprocess.check_output('printf "$BEARER_TOKEN|$BEARER_TOKEN_FILE"', shell=True)

    def log_in() -> None:
        with libraries_find("a.b.c"):
            order.append(seen())

    (tmp_path / f"bt_u{os.geteuid()}").write_text("a.b.c")
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    order: list[bytes] = []
    with libraries_find(None):
        (thread := threading.Thread(target=log_in)).start()
        with libraries_find("d.e.f"):
            order.append(seen())
    thread.join()
    assert [*order, seen()] == [b"|/", b"a.b.c|/", b"|"]
