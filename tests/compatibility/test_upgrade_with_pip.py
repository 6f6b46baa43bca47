"""Upgrades a running federation by the steps of the manual, one member after the other.

Each member has its own virtual environment. The released code writes all configuration and data.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from importlib.metadata import version

import pytest

import nsync
from nsync.testbed import layout
from nsync.testbed.instance import client_environment, server_environment
from nsync.testbed.programs import postgresql
from tests.support import nodes, released
from tests.support.follower.member import Federation
from tests.support.preservation.world import Dataset, World
from tests.support.programs import mariadb, venvs
from tests.support.sidecars import Sidecar
from tests.support.testbeds import open_directory, rucio, running
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.installation, pytest.mark.postgres, pytest.mark.timeout(1800)]

BEFORE_HEIRS, WITH_HEIRS = "7a2bc27c", "04876da1"
SERVICES = ("node", "server", "daemons")

SUPERVISOR = """
import sys
from pathlib import Path

source, directory, members = Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3])
sys.path.insert(0, str(source / "src"))
from nsync.testbed import process, supervisor

def spawn(instance, role, log, command, environment):
    python = directory / instance / "bin/python"
    return process.spawn(instance, role, log, [python, *command[1:]], environment)

supervisor.spawn = spawn
supervisor.run(directory / "testbed", supervisor.Plan(members, "postgresql"), {}, True, print, daemons=True)
"""


def install_present(programs):
    """Runs the manual's command in the virtual environment that has these programs."""
    manual = (venvs.ROOT / "docs/operator/installing.md").read_text()
    install = re.search(r"pip install '[^`\n]*", manual)[0]
    venvs.run("env", f"PATH={programs}:{os.environ['PATH']}", "sh", "-c", install)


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
        self.kill(at, "node")
        at.log("node").rename(at.log("released-node"))
        self.back_up(at)
        install_present(self.programs(at))
        assert nsync.__version__ in self.operate(at, "--version")
        self.operate(at, "bridge", "install")
        self.kill(at, "server", "daemons")
        self.start(at, *SERVICES)

    def wait_for_success(self, at, *arguments):
        self.wait(lambda: self.type(at, *arguments).returncode == 0, lambda: self.type(at, *arguments).stdout)


class InstalledHeir(Sidecar):
    """Takes over an ended member for cms, with the nsync that was installed for that member."""

    def __init__(self, world, ended):
        postgresql.make_database(world.bed.postgresql, "heir")
        super().__init__(world.bed.directory, f"{ended.name}-heir", postgresql.url(world.bed.postgresql, "heir"))
        self.world, self.ended, self.programs = world, ended, world.programs(ended)

    def type(self, *arguments):
        return nodes.run([str(self.programs / "nsync"), *arguments], self.environment(), starts_warm=False)

    def says(self, *arguments):
        done = self.type(*arguments)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def serve(self):
        log = self.home / f"{len(self.processes)}.log"
        command = [str(self.programs / "nsync"), "serve"]
        self.processes.append(nodes.Process(command, log, self.environment(), self.url, starts_warm=False))

    def take_over(self):
        """Follows docs/operator/ending.md."""
        world, cms, name, root = self.world, self.world.cms, self.ended.name, str(self.home / "root.key")
        signing = ("--root", root, "--yes")
        world.operate(cms, "charter", "keygen", root)
        world.operate(cms, "charter", "roots", name, *signing)
        for voter in (world.atlas, world.belle2):
            world.wait(lambda voter=voter: world.ask(voter, "approve")[1])
            world.operate(voter, "approve", name, "--yes")
        world.wait(lambda: "heir cms" in world.operate(cms, "charter", "show"))
        self.says("join", world.ask(cms, "invite")[1]["invitation"], *self.as_heir, *signing)
        self.serve()
        world.wait(lambda: self.shows(f"{name}.open"), self.said)
        self.says("charter", "retire", name, "--storage-gone", "--curator", "cms", *signing)

    def upgrade(self):
        self.stop()
        install_present(self.programs)
        assert nsync.__version__ in self.says("--version")
        self.says("bridge", "install")
        self.serve()


