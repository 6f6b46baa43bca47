"""Tests federations in which cms runs another Rucio than atlas: with real servers and nodes on
PostgreSQL, and with the stock client of each release (R7.11)."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Optional

import pytest
from sqlalchemy import NullPool, create_engine, text

from nsync.core.namespace.storage import PRIORITY_MAX
from nsync.rucio_access.host.release import TESTED
from nsync.testbed import control, layout, stock
from nsync.testbed.instance import client_environment, server_environment
from nsync.testbed.layout import Layout
from nsync.testbed.site import lent_rse
from tests.support.idle_nodes import wait_until_idle
from tests.support.programs import rucio_releases
from tests.support.testbeds import NSYNC, run, running
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.servers,
    pytest.mark.postgres,
    pytest.mark.usefixtures("postgres_server"),
    pytest.mark.timeout(900),
]

OLDEST, WAIT_S = TESTED[0], 90
MANUAL = Path(__file__).parents[3] / "docs" / "operator" / "installing.md"

PUBLISH = """
import json, pathlib, sys
from rucio.client import Client
from rucio.common.checksum import adler32
client, (scope, name, rse, values) = Client(), json.loads(sys.argv[1])
if name == "first":
    client.add_scope("root", scope)
(url,) = client.lfns2pfns(rse, [f"{scope}:{name}.txt"], scheme="file").values()
file = pathlib.Path(url.removeprefix("file://").removeprefix("localhost"))
file.parent.mkdir(parents=True, exist_ok=True)
file.write_text(f"{scope}:{name}")
client.add_dataset(scope, name)
client.add_replica(rse, scope, file.name, file.stat().st_size, adler32(file))
client.attach_dids(scope, name, [{"scope": scope, "name": file.name}])
client.close(scope, name)
client.add_opendata_did(scope=scope, name=name)
client.update_opendata_did(scope=scope, name=name, **values)
client.update_opendata_did(scope=scope, name=name, state="public")
"""

ADD_PROTOCOLS = """
import json, sys
from rucio.client import Client
client, (rse, priorities) = Client(), json.loads(sys.argv[1])
for scheme, (lan, wan) in priorities.items():
    where = {"scheme": scheme, "hostname": "127.0.0.1", "port": 9, "prefix": f"/{rse}/"}
    domains = {"lan": {"read": lan}, "wan": {"read": wan}}
    client.add_protocol(rse, {**where, "impl": "rucio.rse.protocols.gfal.Default", "domains": domains})
