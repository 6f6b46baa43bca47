"""Tests that the tables of 0.2.0 are not misread between an update and 'nsync bridge install'."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import nodes, released
from tests.support.databases.instances import everything
from tests.support.programs.postgres import Server

pytestmark = pytest.mark.postgres

ASK = """
from nsync.web.wsgi import application

answer = application.test_client().get("/nsync/instances")
print(answer.status_code, answer.text)
"""


@pytest.mark.long
def test_init_and_rucios_server_ask_for_the_upgrade(
    postgres_server: Server, rucio_on_postgres: str, tmp_path: Path
) -> None:
    with released.mixed(postgres_server, rucio_on_postgres, tmp_path, [released.RELEASED]) as (old,):
        old.says("serve", "--run-once", codes=(5,))
        before, old.commit = everything(old), None
        environment = {**old.environment(), "PYTHONWARNINGS": "ignore"}
        with Path(environment["RUCIO_CONFIG"]).open("a", encoding="utf-8") as config:
            config.write("[api]\nendpoints = ping, nsync\n")
        answer = subprocess.run([sys.executable, "-c", ASK], env=environment, capture_output=True, text=True)
        done = nodes.nsync(old, "init", "--url", old.url, "--scope", "atlas", "--yes")
        assert done.returncode == 1, done.stderr[-300:] + answer.stdout
        assert "run 'nsync bridge install'" in done.stderr, done.stderr[-300:] + answer.stdout
        assert everything(old) == before
        assert "503 " in answer.stdout, answer.stdout + answer.stderr
        assert "nsync bridge install" in answer.stdout, answer.stdout + answer.stderr
