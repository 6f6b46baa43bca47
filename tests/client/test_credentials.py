"""Tests what nsync needs of the private parts of Rucio's client."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Optional

import pytest

from nsync.rucio_access.host.release import TESTED
from nsync.testbed.layout import free_ports
from tests.support.programs import rucio_releases

PROGRAM = """
import os, pathlib
from nsync.client import NsyncClient
from nsync.client.credentials import renew_login

def renew(file, token):
    pathlib.Path(file).write_text(token)
    renew_login(client)
    print(client.auth_token, client.headers["X-Rucio-Auth-Token"])

client = NsyncClient()
renew("token", "by.rucios.client")
os.environ["BEARER_TOKEN_FILE"] = "bearer"
renew("bearer", "by.an.agent")
"""


@pytest.mark.parametrize("release", [None, *(pytest.param(old, marks=pytest.mark.installation) for old in TESTED[:-1])])
def test_each_release_reads_a_renewed_token(release: Optional[str], tmp_path: Path) -> None:
    url = f"http://127.0.0.1:{free_ports(1)[0]}"  # with a stored token, the client asks no server
    login = f"account = root\nauth_type = oidc\nauth_token_file_path = {tmp_path}/token"
    (tmp_path / "rucio.cfg").write_text(f"[client]\nrucio_host = {url}\nauth_host = {url}\n{login}\n")
    (tmp_path / "token").write_text("the.first.one")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("BEARER_", "RUCIO_"))}
    environment["RUCIO_CONFIG"] = str(tmp_path / "rucio.cfg")
    if release:
        environment["PYTHONPATH"] = str(rucio_releases.installed(release))
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment, cwd=tmp_path, text=True)
    assert printed.splitlines() == ["by.rucios.client by.rucios.client", "by.an.agent by.an.agent"]
