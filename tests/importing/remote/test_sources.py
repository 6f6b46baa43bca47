"""Tests how one logs in at a source, follows it, lists it and forgets it."""

from __future__ import annotations

import json
import ssl
import subprocess
import time
from contextlib import closing
from io import StringIO
from pathlib import Path
from types import SimpleNamespace

import pytest
import requests
from rucio.core.authentication import TOKENREGION
from werkzeug.wrappers import Request, Response

from nsync.common import metrics
from nsync.core.namespace.keys import Did
from nsync.importing.remote import reading, remotes
from nsync.importing.remote.choice import SourceChoice
from nsync.importing.remote.connection import RequestLimits
from nsync.importing.remote.login import SourceLogin
from nsync.importing.remote.remotes import RemoteImport, RemoteOptions
from nsync.importing.remote.report import RoundReport
from nsync.instance.dialogue import Dialogue
from nsync.monitoring.checks.outputs import set_gauges
from tests.compatibility.observed import json_lines
from tests.support import cli
from tests.support.bridge.bystanders import Bystanders
from tests.support.bridge.remote import RemoteSite
from tests.support.bridge.storage import subject_of
from tests.support.fixed_keys import learn_documents
from tests.support.json_page import undocumented


def expire_tokens(site: RemoteSite) -> None:
    site.source.edit("UPDATE tokens SET expired_at = '2000-01-01'")
    TOKENREGION.invalidate()


@pytest.mark.long
def test_a_clients_file_gives_the_certificate_the_authority_and_the_host_for_logins(
    site: RemoteSite, tmp_path: Path
) -> None:
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    made = "openssl req -x509 -nodes -newkey rsa:2048 -subj /CN=reader -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*made.split(), "-out", cert, "-keyout", key], check=True, capture_output=True)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=cert)
    tls.load_cert_chain(cert, key)
    tls.verify_mode = ssl.CERT_REQUIRED
    site.dataset("d", 1)
    with site.server.listening(site.source, tls) as auth_url:
        client = {"rucio_host": site.url, "auth_host": auth_url, "auth_type": "x509", "account": "reader"}
        lines = [f"{name} = {value}" for name, value in {**client, "client_cert": cert, "client_key": key}.items()]
        (config := tmp_path / "rucio.cfg").write_text("\n".join(["[client]", *lines]))
        assert "give --ca" in site.run("--client-config", str(config), code=5)["error"]
        assert site.results("--client-config", str(config), "--ca", str(cert)) == {"d": "created"}
        done = cli.run("import", "rucio", auth_url, "--client-config", config)
        assert (done.returncode, f"is for {site.url}" in done.stderr) == (1, True)


@pytest.mark.long
def test_the_authorities_of_the_grid_are_trusted_beside_those_of_the_clients_file(site, tmp_path, monkeypatch):
    grid, empty, key, config = (tmp_path / name for name in ("grid", "empty", "key.pem", "rucio.cfg"))
    grid.mkdir()
    empty.mkdir()
    made = "openssl req -x509 -nodes -newkey rsa:2048 -subj /CN=server -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*made.split(), "-out", grid / "ca.pem", "-keyout", key], check=True, capture_output=True)
    subprocess.run(["openssl", "rehash", grid], check=True, capture_output=True)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(grid / "ca.pem", key)
    site.dataset("d", 0)

    def exit_code(url, cert_dir, ca_cert, *more):
        monkeypatch.setenv("X509_CERT_DIR", str(cert_dir))
        config.write_text(f"[client]\nca_cert = {ca_cert}")
        return cli.run(*site.arguments("--auth-url", url, *more), "--client-config", config).returncode

    with site.server.listening(site.source, tls) as url:
        assert exit_code(url, grid, tmp_path / "absent.pem") == 0
        assert exit_code(url, empty, grid / "ca.pem") == 0
        assert exit_code(url, empty, "") == 5
        assert exit_code(url, grid, "", "--ca", str(empty)) == 5, "--ca names the only ones"
        assert exit_code(url.replace("127.0.0.1", "localhost"), grid, "") == 5, "the host's name is checked"


def test_an_expired_token_is_replaced_or_named(site: RemoteSite, tmp_path: Path) -> None:
    site.dataset("d", 1)
    login = {"X-Rucio-Username": "reader", "X-Rucio-Password": site.password.read_text().strip()}
    token = requests.get(f"{site.url}/auth/userpass", headers=login, timeout=60).headers["X-Rucio-Auth-Token"]
    (file := tmp_path / "token").write_text(token)
    assert site.results("--token-file", str(file)) == {"d": "created"}
    expire_tokens(site)
    assert "write a new one there" in site.run("--token-file", str(file), code=1)["error"]

    def expire(request: Request, _: Response) -> None:
        if request.path == "/dids/bulkfiles":
            expire_tokens(site)

    site.server.fault = expire
    assert site.run()["unchanged"] == 1


