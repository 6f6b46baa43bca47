"""Tests the commands that import lazily, each in a new Python. A warm process has all modules."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing

import pytest
from rucio.common.config import get_config

from tests.support.nodes import Federation
from tests.support.web import storage_site
from tests.support.web.storage_site import SCOPE

pytestmark = pytest.mark.skipif(sys.version_info < (3, 15), reason="lazy imports came with Python 3.15")

PROGRAM = """
import atexit, sys
from nsync.cli.main import main
atexit.register(lambda: print(sys.get_lazy_imports(), *sys.modules))
main()
"""


def run(environment, *arguments):
    """Returns what a command prints, its mode of imports, and the modules that it has loaded."""
    done = subprocess.run([sys.executable, "-c", PROGRAM, *arguments], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    *lines, last = done.stdout.splitlines()
    mode, *modules = last.split()
    return "\n".join(lines), mode, set(modules)


@pytest.fixture
def user(template_database, tmp_path, monkeypatch):
    """Provides the environment of a user, whose server has the record `run`."""
    with storage_site.running(template_database, tmp_path, monkeypatch) as site:
        site.log_in(storage_site.SESSION)
        site.atlas.publish_dataset(SCOPE, "run", files=1)
        site.atlas.work()
        with (tmp_path / "rucio.cfg").open("w") as file:
            get_config().write(file)
        yield {**os.environ, "RUCIO_CONFIG": file.name, "XDG_CACHE_HOME": str(tmp_path)}


@pytest.fixture
def operator(template_database, tmp_path):
    """Provides the environment of an operator, whose instance has the record `run`."""
    with closing(Federation(template_database, tmp_path, ["atlas"])) as federation:
        site = federation.site("atlas", ["atlas"])
        site.add_scope("atlas")
        site.publish_dataset("atlas", "run", files=1)
        site.work()
        yield site.environment()


def test_the_commands_of_readers_load_no_library_for_logins_by_ssh(user):
    member = f"--from={get_config()['client']['rucio_host']}"
    for command in (["query", member], ["cite", member], ["files", "--scheme=nsync"]):
        printed, mode, modules = run(user, *command, f"{SCOPE}:run*")
        assert f"{SCOPE}:run" in printed
        assert (mode, "paramiko.transport" in modules) == ("all", False)


def test_of_the_commands_about_dids_only_the_list_is_lazy(operator):
    printed, mode, _ = run(operator, "did", "list")
    assert (printed.split()[:3], mode) == (["atlas:run", "dataset", "public"], "all")
    assert run(operator, "did", "withdraw", "--help")[1] == "normal"