"""

SET_LIMIT = "import json, sys, rucio.client as c; c.Client().set_local_account_limit(*json.loads(sys.argv[1]))"

WAN_SCHEMES = """
import json, sys
from rucio.client import Client
(file,) = Client().list_replicas([json.loads(sys.argv[1])], domain="wan", schemes=["file", "root", "davs", "https"])
urls = sorted(file["pfns"], key=lambda url: file["pfns"][url]["priority"])
print(json.dumps([url.partition(":")[0] for url in urls]))
"""

GUEST_SCHEMES = """
import json, sys
from rucio.client import Client
from rucio.rse import rsemanager
found = rsemanager.get_protocols_ordered(Client().get_rse(json.loads(sys.argv[1])), "read", domain="wan")
print(json.dumps([one["scheme"] for one in found]))
"""


class Member:
    """Runs commands at one instance, with its release of Rucio."""

    def __init__(self, bed: Layout, name: str, folders: dict[str, Path]) -> None:
        self.bed, self.name, self.instance, self._folders = bed, name, bed.instance(name), folders
        self.scope, self.rse = f"{name}.open", lent_rse(self.instance)

    def run(self, environment: dict[str, str], *command: str, codes: Sequence[int] = (0,)) -> str:
        if self.name in self._folders:
            folder = self._folders[self.name]
            environment = {**environment, "PYTHONPATH": str(folder)}
            if command[0] == stock.RUCIO:
                command = (str(folder / "bin" / "rucio"), *command[1:])
        done = run(environment, *command)
        said = done.stdout + done.stderr
        assert done.returncode in codes, f"{self.name}: {command[-4:]}\n{said}"
        assert "Traceback" not in said, f"{self.name}: {command[-4:]}\n{said}"
        return done.stdout if done.stdout else said

    def user(self, account: str = "root") -> dict[str, str]:
        return {**client_environment(self.instance, account), "XDG_CONFIG_HOME": str(self.instance.home)}

    def operate(self, *arguments: str, codes: Sequence[int] = (0,)) -> str:
        return self.run(server_environment(self.instance), *NSYNC, *arguments, codes=codes)

    def program(self, source: str, value: Any, environment: Optional[dict[str, str]] = None) -> str:
        return self.run(environment or self.user(), sys.executable, "-c", source, json.dumps(value))

    def publish(self, name: str, **values: Any) -> None:
        self.program(PUBLISH, [self.scope, name, self.rse, values])

    def wan_schemes(self, home: Member) -> list[str]:
        """Returns the schemes that Rucio lists for a file of `home`, the best one first."""
        return list(json.loads(self.program(WAN_SCHEMES, {"scope": home.scope, "name": "first.txt"})))

    def sql(self, statement: str) -> list[tuple[Any, ...]]:
        with create_engine(self.instance.database_url, poolclass=NullPool).begin() as connection:
            found = connection.execute(text(statement))
            return sorted(map(tuple, found)) if found.returns_rows else []

    def record_ids(self) -> dict[str, int]:
        return dict(self.sql("SELECT scope || ':' || name, record_id FROM dids_opendata_record"))

    def doctor(self) -> dict[str, dict[str, Any]]:
        return {one["check"]: one for one in json.loads(self.operate("doctor", "--json", codes=(0, 4)))}

    def stop(self) -> None:
        for role in ("node", "server"):
            control.kill(layout.load(self.bed.directory), self.name, role)

    def start(self, *roles: str) -> None:
        for role in roles:
            control.start(layout.load(self.bed.directory), self.name, role)


@contextmanager
def federation(folders: dict[str, Path]) -> Iterator[tuple[Member, Member]]:
    with tempfile.TemporaryDirectory(prefix="nsync-releases-") as name:
        Path(name).chmod(0o755)  # for PostgreSQL's user
        shares = {one: (f"{one}.common",) for one in ("atlas", "cms")}
        with running(layout.plan(Path(name), 2, "postgresql").sharing(shares), rucios=folders) as bed:
            yield Member(bed, "atlas", folders), Member(bed, "cms", folders)


def wait(members: Sequence[Member], read: Callable[[Member], Any], wanted: Any) -> None:
    def wait_at(member: Member) -> None:
        log = member.instance.log("node")
        wait_until(
            lambda: read(member) == wanted,
            lambda: f"{member.name} has {read(member)}\n{log.read_text()}",
            WAIT_S,
            pause_s=0.2,
        )

    for member in members:
        wait_at(member)


def wait_until_complete(members: Sequence[Member], count: int) -> None:
    wait(members, lambda one: one.sql("SELECT state FROM nsync_comparison WHERE due = 0"), [("complete",)] * count)
    for member in members:
        assert not json.loads(member.operate("diff", "--json"))["differences"]


def publish_both_ways(atlas: Member, cms: Member) -> None:
    atlas.publish("first", doi="10.5072/ATLAS.1", record_id=7)
    cms.publish("first", meta={"title": "from cms"})
    wait((atlas, cms), lambda one: len(one.sql("SELECT name FROM dids_opendata WHERE state = 'P'")), 2)


def add_protocols(atlas: Member, cms: Member) -> None:
    """Ranks root before file at atlas, where 0 is the best priority. davs is for the LAN alone at
    atlas, and at cms if 0 means off there."""
    atlas.program(ADD_PROTOCOLS, [atlas.rse, {"root": (None, 0), "davs": (1, None)}])
    cms.program(ADD_PROTOCOLS, [cms.rse, {"root": (None, 2), "davs": (1, 0)}])
    remote = "SELECT count(*) FROM rse_protocols WHERE scheme = 'root'"
    wait((atlas, cms), lambda one: one.sql(remote), [(2,)])
    wait_until_idle(atlas.instance, cms.instance)


def _read_without_an_account(at: Member) -> None:
    """The record id comes from the catalogue, also where Rucio has no table for it."""

    def read(*words: str) -> str:
        return at.run(at.user(), *NSYNC, *words, "--from", at.instance.server_url)

    assert read("query", "--text", '"from cms"', "--filter", "title=from*").startswith("cms.open:first ")
    assert read("files", "7").startswith("root://127.0.0.1:9/")


INSTALLED = [pytest.param(one, True, marks=pytest.mark.installation) for one in ("38.5.5", "38.6.1", *TESTED[:-1])]


@pytest.mark.parametrize(("release", "with_dependencies"), [(OLDEST, False), *INSTALLED])
def test_two_releases_federate(release: str, with_dependencies: bool) -> None:
    folders = {"cms": rucio_releases.installed(release, with_dependencies)}
    with federation(folders) as (atlas, cms):
        publish_both_ways(atlas, cms)
        for here, there in ((atlas, cms), (cms, atlas)):
            folder = here.instance.home / "downloaded"
            here.run(here.user(), stock.RUCIO, "download", "--dir", str(folder), f"{there.scope}:first")
            assert [file.read_text() for file in folder.rglob("*.txt")] == [f"{there.scope}:first"]
            found = json.loads(here.run(here.user("alice"), *NSYNC, "query", "first", "--instance", "all", "--json"))
            assert {one["scope"] for one in found["dids"]} == {atlas.scope, cms.scope}
            assert len(found["instances"]) == 2
        add_protocols(atlas, cms)
        at_cms = ["file", "root"] if release.startswith("38.") else ["davs", "file", "root"]
        for host, home, schemes in ((atlas, cms, ["root", "file"]), (cms, atlas, at_cms)):
            assert host.wan_schemes(host) == schemes == home.wan_schemes(host), "Rucio lists the same at both"
            guest = {
                **home.user("alice"),
                **json.loads(home.run(home.user("alice"), *NSYNC, "login", host.name, "--json")),
            }
            assert json.loads(home.program(GUEST_SCHEMES, host.rse, guest)) == schemes, "and so does a guest's client"
        wait_until_complete((atlas, cms), 2)
        assert atlas.record_ids() == {"atlas.open:first": 7}
        _read_without_an_account(cms)

        said = cms.doctor()
        assert said["rucio"]["release"] == release
        assert ("no record ids" in (said["rucio"]["problem"] or "")) == release.startswith("38.")
        problems = [name for name, one in said.items() if one["problem"] and not one["is_note"]]
        assert problems == ["server and storage"], "nothing listens at the added protocols"
        if with_dependencies:
            _try_to_publish_as_a_user(cms)
            _upload_as_guests(atlas, cms)


IMPORT_ALL = """
import importlib, pkgutil, nsync, rucio.version
for package in "rucio_access rucio_bridge web node importing preservation curation federation monitoring".split():
    for module in pkgutil.walk_packages([f"{nsync.__path__[0]}/{package}"], f"nsync.{package}."):
        importlib.import_module(module.name)
