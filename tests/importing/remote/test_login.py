"""Tests that an import sends no password or token without TLS, except to loopback."""

from __future__ import annotations

from pathlib import Path

import pytest

from nsync.errors import ConfigError
from nsync.importing.remote.login import SourceLogin, completed

SECURE, PLAIN, LOCAL = "https://rucio.example.org", "http://rucio.example.org", "http://127.0.0.1:8080"
LOGINS = [SourceLogin(user="alice", password="secret"), SourceLogin(token_file=Path("token"))]


@pytest.fixture(autouse=True)
def without_proxies(monkeypatch):
    for name in ("http_proxy", "all_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)


@pytest.mark.parametrize("login", LOGINS)
@pytest.mark.parametrize(
    ("url", "auth_url"),
    [(PLAIN, None), (PLAIN, SECURE), (SECURE, PLAIN), (LOCAL, PLAIN.upper()), ("http://localhost.example.org", None)],
)
def test_an_address_without_tls_is_refused(login, url, auth_url):
    with pytest.raises(ConfigError, match="without TLS"):
        completed(login._replace(auth_url=auth_url), url, None)


@pytest.mark.parametrize(
    ("option", "cause"), [(f"auth_host = {PLAIN}", "without TLS"), ("ca_cert = False", "holds no CA certificate")]
)
def test_a_clients_file_cannot_weaken_that(tmp_path, monkeypatch, option, cause):
    monkeypatch.delenv("X509_CERT_DIR", raising=False)
    (config := tmp_path / "rucio.cfg").write_text(f"[client]\n{option}\n")
    with pytest.raises(ConfigError, match=cause):
        completed(LOGINS[0], SECURE, config)


def test_loopback_needs_no_tls_unless_a_proxy_would_read_it(monkeypatch):
    assert completed(LOGINS[0], LOCAL, None).user == "alice"
    monkeypatch.setenv("http_proxy", "http://proxy.example.org:3128")
    with pytest.raises(ConfigError, match="no_proxy"):
        completed(LOGINS[0], LOCAL, None)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    assert completed(LOGINS[0], LOCAL, None).user == "alice"