@contextmanager
def released_federation(commit, members=3):
    source = released.source(commit)
    with open_directory() as directory:
        for name in layout.NAMES[:members]:
            venvs.fresh(sys.executable, directory / name, f"{source}[testbed]", f"rucio=={version('rucio')}")
        bed = directory / "testbed"
        with subprocess.Popen([sys.executable, "-c", SUPERVISOR, source, directory, str(members)]) as supervisor:

            def is_ready():
                assert supervisor.poll() is None
                return layout.exists(bed) and (run := layout.load(bed).run) and run.ready

            try:
                wait_until(is_ready, str, 600)
                with closing(Installed(layout.load(bed))) as world:
                    assert released.RELEASES[commit] in world.operate(world.atlas, "--version")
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


class Holdings:
    """Fills a federation with an imported Rucio, an imported record, mirrors and a withdrawal."""

    def __init__(self, world, archive):
        atlas, cms, belle2 = world.instances
        self.world, self.archive = world, archive
        self.import_archive()
        world.wait_for_content(archive)
        self.mirrored = world.publish(atlas, 25)
        self.record = world.import_record(atlas, self.mirrored.scope)
        world.mirror(cms, "all", "--scope", self.mirrored.scope)
        self.wait_for_copies()
        world.operate(cms, "verify", self.mirrored.did)
        self.mistake = world.mirrored(2, belle2)
        world.operate(atlas, "did", "withdraw", self.mistake.did)
        world.set_state(self.mistake, "suspended")
        world.wait(lambda: self.mistake.scope in world.type(belle2, "did", "kept").stdout)
        world.rest()
        self.public = [archive, self.mirrored, self.record]

    def import_archive(self):
        source = self.archive.home
        world = self.world
        world.operate(world.belle2, "import", "rucio", source.server_url, "--client-config", source.client_config)

    def wait_for_copies(self):
        for data in (self.mirrored, self.record):
            self.world.wait_for_copies(data, self.world.atlas, self.world.cms)

    def rows(self):
        return [self.world.rows(at, data) for at in self.world.instances for data in (*self.public, self.mistake)]

    def upgrade_in_turn(self, after_each=lambda: None):
        """Upgrades each member. New data arrive and are mirrored after each, and the old stay."""
        world, before = self.world, self.rows()
        atlas, cms, belle2 = world.instances
        for member in (cms, atlas, belle2):
            world.upgrade(member)
            world.publish(member, 1)
            world.wait_for_copies(world.publish(atlas, 1, self.mirrored.scope), atlas, cms)
            after_each()
            assert self.rows() == before

        world.import_folder(self.record)
        self.import_archive()
        self.wait_for_copies()
        assert self.rows() == before

    def assert_whole(self, downloads):
        world, mirrored, mistake = self.world, self.mirrored, self.mistake
        atlas, cms, belle2 = world.instances
        assert mistake.did in world.type(atlas, "did", "withdrawn").stdout
        world.wait(lambda: "withdrawn-copy" in world.type(belle2, "status", "--json").stdout)
        assert mistake.is_whole(belle2)
        assert world.rows(cms, mistake) == []

        mirrored.damage(atlas, next(iter(mirrored.files)))
        world.type(atlas, "verify", "--read", mirrored.did)
        world.wait(lambda: mirrored.is_whole(atlas))
        world.rest()
        world.operate(atlas, "verify", "--read", mirrored.did)

        for at in world.instances:
            for data in self.public:
                assert world.download(at, data, downloads / at.name) == data.files
            assert self.record.did in world.operate(at, "query", "--from", at.server_url, "--text", self.record.name)
            world.wait_for_success(at, "diff")
            assert "Traceback" not in at.log("node").read_text()
        assert len({str(world.ask(at, "charter", "show")[1]["anchor"]) for at in world.instances}) == 1
        for at in (atlas, cms):
            world.wait_for_success(at, "doctor")
            world.wait_for_success(at, "status")
        assert [problem["code"] for problem in world.ask(belle2, "status")[1]["problems"]] == ["withdrawn-copy"]


