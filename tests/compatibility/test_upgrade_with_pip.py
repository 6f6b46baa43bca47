"""Upgrades a running federation by the steps of the manual, one member after the other.

Each member has its own virtual environment. The released code writes all configuration and data.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import closing, contextmanager
from importlib.metadata import version

import pytest

import nsync
from nsync.testbed import layout
from nsync.testbed.instance import server_environment
from tests.support import released
from tests.support.preservation.world import Dataset, World
from tests.support.programs import venvs
from tests.support.testbeds import open_directory, rucio, running
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.installation, pytest.mark.postgres, pytest.mark.timeout(1800)]

COMMIT = "7a2bc27c"
SERVICES = ("node", "server", "daemons")

SUPERVISOR = """
import sys
from pathlib import Path

source, directory = map(Path, sys.argv[1:])
sys.path.insert(0, str(source / "src"))
from nsync.testbed import process, supervisor

def spawn(instance, role, log, command, environment):
    python = directory / instance / "bin/python"
    return process.spawn(instance, role, log, [python, *command[1:]], environment)

supervisor.spawn = spawn
supervisor.run(directory / "testbed", supervisor.Plan(3, "postgresql"), {}, True, print, daemons=True)
"""


class Installed(World):
    """Runs each operator's commands with the nsync that pip has installed for that member."""

    def programs(self, at):
        return self.bed.directory.parent / at.name / "bin"

    def type(self, at, *arguments):
        command = [self.programs(at) / "nsync", *arguments]
        done = subprocess.run(command, env=server_environment(at), cwd=at.home, capture_output=True, text=True)
        assert "Traceback" not in done.stderr, done.stderr
        return done

    def upgrade(self, at):
        manual = (venvs.ROOT / "docs/operator/upgrading.md").read_text()
        install = re.search(r"pip install '[^`\n]*", manual)[0]
        self.kill(at, "node")
        at.log("node").rename(at.log("released-node"))
        self.back_up(at)
        venvs.run("env", f"PATH={self.programs(at)}:{os.environ['PATH']}", "sh", "-c", install)
        assert nsync.__version__ in self.operate(at, "--version")
        self.operate(at, "bridge", "install")
        self.kill(at, "server", "daemons")
        self.start(at, *SERVICES)
        self.operate(at, "bridge", "audit")

    def wait_for_success(self, at, *arguments):
        self.wait(lambda: self.type(at, *arguments).returncode == 0, lambda: self.type(at, *arguments).stdout)


@contextmanager
def released_federation():
    source = released.source(COMMIT)
    with open_directory() as directory:
        for name in layout.NAMES[:3]:
            venvs.fresh(sys.executable, directory / name, f"{source}[testbed]", f"rucio=={version('rucio')}")
        bed = directory / "testbed"
        with subprocess.Popen([sys.executable, "-c", SUPERVISOR, source, directory]) as supervisor:

            def is_ready():
                assert supervisor.poll() is None
                return layout.exists(bed) and (run := layout.load(bed).run) and run.ready

            try:
                wait_until(is_ready, str, 600)
                with closing(Installed(layout.load(bed))) as world:
                    yield world
            finally:
                supervisor.terminate()


@pytest.fixture
def archive():
    """Provides a Rucio that is not a member, with one public dataset."""
    with (
        open_directory() as directory,
        running(layout.plan(directory / "testbed", 1, "postgresql", "https"), with_nodes=False) as bed,
    ):
        (source,) = bed.instances
        data = Dataset(source, "belle2.archive", "run1", {"old.root": b"events"})
        (directory / "old.root").write_bytes(data.files["old.root"])
        rucio(source, "scope", "add", data.scope, "--account", "root")
        rucio(source, "did", "add", "--type", "dataset", data.did)
        rucio(source, "upload", "--rse=CERN-PROD_DATADISK", f"--scope={data.scope}", f"{directory}/old.root", data.did)
        rucio(source, "did", "update", "--close", data.did)
        rucio(source, "opendata", "did", "add", data.did)
        rucio(source, "opendata", "did", "update", "--state", "public", data.did)
        yield data


def test_a_federation_with_mirrors_imports_and_a_withdrawal_stays_whole(archive, tmp_path):
    import_archive = ("import", "rucio", archive.home.server_url, "--client-config", archive.home.client_config)
    with released_federation() as world:
        atlas, cms, belle2 = world.instances
        assert released.RELEASES[COMMIT] in world.operate(atlas, "--version")
        world.operate(belle2, *import_archive)
        world.wait_for_content(archive)
        mirrored = world.publish(atlas, 25)
        record = world.import_record(atlas, mirrored.scope)
        world.mirror(cms, "all", "--scope", mirrored.scope)
        world.wait_for_copies(mirrored, atlas, cms)
        world.wait_for_copies(record, atlas, cms)
        world.operate(cms, "verify", mirrored.did)
        mistake = world.mirrored(2, belle2)
        world.operate(atlas, "did", "withdraw", mistake.did)
        world.set_state(mistake, "suspended")
        world.wait(lambda: mistake.scope in world.type(belle2, "did", "kept").stdout)
        world.rest()

        def rows():
            return [world.rows(at, data) for at in world.instances for data in (archive, mirrored, record, mistake)]

        before = rows()
        for member in (cms, atlas, belle2):
            world.upgrade(member)
            world.publish(member, 1)
            world.wait_for_copies(world.publish(atlas, 1, mirrored.scope), atlas, cms)
            assert rows() == before

        world.import_folder(record)
        world.operate(belle2, *import_archive)
        for data in (mirrored, record):
            world.wait_for_copies(data, atlas, cms)
        assert rows() == before

        assert mistake.did in world.type(atlas, "did", "withdrawn").stdout
        world.operate(atlas, "did", "withdraw", mistake.did)
        world.wait(lambda: "withdrawn-copy" in world.type(belle2, "status", "--json").stdout)
        assert mistake.is_whole(belle2) and world.rows(cms, mistake) == []

        file = next(iter(mirrored.files))
        mirrored.damage(atlas, file)
        world.type(atlas, "verify", "--read", mirrored.did)
        world.wait(lambda: mirrored.is_whole(atlas))
        world.rest()
        world.operate(atlas, "verify", "--read", mirrored.did)

        for at in world.instances:
            for data in (archive, mirrored, record):
                assert world.download(at, data, tmp_path / at.name) == data.files
            assert record.did in world.operate(at, "query", "--from", at.server_url, "--text", record.name)
            world.wait_for_success(at, "diff")
            assert "Traceback" not in at.log("node").read_text()
        assert len({str(world.ask(at, "charter", "show")[1]["anchor"]) for at in world.instances}) == 1
        for at in (atlas, cms):
            world.wait_for_success(at, "doctor")
            world.wait_for_success(at, "status")
        assert [problem["code"] for problem in world.ask(belle2, "status")[1]["problems"]] == ["withdrawn-copy"]