print(rucio.version.version_string())
"""


@pytest.mark.installation
def test_the_newest_rucio_has_all_that_nsync_imports(template_database: Path) -> None:
    release = rucio_releases.newest()
    folder = rucio_releases.installed(release, with_dependencies=True)
    environment = {**os.environ, "PYTHONPATH": str(folder)}
    done = subprocess.run([sys.executable, "-c", IMPORT_ALL], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stdout.split()[-1] == release, done.stderr


@pytest.mark.installation
def test_the_newest_rucio_federates() -> None:
    """Fails when a release candidate breaks nsync, before any site has installed it."""
    test_two_releases_federate(rucio_releases.newest(), with_dependencies=True)


def _try_to_publish_as_a_user(cms: Member) -> None:
    did = f"{cms.scope}:private"
    cms.run(cms.user(), stock.RUCIO, "did", "add", "--type", "dataset", did)
    cms.run(cms.user("alice"), stock.RUCIO, "opendata", "did", "add", did, codes=(0, 1, 2))
    assert cms.sql("SELECT name FROM dids_opendata WHERE name = 'private'") == []


def _upload_as_guests(atlas: Member, cms: Member) -> None:
    for host, home in ((atlas, cms), (cms, atlas)):
        host.sql(f"DELETE FROM rse_protocols WHERE prefix = '/{host.rse}/'")  # nothing listens there
        scope, file = f"{host.name}.common", home.instance.home / "tmp" / f"of-{home.name}.txt"
        file.write_text(home.name)
        host.run(host.user(), stock.RUCIO, "scope", "add", scope, "--account", "root")
        host.run(host.user(), stock.RUCIO, "did", "add", "--type", "dataset", f"{scope}:together")
        host.operate("grant", "add", home.name, scope, "write")
        host.program(SET_LIMIT, [f"guest-{home.name}", host.rse, 10**6])
        where = ("--rse", host.rse, "--instance", host.name, f"{scope}:together")
        home.run(home.user("alice"), *NSYNC, "upload", *where, str(file))
        wait([home], lambda one: len(one.sql(f"SELECT name FROM replicas WHERE scope = '{scope}'")), 1)  # noqa: B023


def migrate(cms: Member) -> None:
    """Runs the migrations of the Rucio that is installed here."""
    command = [sys.executable, "-m", "alembic", "-c", str(cms.instance.home / "etc" / "alembic.ini"), "upgrade", "head"]
    subprocess.run(command, env=server_environment(cms.instance), check=True)


@pytest.mark.installation
@pytest.mark.parametrize("first", ["database", "package"])
def test_rucio_is_upgraded_under_nsync(first: str) -> None:
    folders = {"cms": rucio_releases.installed(OLDEST, with_dependencies=True)}
    with federation(folders) as (atlas, cms):
        publish_both_ways(atlas, cms)
        add_protocols(atlas, cms)
        # atlas gives a number to a dataset of cms, which cms cannot hold. Then cms changes it.
        cms.operate("grant", "add", "atlas", cms.scope, "publish")
        wait([atlas], lambda one: len(one.sql("SELECT * FROM nsync_grant")), 1)
        number = ("opendata", "did", "update", "--record-id", "8", f"{cms.scope}:first")
        atlas.run(atlas.user(), stock.RUCIO, *number)
        wait([cms], lambda one: "record" in one.operate("log", f"{cms.scope}:first"), True)
        cms.sql("UPDATE dids SET project = 'changed' WHERE scope = 'cms.open' AND name = 'first'")
        cms.operate("bridge", "audit")
        wait([atlas], lambda one: one.sql("SELECT name FROM dids WHERE project = 'changed'"), [("first",)])
        wait_until_complete((atlas, cms), 2)
        assert cms.rse in cms.doctor()["rucio"]["problem"], "its priority 0 is about to change its meaning"

        if first == "database":
            migrate(cms)
            cms.sql(MANUAL.read_text().partition("```sql")[2].partition("```")[0])
            atlas.publish("second", record_id=9)
            wait_until_complete((atlas, cms), 3)
            cms.stop()
            del folders["cms"]
            assert "nsync bridge install" in cms.operate("status", codes=(3, 4, 5))
            assert "record" not in cms.operate("diff", codes=(0, 4)), "nothing is missing before the node has run"
            cms.start("node", "server")
        else:
            cms.stop()
            del folders["cms"]
            cms.start("node")
            atlas.publish("second", record_id=9)
            assert "alembic upgrade head" in cms.operate("status", codes=(3, 4, 5))
            migrate(cms)
            cms.start("server")

        numbers = {"atlas.open:first": 7, "cms.open:first": 8, "atlas.open:second": 9}
        wait((cms, atlas), Member.record_ids, numbers)
        wait([cms], lambda one: one.sql("SELECT reason FROM nsync_audit"), [])
        cms.publish("third", record_id=10)
        wait((cms, atlas), Member.record_ids, {**numbers, "cms.open:third": 10})
        wait_until_complete((atlas, cms), 4)
        assert cms.wan_schemes(atlas) == ["root", "file"]
        is_mended, said = first == "database", cms.doctor()  # by the manual's SQL
        assert cms.wan_schemes(cms) == ["davs"] * (not is_mended) + ["file", "root"]
        assert atlas.wan_schemes(cms) == ["file", "root"]
        assert ("NOT NULL" in (said["rucio"]["problem"] or "")) != is_mended
        (problem,) = [one["problem"] for one in said.values() if one["problem"] and not one["is_note"]]
        assert cms.rse in problem, "no storage listens at the protocols that this test has added"
        foreign = "SELECT DISTINCT write_wan FROM rse_protocols p JOIN rses s ON s.id = p.rse_id AND rse LIKE 'ATLAS%'"
        assert cms.sql(foreign) == [(None if is_mended else PRIORITY_MAX,)], "0 would be the best for writing"
