"""Tests what nsync says and does by the release of Rucio, where no database is needed."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, Optional

import pytest
import rucio

from nsync.rucio_access.host import release
from tests.support.programs import rucio_releases


def nsync(tmp_path: Path, folder: Optional[Path], *arguments: str, more: str = "") -> subprocess.CompletedProcess[str]:
    """Runs a command beside an empty database, with the packages in `folder`."""
    config = tmp_path / "rucio.cfg"
    sections = f"[common]\n[policy]\n[cache]\nurl = {tmp_path}/none\n[database]\ndefault = sqlite+nsync://\n{more}"
    config.write_text(sections)
    environment = {**os.environ, "RUCIO_CONFIG": str(config), **({"PYTHONPATH": str(folder)} if folder else {})}
    done = subprocess.run([sys.executable, "-m", "nsync", *arguments], env=environment, capture_output=True, text=True)
    assert "Traceback" not in done.stderr, done.stderr
    return done


def test_doctor_says_the_release_and_names_plugins_that_are_not_shared(tmp_path: Path) -> None:
    plugins = "rucio.core.did_meta_plugins.json_meta.JSONDidMeta,site_policy.meta.Catalogue"
    (tmp_path / "site_policy").mkdir()
    (tmp_path / "site_policy" / "meta.py").write_text("class Catalogue: pass\n")
    lines = nsync(tmp_path, tmp_path, "doctor", more=f"[metadata]\nplugins = {plugins}\n").stdout.splitlines()
    assert {f"ok      rucio: release {release.installed()}", "ok      rucio packages"} <= set(lines)
    (note,) = (line for line in lines if "metadata plugins" in line)
    assert note.startswith("note ")
    assert "site_policy.meta.Catalogue" in note
    assert "JSONDidMeta" not in note


def test_a_newer_release_gets_a_note(tmp_path: Path) -> None:
    """There is none yet, so the present one gets another number."""
    shutil.copytree(Path(rucio.__file__).parent, tmp_path / "rucio")
    version = tmp_path / "rucio" / "vcsversion.py"
    version.write_text(version.read_text().replace(release.installed(), "42.0.0rc1"))
    (found,) = (one for one in json.loads(nsync(tmp_path, tmp_path, "doctor", "--json").stdout) if "release" in one)
    assert found["release"] == "42.0.0rc1"
    assert found["is_note"]
    assert "is newer than" in found["problem"]


@pytest.mark.installation
@pytest.mark.parametrize("old", ["35.9.2", "37.7.1"])
@pytest.mark.parametrize("command", ["doctor", "status", "serve", "bridge install", "init --url https://localhost"])
def test_a_release_without_open_data_is_refused(old: str, command: str, tmp_path: Path) -> None:
    done = nsync(tmp_path, rucio_releases.installed(old), *command.split())
    assert done.returncode == 1
    assert f"Rucio {old} is installed" in done.stderr
    assert "38 or later" in done.stderr


@pytest.mark.installation
@pytest.mark.parametrize("installed", release.TESTED[:-1])
def test_the_commands_in_messages_exist_in_each_release(installed: str) -> None:
    program = """
import rucio.cli.account, rucio.cli.rse
from nsync.rucio_access.host.release import adapt_commands
for text in ("rucio rse attribute set", "rucio account limit set", "rucio account attribute unset"):
    _, noun, group, verb = adapt_commands(text).split()
    assert verb in getattr(getattr(rucio.cli, noun), group).commands, text
"""
    environment = {**os.environ, "PYTHONPATH": str(rucio_releases.installed(installed))}
    subprocess.run([sys.executable, "-c", program], env=environment, check=True)


@pytest.mark.parametrize(
    ("host", "client", "stored", "shown"),
    [
        ("41.5.1", "41.5.1", [0, 1, None], [0, 1, None]),
        ("41.5.1", "38.6.4", [0, 1, None], [1, 2, None]),
        ("41.5.1", "38.6.4", [3, 1, None], [3, 1, None]),
        ("38.6.4", "41.5.1", [0, 1, None], [None, 1, None]),
        ("38.6.4", "38.6.4", [0, 1, None], [None, 1, None]),
    ],
)
def test_a_client_reads_priorities_as_the_host_means_them(
    host: str, client: str, stored: list[Optional[int]], shown: list[Optional[int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    def settings(priorities: list[Optional[int]]) -> dict[str, Any]:
        return {"rse": "DISK", "protocols": [{"domains": {"wan": {"read": one}}} for one in priorities]}

    monkeypatch.setattr(release, "installed", lambda: host)
    given = settings(stored)
    assert release.for_client(given, f"rucio-clients/{client}") == settings(shown)
    assert given == settings(stored)
