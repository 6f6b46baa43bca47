"""Plays the pages that cannot share a testbed. They get small federations of their own.

A test types the page's `console` blocks, command by command, and does in between what the page
tells in words. The addresses, files and ids of the page stand for those of the test.
"""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.testbed import fork_server
from tests.support import nodes
from tests.support.advice.members import Member
from tests.support.documentation import WITH_OWN_MEMBERS, Step, does_as_shown, steps
from tests.support.follower.plain_rucio import PlainRucio
from tests.support.idle_nodes import wait_until_idle
from tests.support.new_members import NewMember
from tests.support.nodes import LOOPBACK, Process
from tests.support.programs.postgres import Server
from tests.support.scenarios import daemons
from tests.support.sidecars import Sidecar
from tests.support.waiting import COMMAND_PAUSE_S, wait_until

pytestmark = [pytest.mark.postgres, pytest.mark.timeout(600)]

COMMAND_S_MAX = 180
QUESTION = "[y/N]: "
ID = re.compile(r"\b[0-9a-f]{8,}(?:\.\d+)?\b")
"""A key, or the id of a proposal or a grant."""


class Transcript:
    """Types the commands of one page in their order, and compares what they print."""

    def __init__(self, page: str, *members: NewMember) -> None:
        self.steps_left = steps(WITH_OWN_MEMBERS[page])
        self.real: dict[str, str] = {}
        """What the test has in place of each text of the page."""
        self.people: dict[str, NewMember | PlainRucio] = {}
        """Who is behind each prompt."""
        for member in members:
            self.people[member.name] = member
            self.real[f"https://nsync.{member.name}.example.org"] = member.url

    def play(self, beginning: str) -> None:
        """Types the next command once."""
        step = self._next(beginning)
        difference = self._difference(step)
        assert not difference, difference

    def wait_for(self, beginning: str) -> None:
        """Repeats the next command, which only reports, until it prints what the page shows."""
        step, differences = self._next(beginning), []

        def is_as_shown() -> bool:
            differences.append(self._difference(step))
            return not differences[-1]

        wait_until(is_as_shown, lambda: differences[-1], pause_s=COMMAND_PAUSE_S)

    def _next(self, beginning: str) -> Step:
        step = self.steps_left.pop(0)
        assert f"{step.who}$ {step.command}".startswith(beginning), step
        return step

    def _difference(self, step: Step) -> str:
        """Types a command. Returns what it printed if the page shows something else."""
        seen, code = self._type(step)
        assert "Traceback" not in seen, seen
        for shown, real in self.real.items():
            seen = seen.replace(real, shown)
        if not does_as_shown(step._replace(shown=ID.sub("ID", step.shown)), ID.sub("ID", seen), code):
            return f"line {step.line}: {step.command}\nended with code {code}:\n{seen}"
        shown_ids, seen_ids = ID.findall(step.shown), ID.findall(seen)
        if len(shown_ids) == len(seen_ids):  # a later command may name one of them
            self.real.update((shown, real) for shown, real in zip(shown_ids, seen_ids) if shown != real)
        return ""

    def _type(self, step: Step) -> tuple[str, int]:
        at = self.people[step.who]
        words = [self.real.get(word, word) for word in shlex.split(step.command)]
        assert not [word for word in words if "example.org" in word], "the test must replace each address"

        if isinstance(at, Member) and words[0] == "rucio":
            done = at.run(words)
            return done.stdout + done.stderr, done.returncode
        environment = {**(at.environment if isinstance(at, PlainRucio) else at.environment()), "COLUMNS": "100"}
        if QUESTION not in step.shown:
            done = fork_server.run(words, environment, subprocess.STDOUT, COMMAND_S_MAX)
            return done.stdout, done.returncode
        # A forked process is cheaper, but cannot read an answer.
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        done = subprocess.run(nodes.installed(words), env=environment, input="y\n", timeout=COMMAND_S_MAX, **output)
        return done.stdout.replace(QUESTION, f"{QUESTION}y\n"), done.returncode