class Grantees:
    """Lets cms and belle2 write in a scope of atlas. One is upgraded before it, and one after."""

    def __init__(self, world):
        self.world, self.sites = world, (world.cms, world.belle2)
        self.of_home, self.written = world.publish(world.atlas, 1), []
        for at in self.sites:
            world.operate(world.atlas, "grant", "add", at.name, self.of_home.scope, "write", "publish")
            world.wait_for_success(at, "grant", "test", at.name, self.of_home.did, "publish")

    def write(self):
        """Each publishes a dataset, and names it in a column of the home's. All get both."""
        world = self.world
        latest = [world.publish(at, 1, self.of_home.scope) for at in self.sites]
        for data, column in zip(latest, ("campaign", "project")):
            rucio(data.home, "did", "metadata", "set", self.of_home.did, "--key", column, "--value", data.name)
        sql = f"SELECT campaign, project FROM dids WHERE name = '{self.of_home.name}'"
        names = tuple(data.name for data in latest)
        world.wait(lambda: all(world.query(at, sql) == [names] for at in world.instances))
        self.written += latest

    def assert_whole(self, downloads):
        for data in self.written:
            self.world.wait_for_content(data)
            assert self.world.download(self.world.atlas, data, downloads) == data.files


class CorrectedValues:
    """Has two personal values that the released code has signed and corrected: one in a document of
    the home, and one in a JSON key that a grantee has set."""

    OF_HOME, OF_GRANTEE, RIGHT = "zq7person", "zq7visitor", "desk"

    def __init__(self, world, data, site, sidecar_url):
        self.world, self.data, self.site = world, data, site
        self.databases = {**{at.name: at.database_url for at in world.instances}, "ska": sidecar_url}

    def state(self, of_home, of_grantee):
        """Sets both values, and waits until the members have them."""
        world, did = self.world, self.data.did
        rucio(world.atlas, "opendata", "did", "update", "--meta", json.dumps({"title": of_home}), did)
        rucio(world.cms, "did", "metadata", "set", did, "--key", "contact", "--value", of_grantee)
        world.wait(lambda: self.shown() == {(of_home, of_grantee)}, self.shown)

    def shown(self):
        tables = "dids_opendata_meta d JOIN did_meta m USING (scope, name)"
        sql = f"SELECT d.meta ->> 'title', m.meta ->> 'contact' FROM {tables} WHERE name = '{self.data.name}'"
        return {next(iter(self.world.query(at, sql)), None) for at in self.world.instances}

    def followed(self):
        """Returns both values, as the client of the follower's Rucio gets them."""
        named = {"scope": self.data.scope, "name": self.data.name}
        document = self.site.ska.client("get_opendata_did", **named, include_metadata=True)["meta"]
        return document["title"], self.site.ska.client("get_metadata", **named, plugin="JSON")["contact"]

    def holders(self):
        """Returns the members and old values that a dump of a database has, as text or as bytes."""
        found = set()
        for name, url in self.databases.items():
            command = [postgresql.find_binaries() / "pg_dump", "--dbname", re.sub(r"\+\w+:", ":", url, count=1)]
            dump = subprocess.run(command, check=True, capture_output=True, text=True).stdout
            found |= {
                (name, one) for one in (self.OF_HOME, self.OF_GRANTEE) if one in dump or one.encode().hex() in dump
            }
        return found

    def redact(self):
        """Follows docs/operator/personal_data.md."""
        world, did = self.world, self.data.did
        assert len(self.holders()) == 2 * len(self.databases)
        world.wait_for_success(world.atlas, "did", "redact", did, "--yes")
        for voter in (world.cms, world.belle2):
            world.wait_for_success(voter, "approve", "atlas", "--yes")

        def states():
            instances = world.ask(world.atlas, "did", "status", did)[1]["redaction"]["instances"]
            return {name: one["state"] for name, one in instances.items()}

        world.wait(lambda: states() == dict.fromkeys(self.databases, "done"), states)
        assert self.holders() == set()
        assert self.shown() == {(self.RIGHT, self.RIGHT)}


def test_a_federation_with_mirrors_imports_and_a_withdrawal_stays_whole(archive, tmp_path):
    with released_federation(BEFORE_HEIRS) as world:
        holdings = Holdings(world, archive)
        holdings.upgrade_in_turn()
        for at in world.instances:  # the manual's steps for a release before 0.4.0
            world.operate(at, "bridge", "audit")
        world.operate(world.atlas, "did", "withdraw", holdings.mistake.did)
        holdings.assert_whole(tmp_path)


