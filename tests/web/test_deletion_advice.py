"""Tests the steps of a refused deletion with the real commands, server and storage (R7.22)."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest
from rucio.client import Client
from rucio.common.config import get_config

from nsync.core.namespace.keys import Did
from tests.support import cli, nodes
from tests.support.bridge.deleting import advice_in, delete, withdraw
from tests.support.bridge.taking_back import publish
from tests.support.programs import forked_command
from tests.support.scenarios import daemons
from tests.support.web.storage_site import described
from tests.support.web.uploaded_records import RSE, SCOPE, run, site

__all__ = ["site"]  # a fixture
pytestmark = [pytest.mark.postgres, pytest.mark.filterwarnings("ignore:Unverified HTTPS request")]

MEMBERS = {"a.root": b"events", "raw/b.root": b"more events", "secret.txt": b"a password"}


def test_the_steps_take_a_secret_out_of_a_public_archive_and_keep_the_other_members(site, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ZipFile("bundle.zip", "w") as archive:
        for name, content in MEMBERS.items():
            archive.writestr(name, content)
    assert run(f"{SCOPE}:d", "bundle.zip").exit_code == 0
    Client().add_files_to_archive(
        SCOPE, "bundle.zip", [{**described(*file), "scope": SCOPE} for file in MEMBERS.items()]
    )
    publish(site.atlas, Did(SCOPE, "record"), [Did(SCOPE, "bundle.zip")])
    Client().add_replication_rule([{"scope": SCOPE, "name": "record"}], 1, f"({RSE})")
    site.atlas.work()
    with Path("client.cfg").open("w") as file:
        get_config().write(file)

    for step in advice_in(delete(site.atlas, f"{SCOPE}:secret.txt").stderr):
        program, *words = shlex.split(step)
        if program == "rucio":
            here = [sys.executable, "-c", forked_command.PROGRAM, str(tmp_path)]
            done = nodes.run([*here, *nodes.installed(["rucio", "--config", "client.cfg", *words])], dict(os.environ))
            assert done.returncode == 0, (step, done.stderr)
        elif program == "rm":
            subprocess.run([program, *words], check=True)
        elif "withdraw" in words:
            daemons.judge_evaluator(site.atlas)
            assert (done := withdraw(site.atlas, "--yes", *words[2:])).returncode == 0, done.stderr
        else:
            assert (done := cli.run(*words)).returncode == 0, (step, done.stderr)
    assert [file.name for file in daemons.reaper(site.atlas)] == ["bundle.zip"]
    assert site.download("record") == {"a.root": b"events", "b.root": b"more events"}
    assert "secret.txt" not in site.atlas.names(SCOPE)