class Sites:
    """Makes members and sidecars, and stops them at the end."""

    def __init__(self, server: Server, template: str, directory: Path, opened: ExitStack) -> None:
        self._server, self._template, self.directory, self.opened = server, template, directory, opened

    def database(self, template: str = "template1") -> str:
        return self.opened.enter_context(self._server.database(template=template))

    def member(self, name: str) -> Member:
        """Returns a Rucio that is in no federation yet."""
        return Member(self.directory, name, self.database(self._template), self.opened)

    def sidecar(self, name: str) -> Sidecar:
        sidecar = Sidecar(self.directory, name, self.database())
        self.opened.callback(sidecar.stop)
        return sidecar

    def founder(self, name: str, *options: str) -> Member:
        founder = self.member(name)
        founder.says("init", *founder.described, *options)
        founder.serve()
        return founder

    def second_member(self, name: str, founder: Member) -> Member:
        member = self.member(name)
        joining = asks_to_join(member, founder)
        founder.says("approve", name, "--yes")
        assert joining.ended() == 0, joining.said()
        member.serve()
        return member


@pytest.fixture
def sites(postgres_server: Server, rucio_on_postgres: str, tmp_path: Path) -> Iterator[Sites]:
    with ExitStack() as opened:
        yield Sites(postgres_server, rucio_on_postgres, tmp_path, opened)


def asks_to_join(newcomer: Member, inviter: Member) -> Process:
    joining = newcomer.start("join", inviter.invitation(), *newcomer.described)
    wait_until(lambda: "has asked to join" in joining.said(), joining.said)
    return joining


def wait_for_request(voter: Member, name: str) -> None:
    wait_until(lambda: name in voter.says("approve"), voter.said, pause_s=COMMAND_PAUSE_S)


def serve(sidecar: Sidecar) -> None:
    node = sidecar.start()
    wait_until(lambda: "listens on" in node.said(), sidecar.said)


def test_monitoring_grants_and_members(sites: Sites) -> None:
    """One federation serves three pages, since founding it costs more than each of them."""
    atlas = sites.founder("atlas")
    cms = sites.second_member("cms", atlas)
    play_monitoring(atlas, cms)
    play_grants(atlas, cms)
    play_members(atlas, cms, sites.member("dune"))


def play_monitoring(atlas: Member, cms: Member) -> None:
    page = Transcript("monitoring", atlas, cms)
    atlas.storage.publish("run1", 3, "atlas.open")
    atlas.storage.protect("run1", scope="atlas.open")
    wait_until(lambda: cms.shows("atlas.open"), cms.said)
    wait_until_idle(atlas, cms)
    page.wait_for("atlas$ nsync status")

    atlas.stop()
    atlas.set_open_data("atlas.open", "run1", state=OpenDataDIDState.SUSPENDED)
    page.wait_for("atlas$ nsync status")
    page.play("atlas$ nsync did status")
    page.play("atlas$ nsync peer ping")

    atlas.add_scope("atlas.common")  # for the next page, which then needs no restart
    atlas.restart(shared_scopes="atlas.common")
    wait_until(lambda: not cms.shows("atlas.open"), cms.said)
    wait_until_idle(atlas, cms)
    page.wait_for("atlas$ nsync did status")
    assert page.steps_left == []


def play_grants(atlas: Member, cms: Member) -> None:
    page = Transcript("grants", atlas, cms)
    page.play("atlas$ nsync grant add")
    wait_until(lambda: cms.query("SELECT 1 FROM scopes WHERE scope = 'atlas.common'"), cms.said)
    wait_until_idle(atlas, cms)
    page.play("cms$ rucio did add")
    wait_until(lambda: atlas.query("SELECT 1 FROM dids WHERE scope = 'atlas.common'"), atlas.said)
    page.play("atlas$ nsync log")
    page.play("atlas$ nsync grant test")
    page.play("atlas$ nsync grant revoke")
    assert page.steps_left == []


def play_members(atlas: Member, cms: Member, dune: Member) -> None:
    page = Transcript("members", atlas, cms, dune)
    joining = asks_to_join(dune, atlas)
    page.play("atlas$ nsync approve")
    page.play("atlas$ nsync approve dune")
    wait_for_request(cms, "dune")
    page.play("cms$ nsync approve dune")
    assert joining.ended() == 0, joining.said()
    assert page.steps_left == []


