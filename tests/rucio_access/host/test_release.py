"""Tests what nsync says and does by the release of Rucio, where no database is needed."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from types import FunctionType
from typing import Any, Optional

import pytest
import rucio

from nsync.rucio_access.host import assumptions, release
from nsync.web import server
from tests.support.bridge.kept_copies import found
from tests.support.databases.instances import Instance
from tests.support.documentation import ROOT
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
    lines = nsync(
        tmp_path, tmp_path, "doctor", "--verbose", more=f"[metadata]\nplugins = {plugins}\n"
    ).stdout.splitlines()
    assert {f"ok      rucio: release {release.installed()}", "ok      rucio packages"} <= set(lines)
    (note,) = (line for line in lines if "metadata plugins" in line)
    assert note.startswith("note ")
    assert "site_policy.meta.Catalogue" in note
    assert "JSONDidMeta" not in note


def test_doctor_names_what_differs_in_a_newer_release(tmp_path: Path) -> None:
    """The installed release gets another number, loses a private function, and gains a key."""
    shutil.copytree(Path(rucio.__file__).parent, tmp_path / "rucio")
    for file, old, new in [
        ("vcsversion.py", release.installed(), "99.0.0rc1"),
        ("core/opendata.py", "_generate_download_urls", "_make_urls"),
        ("db/sqla/models.py", "name='VP_FK'", "name='VP_FK', ondelete='SET NULL'"),
    ]:
        path = tmp_path / "rucio" / file
        path.write_text(path.read_text().replace(old, new))
    (result,) = (one for one in json.loads(nsync(tmp_path, tmp_path, "doctor", "--json").stdout) if "release" in one)
    assert (result["release"], result["is_note"], result["codes"]) == ("99.0.0rc1", True, ["untested-rucio"])
    assert "rucio.core.opendata:_generate_download_urls does not exist" in result["problem"]
    assert "gained the foreign key (scope, name) to dids, ON DELETE SET NULL" in result["problem"]


def test_status_has_a_note_beside_a_newer_release(federation: list[Instance], monkeypatch: pytest.MonkeyPatch) -> None:
    assert "untested-rucio" not in found(federation[0], federation)
    monkeypatch.setattr(release, "installed", lambda: "99.0.0")
    assert "99.0.0" in found(federation[0], federation)["untested-rucio"]


def check_assumptions(**environment: str) -> None:
    command = [sys.executable, "-m", "tools.assumptions", "--check"]
    done = subprocess.run(command, cwd=ROOT, env={**os.environ, **environment}, capture_output=True, text=True)
    assert done.returncode == 0, f"{done.stdout}{done.stderr}\nRead why, and run: python -m tools.assumptions"


def test_the_installed_release_is_as_nsync_assumes() -> None:
    check_assumptions()


@pytest.mark.installation
@pytest.mark.parametrize("tested", release.TESTED)
def test_each_tested_release_is_as_nsync_assumes(tested: str) -> None:
    check_assumptions(PYTHONPATH=str(rucio_releases.installed(tested)))


def test_the_assumptions_have_each_function_that_the_server_replaces() -> None:
    server.blueprint()
    modules = [module for name, module in list(sys.modules.items()) if name.startswith("rucio.")]
    values = [value for module in modules for value in vars(module).values() if isinstance(value, FunctionType)]
    wrapped = {f"{value.__module__}:{value.__name__}" for value in values if hasattr(value, "_nsync_wrapper")}
    assert len(wrapped) > 10
    assert wrapped - assumptions.stored().keys() <= {
        "rucio.core.replica:list_replicas"
    }  # it is listed where it is used


@pytest.mark.installation
@pytest.mark.parametrize("old", ["35.9.2", "37.7.1"])
@pytest.mark.parametrize("command", ["doctor", "status", "serve", "bridge install", "init --url https://localhost"])
def test_a_release_without_open_data_is_refused(old: str, command: str, tmp_path: Path) -> None:
    done = nsync(tmp_path, rucio_releases.installed(old), *command.split())
    assert done.returncode == 1
    assert f"Rucio {old} is installed" in done.stderr
    assert "38 or later" in done.stderr


@pytest.mark.installation
@pytest.mark.parametrize("installed", release.TESTED)
def test_the_commands_in_messages_exist_in_each_release(installed: str) -> None:
    program = """
import rucio.cli.account, rucio.cli.did, rucio.cli.rse
from nsync.rucio_access.host.release import set_command
for subject in ("rse attribute", "rse distance", "account limit", "account attribute", "did metadata"):
    for command in (set_command(subject), set_command(subject, unset=True)):
        _, noun, group, verb = command.split()
        assert verb in getattr(getattr(rucio.cli, noun), noun).commands[group].commands, command
"""
    environment = {**os.environ, "PYTHONPATH": str(rucio_releases.installed(installed))}
    subprocess.run([sys.executable, "-c", program], env=environment, check=True)


@pytest.mark.parametrize(
    ("installed", "to_set", "to_unset", "to_give"),
    [
        ("39.4.2", "add", "remove", "in the table scopes, as this Rucio has no command for it"),
        ("40.4.2", "add", "remove", "'rucio scope update --account nsync-cms cms'"),
        ("41.5.1", "set", "unset", "'rucio scope update --account nsync-cms cms'"),
    ],
)
def test_messages_get_the_commands_of_the_installed_release(
    installed: str, to_set: str, to_unset: str, to_give: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(release, "installed", lambda: installed)
    assert release.set_command("rse attribute") == f"rucio rse attribute {to_set}"
    assert release.set_command("did metadata", unset=True) == f"rucio did metadata {to_unset}"
    assert release.how_to_give_scope("cms", "nsync-cms") == to_give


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