def test_a_federation_that_also_has_an_heir_stays_whole(archive, tmp_path):
    with released_federation(WITH_HEIRS, members=4) as world:
        cms, ended = world.cms, world.bed.instances[3]
        legacy, faulty = (world.publish(ended, 2, f"{ended.name}.open") for _ in range(2))
        world.mirror(cms, "legacy", "--scope", legacy.scope)
        for data in (legacy, faulty):
            world.wait_for_copies(data, ended, cms)
        world.kill(ended, *SERVICES, "storage")

        heir = InstalledHeir(world, ended)
        try:
            heir.take_over()
            for data in (legacy, faulty):
                world.wait_for_copies(data, cms)
            holdings = Holdings(world, archive)
            holdings.public.append(legacy)
            holdings.upgrade_in_turn()
            heir.upgrade()

            rucio(cms, "opendata", "did", "update", faulty.did, "--state", "suspended")
            world.wait_for_content(faulty, is_public=False)
            rucio(cms, "opendata", "did", "update", faulty.did, "--state", "public")
            world.wait_for_content(faulty)
            world.mirror(world.atlas, "legacy", legacy.did)
            world.wait_for_copies(legacy, world.atlas, cms)
            holdings.assert_whole(tmp_path)
            for command in ("diff", "doctor", "status"):
                world.wait(lambda c=command: heir.type(c).returncode == 0, lambda c=command: heir.type(c).stdout)
            assert "Traceback" not in heir.said()
        finally:
            heir.stop()


@pytest.mark.parametrize("commit", list(released.RELEASES)[4:])  # from 0.5.0, which has the follower
def test_a_federation_with_grantees_a_sidecar_and_a_follower_stays_whole(commit, archive, postgres_server, tmp_path):
    with released_federation(commit) as world, ExitStack() as stack:
        directory, packages = world.bed.directory.parent, (f"rucio=={version('rucio')}", "psycopg[binary]", "pymysql")
        programs = venvs.fresh(sys.executable, tmp_path / "venv", str(released.source(commit)), *packages).parent
        sidecar_url = stack.enter_context(postgres_server.database())
        site_url = stack.enter_context(stack.enter_context(mariadb.serve()).database("ska"))
        site = Federation(stack, directory, world.atlas, sidecar_url, site_url, str(programs / "nsync"))
        assert released.RELEASES[commit] in site.type("--version").stdout
        site.add_disk()
        site.publish_at_ska("sky", b"radio waves")
        site.join(world.operate, [world.cms])
        assert site.imported() == {"ska.open:sky": "created"}

        def follow():
            command = [str(programs / "rucio-nsync-follow"), "--run-once", "--json"]
            return nodes.run(command, site.ska.environment, starts_warm=False)

        def public_at_ska():
            listed = site.ska.client("list_opendata_dids", state="PUBLIC")["dids"]
            return {f"{did['scope']}:{did['name']}" for did in listed}

        def wait_until_followed(*hidden):
            public = {"open:sky", *(data.did for data in (*world.datasets, *holdings.public) if data not in hidden)}
            world.wait(
                lambda: follow().returncode == 0 and public_at_ska() == public,
                lambda: (follow(), public_at_ska(), public),
            )

        holdings = Holdings(world, archive)
        grantees = Grantees(world)
        grantees.write()
        values = CorrectedValues(world, grantees.of_home, site, sidecar_url)
        for stated in ((values.OF_HOME, values.OF_GRANTEE), (values.RIGHT, values.RIGHT)):
            values.state(*stated)
            wait_until_followed(holdings.mistake)
            world.wait(lambda stated=stated: follow().returncode == 0 and values.followed() == stated, values.followed)
        holdings.upgrade_in_turn(after_each=grantees.write)
        wait_until_followed(holdings.mistake)

        site.node.stop()
        install_present(programs)
        assert nsync.__version__ in site.type("--version").stdout
        assert site.type("bridge", "install").returncode == 0
        site.serve("upgraded-node")
        assert site.imported() == {}
        values.redact()
        later = world.publish(world.cms, 1)
        wait_until_followed(holdings.mistake)
        world.set_state(later, "suspended")
        wait_until_followed(holdings.mistake, later)

        assert json.loads(follow().stdout)["misfits"] == []
        assert values.followed() == (values.RIGHT, values.RIGHT)
        assert sorted(site.downloaded(site.user, holdings.mirrored.did)) == sorted(holdings.mirrored.files.values())
        assert site.downloaded(client_environment(world.cms), "ska.open:sky") == [b"radio waves"]
        grantees.assert_whole(tmp_path / "granted")
        holdings.assert_whole(tmp_path)
        for command in ("diff", "status"):
            world.wait(lambda c=command: site.type(c).returncode == 0, lambda c=command: site.type(c).stdout)