def test_ending(sites: Sites) -> None:
    babar = sites.founder("babar", "--mirrors", "all")
    cms, heir = sites.second_member("cms", babar), sites.sidecar("babar-heir")
    page, root_key = Transcript("ending", babar, cms), str(heir.home / "babar.key")
    page.people["heir"] = heir
    page.real["babar.key"] = root_key

    babar.storage.publish("run1", 3, "babar.open")
    babar.storage.protect("run1", scope="babar.open")
    wait_until(lambda: cms.shows("babar.open"), cms.said)
    wait_until_idle(babar, cms)
    daemons.allow_transfers(cms)
    cms.says("mirror", "add", "babar.open:run1", "--rse", "SE", "--name", "babar", "--yes")
    cms.storage.fetch()
    babar.says("verify")
    wait_until_idle(babar, cms)
    page.wait_for("babar$ nsync copies")

    page.play("cms$ nsync charter keygen")
    page.play("cms$ nsync charter roots")
    wait_for_request(babar, "babar")
    babar.says("approve", "babar", "--yes")
    wait_until(lambda: "taken over by its heir cms" in cms.says("charter", "show"), cms.said, pause_s=COMMAND_PAUSE_S)
    babar.stop()
    heir.says("join", cms.invitation(), *heir.as_heir, "--root", root_key, "--yes")
    serve(heir)
    page.play("heir$ nsync charter retire")
    assert page.steps_left == []


def test_sidecar(sites: Sites) -> None:
    atlas, sidecar = sites.founder("atlas"), sites.sidecar("ska")
    rucio = PlainRucio(sites.directory / "rucio", sites.database(), "ska")
    rucio.follows(sidecar.database, scopes="atlas.open")
    rucio.write("rucio.cfg", api={"endpoints_remove": "opendata_public"})
    sites.opened.enter_context(rucio.running())
    rucio.ask("build", "ska")
    rucio.ask("serve", rucio.port)
    publish_survey(rucio)
    atlas.storage.publish("run1", 3, "atlas.open")

    page = Transcript("sidecar", atlas, sidecar)
    page.people.update(sidecar=sidecar, daemons=rucio)
    page.real["https://rucio.ska.example.org"] = rucio.url
    page.real["root://storage.ska.example.org/"] = f"root://{LOOPBACK}:1/"
    page.real["client.cfg"] = str(rucio.home / "client.cfg")

    joining = sidecar.start("join", atlas.invitation(), *sidecar.described)
    wait_until(lambda: "has asked to join" in joining.said(), joining.said)
    atlas.says("approve", "ska", "--yes")
    assert joining.ended() == 0, joining.said()
    options = "private_metadata = internal_note, review_*\nfollowed = true\n"
    sidecar.config.write_text(sidecar.config.read_text().replace("[nsync]\n", f"[nsync]\n{options}"))
    serve(sidecar)
    wait_until(lambda: sidecar.shows("atlas.open"), sidecar.said)

    page.play("sidecar$ nsync import rucio")
    sidecar.says("import", "rucio", rucio.url, "--client-config", page.real["client.cfg"])
    wait_until(lambda: atlas.shows("ska.open"), sidecar.said)
    wait_until_idle(sidecar, atlas)
    page.play("daemons$ rucio-nsync-follow --run-once")
    assert rucio.client("get_opendata_did", scope="atlas.open", name="run1")["state"] == "PUBLIC"
    assert page.steps_left == []


def publish_survey(rucio: PlainRucio) -> None:
    """Makes the PUBLIC dataset ska.open:survey. No storage listens at the address of its file."""
    operations = {"read": 1, "write": 1, "delete": 1, "third_party_copy_read": 1, "third_party_copy_write": 1}
    protocol = {"scheme": "root", "hostname": LOOPBACK, "port": 1, "prefix": "//open/", "domains": {"wan": operations}}
    rucio.client("add_rse", "DISK")
    rucio.client("add_protocol", "DISK", {**protocol, "impl": "rucio.rse.protocols.xrootd.Default"})
    rucio.client("add_rse_attribute", "DISK", "OpenData", True)
    rucio.client("add_scope", "root", "ska.open")
    rucio.client("add_replica", "DISK", "ska.open", "sky.fits", 2_000_000, "0a1b2c3d")
    rucio.client("add_dataset", "ska.open", "survey")
    rucio.client("attach_dids", "ska.open", "survey", [{"scope": "ska.open", "name": "sky.fits"}])
    rucio.client("set_metadata", "ska.open", "survey", "telescope", "mid")
    rucio.client("set_metadata", "ska.open", "survey", "internal_note", "to be checked")
    rucio.client("close", "ska.open", "survey")
    rucio.client("add_opendata_did", scope="ska.open", name="survey")
    rucio.client("update_opendata_did", scope="ska.open", name="survey", state="PUBLIC")
