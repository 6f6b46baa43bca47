"""Upgrades a running federation by the steps of the manual, one member after the other.

Each member has its own virtual environment. The released code writes all configuration and data.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager, suppress
from importlib.metadata import version

import pytest
import zstandard
from packaging.version import Version
from sqlalchemy import NullPool, create_engine, inspect

import nsync
from nsync.testbed import layout
from nsync.testbed.instance import client_environment, server_environment
from nsync.testbed.programs import postgresql
from nsync.testbed.site import lent_rse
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
MEMBERS = ("atlas", "cms", "belle2", "ska")

SUPERVISOR = """
import sys
from pathlib import Path

import psutil

source, directory, members = Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3])
sys.path.insert(0, str(source / "src"))
from nsync.testbed import process, supervisor

def spawn(instance, role, log, command, environment):
    python = directory / instance / "bin/python"
    return process.spawn(instance, role, log, [python, *command[1:]], environment)

def since_boot(cls, pid):  # releases before 0.6.0 note the time of day, which the present tests cannot read
    return cls(pid, psutil.Process(pid).create_time() - psutil.boot_time())

process.ProcessId.of = classmethod(since_boot)
supervisor.spawn = spawn
supervisor.run(directory / "testbed", supervisor.Plan(members, "postgresql"), {}, True, print, daemons=True)
"""


@pytest.fixture(autouse=True)
def _without_python_path(monkeypatch):
    """With it, the released programs would import the present source."""
    monkeypatch.delenv("PYTHONPATH", raising=False)


def dump(url, *options):
    """Returns all that a database holds, with its binary values decoded and decompressed."""
    if url.startswith("mysql"):
        with create_engine(url, poolclass=NullPool).connect() as connection:
            tables = inspect(connection).get_table_names()
            rows = [tuple(row) for table in tables for row in connection.exec_driver_sql(f"SELECT * FROM `{table}`")]
        return repr(rows).encode()
    command = [postgresql.find_binaries() / "pg_dump", *options, "--dbname", re.sub(r"\+\w+:", ":", url, count=1)]
    parts = [subprocess.run(command, check=True, capture_output=True).stdout]
    for digits in re.findall(rb"\\x((?:[0-9a-f]{2})+)", parts[0]):
        parts.append(value := bytes.fromhex(digits.decode()))
        for frame in re.finditer(re.escape(zstandard.FRAME_HEADER), value):
            with suppress(zstandard.ZstdError):
                parts.append(zstandard.ZstdDecompressor().decompressobj().decompress(value[frame.start() :]))
    return b"\n".join(parts)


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
        """Follows docs/operator/upgrading.md."""
        self.kill(at, "node")
        at.log("node").rename(at.log("released-node"))
        self.back_up(at)
        install_present(self.programs(at))
        assert nsync.__version__ in self.operate(at, "--version")
        self.operate(at, "bridge", "install")
        self._postgresql("vacuumdb", "--full", "--table=nsync_imported_part", at.name)
        self.kill(at, "server", "daemons")
        self.start(at, *SERVICES)
        self.wait(lambda: not re.search("still (catching up|comparing|counting)", self.type(at, "status").stdout))
        self.type(at, "doctor")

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
        self.confirm_the_ended_keys()

    def confirm_the_ended_keys(self):
        """Follows the changelog's step for releases before 0.7.0."""
        organisations = json.loads(self.says("charter", "show", "--json"))["organisations"]
        (ended,) = (one for listed in organisations for one in listed["instances"] if one["name"] == self.ended.name)
        for listed in ended["keys"]:
            self.says("key", "relist", listed["key"], "--yes")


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

    RIGHT = ("desk", "desk")

    def __init__(self, world, data, site, databases, mark):
        self.world, self.data, self.site, self.databases = world, data, site, databases
        self.personal = (f"{mark}person", f"{mark}visitor")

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
        """Returns the databases and old values that a dump has."""
        dumps = {name: dump(url) for name, url in self.databases.items()}
        return {(name, value) for name in dumps for value in self.personal if value.encode() in dumps[name]}

    def states(self, at):
        instances = self.world.ask(at, "did", "status", self.data.did)[1]["redaction"]["instances"]
        return {name: instance["state"] for name, instance in instances.items()}

    def redact(self):
        """Follows docs/operator/redaction.md."""
        world = self.world
        assert self.holders() == {(name, value) for name in MEMBERS for value in self.personal}
        world.wait_for_success(world.atlas, "did", "redact", self.data.did, "--yes")
        for voter in (world.cms, world.belle2):
            world.wait_for_success(voter, "approve", "atlas", "--yes")
        self.assert_redacted()

    def assert_redacted(self):
        """Waits until the home says so, and then reads the databases."""
        home = self.world.atlas
        self.world.wait(lambda: self.states(home) == dict.fromkeys(MEMBERS, "done"), lambda: self.states(home))
        assert self.holders() == set()
        assert self.shown() == {self.RIGHT}
        assert self.followed() == self.RIGHT