def test_a_wrong_password_is_tried_once_and_leaves_no_source(site: RemoteSite, tmp_path: Path) -> None:
    (wrong := tmp_path / "wrong").write_text("guess")
    done = cli.run(*site.arguments("--password-file", str(wrong)))
    assert done.returncode == 1
    assert "the login has failed" in done.stderr
    assert "guess" not in done.stderr
    assert len(site.server.seen) == 1
    assert "no RSE for --rse NOWHERE" in cli.run(*site.arguments("--rse", "NOWHERE")).stderr
    assert "nothing is selected" in site.run(code=4)["error"]
    assert site.scope not in cli.run("import", "source", "list").stdout


@pytest.mark.long
def test_following_keeps_its_rate_takes_news_first_and_outlives_errors(
    site: RemoteSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "ab":
        site.dataset(name, 1)
    login = SourceLogin(user="reader", password_file=site.password)
    choice, limits = SourceChoice(scopes=(site.scope,), rse=site.rse), RequestLimits(per_s=40)
    job = RemoteImport(RemoteOptions(site.url, login, choice, limits, site.scope, every_s=0), Dialogue())
    with closing(job.rounds(lambda: RoundReport(lambda _: None))) as rounds:
        began_s = time.monotonic()
        assert next(rounds).results == {"created": 2}
        assert len(site.server.seen) <= 1 + 40 * (time.monotonic() - began_s)
        site.server.fault = lambda *_: Response("down", 503)
        assert next(rounds).is_unreachable
        site.server.fault = None
        site.dataset("z", 1)
        monkeypatch.setattr(reading, "BATCH_DIDS", 1)
        monkeypatch.setattr(remotes, "READING_S_MIN", -1)
        monkeypatch.setattr("nsync.importing.remote.rounds.READING_PER_PLANNING", 0)
        reports = [next(rounds) for _ in range(3)]
        assert [(dict(one.results), one.is_cut) for one in reports] == [
            ({"created": 1}, True),
            ({"unchanged": 1}, True),
            ({"unchanged": 1}, False),
        ]


@pytest.mark.long
def test_a_source_is_listed_with_its_age_and_forgotten_with_or_without_its_data(site: RemoteSite) -> None:
    def listed() -> list[dict[str, object]]:
        found = json.loads(cli.run("import", "source", "list", "--json").stdout)
        assert not undocumented(json_lines("import source list", found))
        return [one for one in found if one["name"] == site.scope]

    site.dataset("d", 2)
    assert not undocumented(json_lines("import rucio", site.run()))
    (one,) = listed()
    assert (one["collections"], one["files"], one["replicas"], one["runs"]) == (1, 2, 2, False)
    assert one["age_s"] in range(60)
    learn_documents(site.home.engine)
    with subject_of(site.home) as subject:
        set_gauges(subject)
    assert (site.scope,) in metrics.FOUND.source_ages
    metrics.FOUND.clear()

    assert cli.run("import", "source", "forget", site.scope).returncode == 0
    assert not listed()
    assert len(site.at_peer()) == 3
    assert site.run()["unchanged"] == 1
    assert cli.run("import", "source", "forget", site.scope, "--remove-data", "--yes").returncode == 0
    assert not listed()
    assert not site.at_peer()


def test_the_unit_has_the_command_with_whole_paths_and_no_password(
    site: RemoteSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nsync.instance.config.read", lambda: SimpleNamespace(key_file=site.password))
    monkeypatch.chdir(site.password.parent)
    more = ("--password-file", site.password.name, "--rename", "a=b", "--follow", "--print-unit")
    unit = cli.run(*site.arguments(*more)).stdout
    assert f'-m nsync import rucio "{site.url}" "--user=reader" "--password-file={site.password}"' in unit
    assert '"--rename=a=b"' in unit
    assert '"--follow"' in unit
    assert "print-unit" not in unit
    assert "cret" not in unit
    assert not site.server.seen


def test_forgetting_names_the_bystanders_before_it_asks(site, monkeypatch):
    site.dataset("d", 1)
    site.container("c", "d")
    site.run()
    users = Bystanders(site.home)
    users.container("whole", Did(site.scope, "c"))
    forgetting = ("import", "source", "forget", site.scope, "--remove-data")
    monkeypatch.setattr("sys.stdin", StringIO("n\n"))
    declined = cli.run(*forgetting)
    assert (declined.returncode, users.harmed()) == (1, set())
    cli.run(*forgetting, "--yes")
    assert users.named_in(declined.stderr) == users.harmed() == {"whole"}