class PrivateData:
    """Gives atlas private data of each kind beside its public data. Their names and values all have
    the same mark."""

    MARK = "zq9private"

    def __init__(self, world, public, withdrawn, databases, directory):
        self.world, self.public, self.databases, self.directory = world, public, databases, directory
        atlas, mark = world.atlas, self.MARK

        world.kill(atlas, "node")  # so that it never sees two of the records PUBLIC
        config = atlas.server_config.read_text()
        atlas.server_config.write_text(config.replace("[nsync]\n", "[nsync]\nprivate_metadata = internal_note\n"))
        self.datasets = [
            self.upload("dataset"),
            self.record("draft"),
            self.record("suspended", "public", "suspended"),
            self.record("withdrawn", "public", "suspended"),
        ]
        world.operate(atlas, "did", "withdraw", self.datasets[-1].did, "--with-content")
        world.start(atlas, "node")

        rucio(atlas, "did", "metadata", "set", withdrawn.did, "--key", "remark", "--value", f"{mark}-remark")
        rucio(atlas, "did", "metadata", "set", public.did, "--key", "internal_note", "--value", f"{mark}-key")
        document = json.dumps({"title": "for all", "internal_note": f"{mark}-in-document"})
        rucio(atlas, "opendata", "did", "update", "--meta", document, public.did)
        sql = "SELECT name FROM dids_opendata_meta WHERE meta ->> 'title' = 'for all'"
        world.wait(lambda: all(world.query(at, sql) for at in world.instances))
        world.rest()
        self.before = self.rows_at_home()
        assert all(self.before.values()), self.before

    def upload(self, kind):
        home, name = self.world.atlas, f"{self.MARK}-{kind}"
        data = Dataset(home, self.public.scope, name, {f"{name}.root": kind.encode()})
        (path := self.directory / f"{name}.root").write_text(kind)
        rucio(home, "upload", f"--rse={lent_rse(home)}", f"--scope={data.scope}", str(path), data.did)
        rucio(home, "did", "update", "--close", data.did)
        return data

    def record(self, kind, *states):
        data = self.upload(kind)
        rucio(data.home, "opendata", "did", "add", data.did)
        rucio(data.home, "opendata", "did", "update", "--meta", json.dumps({"title": data.name}), data.did)
        for state in states:
            rucio(data.home, "opendata", "did", "update", "--state", state, data.did)
        return data

    def rows_at_home(self):
        tables = {
            "dids": "did_type, is_open, bytes",
            "contents": "child_name",
            "replicas": "state, lock_cnt, tombstone",
            "did_meta": "meta",
            "dids_opendata": "state",
            "dids_opendata_meta": "meta",
        }
        sql = "SELECT name, {} FROM {} t WHERE t::text LIKE :mark ORDER BY name"
        return {
            table: self.world.query(self.world.atlas, sql.format(columns, table), mark=f"%{self.MARK}%")
            for table, columns in tables.items()
        }

    def assert_private(self):
        """Their rows are as they were, and no log and no other database has the mark."""
        assert self.rows_at_home() == self.before
        public_file = next(iter(self.public.files)).encode()
        for name, url in self.databases.items():
            held = dump(url, "--table=*.nsync_op") if name == "atlas" else dump(url)
            assert public_file in held, f"the dump of {name} would not show a leak"
            assert re.findall(rf"{self.MARK}[\w.-]*".encode(), held) == [], name
        for at in (self.world.cms, self.world.belle2):
            assert not [log for log in at.log("node").parent.iterdir() if self.MARK.encode() in log.read_bytes()]

    def assert_whole(self, downloads):
        for data in self.datasets:
            assert self.world.download(data.home, data, downloads) == data.files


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
    can_redact = Version(released.RELEASES[commit]) >= Version("0.8.0")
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

        def wait_until_followed():
            public = {"open:sky", *(data.did for data in (*world.datasets, *holdings.public) if data not in hidden)}
            world.wait(
                lambda: follow().returncode == 0 and public_at_ska() == public,
                lambda: (follow(), public_at_ska(), public),
            )

        def corrected(data, mark):
            values = CorrectedValues(world, data, site, databases, mark)
            for stated in (values.personal, values.RIGHT):
                values.state(*stated)
                wait_until_followed()
                world.wait(lambda s=stated: follow().returncode == 0 and values.followed() == s, values.followed)
            return values

        def suspend(data):
            wait_until_followed()
            world.set_state(data, "suspended")
            hidden.append(data)
            wait_until_followed()

        def assert_nothing_is_exposed():
            wait_until_followed()
            for at in world.instances:
                assert not any(world.content(at, data) for data in hidden)
            if can_redact:
                private.assert_private()
                redacted.assert_redacted()

        def work_together():
            grantees.write()
            assert_nothing_is_exposed()

        databases = {at.name: at.database_url for at in world.instances} | {"ska": sidecar_url, "follower": site_url}
        holdings = Holdings(world, archive)
        hidden = [holdings.mistake]
        grantees = Grantees(world)
        grantees.write()
        suspend(suspended := world.publish(world.atlas, 1))
        values = corrected(grantees.of_home, "zq7")
        if can_redact:  # these releases also keep the keys of a document private
            scope = grantees.of_home.scope
            private = PrivateData(world, world.publish(world.atlas, 3, scope), holdings.mistake, databases, tmp_path)
            redacted = corrected(world.publish(world.atlas, 1, scope), "zq8")
            redacted.redact()
        assert_nothing_is_exposed()

        holdings.upgrade_in_turn(after_each=work_together)
        site.node.stop()
        install_present(programs)
        assert nsync.__version__ in site.type("--version").stdout
        assert site.type("bridge", "install").returncode == 0
        site.serve("upgraded-node")
        assert site.imported() == {}
        assert_nothing_is_exposed()

        values.redact()
        suspend(world.publish(world.cms, 1))
        world.operate(world.atlas, "bridge", "audit")  # it compares all rows, also those that nobody has changed
        world.set_state(suspended, "public")
        hidden.remove(suspended)
        wait_until_followed()

        assert json.loads(follow().stdout)["misfits"] == []
        assert world.download(world.cms, suspended, tmp_path / "suspended") == suspended.files
        assert sorted(site.downloaded(site.user, holdings.mirrored.did)) == sorted(holdings.mirrored.files.values())
        assert site.downloaded(client_environment(world.cms), "ska.open:sky") == [b"radio waves"]
        grantees.assert_whole(tmp_path / "granted")
        holdings.assert_whole(tmp_path)
        for command in ("diff", "status"):
            world.wait(lambda c=command: site.type(c).returncode == 0, lambda c=command: site.type(c).stdout)
        assert_nothing_is_exposed()
        if can_redact:
            private.assert_whole(tmp_path / "private")
