"""Plays the four starting pages: each block of commands or of Python, and each command in a text.

The tests take the blocks from the pages. They replace the addresses of the examples by their own,
and add `--yes` where a person would confirm. A page with a block or a command that its test does
not play fails.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import numpy as np
import pytest

from nsync.producer import content
from nsync.testbed import layout
from nsync.testbed.instance import client_environment, reader_environment, server_environment
from nsync.testbed.layout import Layout
from tests.support.documentation import ROOT, blocks, commands, commands_in_line
from tests.support.idle_nodes import wait_until_idle
from tests.support.new_members import NewMember
from tests.support.programs.postgres import Server
from tests.support.programs.shells import Shell
from tests.support.testbeds import open_directory, running
from tests.support.waiting import COMMAND_PAUSE_S, wait_until

pytestmark = [pytest.mark.long, pytest.mark.servers, pytest.mark.postgres, pytest.mark.timeout(600)]

SERVER, DOI, TITLE = "https://rucio.cms.example.org", "10.5072/ATLAS.MUONS", "Double muon events of 2012"
FILES, EVENTS = ("a.root", "b.root"), 30


class Page:
    """Hands out the code of a starting page, and notes what was taken."""

    def __init__(self, name: str) -> None:
        self._path = ROOT / f"docs/started/{name}.md"
        self._blocks = blocks(self._path)
        self._taken: list[str] = []
        self.block("git clone")  # each page begins so, and the tests run in such a clone

    def block(self, words: str) -> str:
        """Returns the one block that has these words."""
        (block,) = [block for block in self._blocks if words in block]
        self._taken.append(block)
        return block

    def inline(self, beginning: str) -> str:
        """Returns the first command within a sentence or a table that begins so."""
        command = re.findall(rf"`({re.escape(beginning)}[^`]*)`", self._path.read_text(encoding="utf-8"))[0]
        self._taken.append(command)
        return str(command)

    def require_all_played(self) -> None:
        """A sentence may also name the beginning of a played command, such as `nsync init`."""
        assert [block for block in self._blocks if block not in self._taken] == []
        lines = [line for code in self._taken for line in code.splitlines()]
        played = [words for line in lines for words in commands_in_line(line)]
        for named in commands(self._path):
            assert any(words[: len(named)] == named for words in played), f"not played: {shlex.join(named)}"


def play(shell: Shell, code: str) -> str:
    """Types each line, and returns what one sees. `rucio` often ends with 0 after an error."""
    return "".join(_succeed(shell, line) for line in code.splitlines())


def run_python(shell: Shell, program: str) -> str:
    return _succeed(shell, f"python - << 'END'\n{program}\nEND")


def _succeed(shell: Shell, command: str) -> str:
    seen, code = shell.type(command)
    assert code == 0, f"{command}\nended with {code}:\n{seen}"
    assert "ERROR" not in seen, f"{command}\nended with {code}:\n{seen}"
    assert "Traceback" not in seen, f"{command}\nended with {code}:\n{seen}"
    return seen


def files_in(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.glob("*.root")}


# ---- curators, readers and programmers, on a testbed


@pytest.fixture(scope="module")
def bed() -> Iterator[Layout]:
    with open_directory() as directory, running(layout.plan(directory / "testbed", 2, "postgresql", "https")) as made:
        yield made


@pytest.fixture(scope="module")
def curator(bed: Layout) -> Iterator[Shell]:
    """Provides the `atlas$` shell of the tutorial, beside a folder `muons` with ROOT files."""
    atlas, folder = bed.instance("atlas"), bed.directory.parent / "muons"
    folder.mkdir()
    for seed, name in enumerate(FILES):
        content._write_collisions(folder / name, np.random.default_rng(seed), EVENTS)
    client = {**client_environment(atlas), "XDG_CONFIG_HOME": str(bed.directory), "XDG_CACHE_HOME": str(bed.directory)}
    with Shell(client, server_environment(atlas), folder.parent) as shell:
        yield shell


@pytest.fixture(scope="module")
def curators_page(bed: Layout, curator: Shell) -> Page:
    """Publishes atlas.open:muons with Rucio's own client. The other pages read that record."""
    page = Page("curator")
    play(curator, page.inline("rucio scope add"))
    (bed.directory.parent / "muons.json").write_text(page.block('"title"'), encoding="utf-8")
    play(curator, "rucio did add --type dataset atlas.open:muons")
    play(curator, "rucio upload --rse CERN-PROD_DATADISK --scope atlas.open atlas.open:muons muons")
    play(curator, page.block("rucio opendata did add"))
    wait_until_idle(*bed.instances)
    return page


@pytest.fixture
def reader(bed: Layout, curators_page: Page, tmp_path: Path) -> Iterator[Shell]:
    """Provides the shell of somebody who has no account, and has not set NSYNC_FROM."""
    environment = reader_environment(bed.instance("cms"), tmp_path)
    del environment["NSYNC_FROM"]
    with Shell(environment, environment, tmp_path) as shell:
        yield shell


def test_a_curator_publishes_a_folder_and_changes_it_later(bed: Layout, curator: Shell, curators_page: Page) -> None:
    page, directory = curators_page, bed.directory.parent

    def adapted(code: str) -> str:
        """The page's two ways to publish have the same DOI, which can name only one record."""
        return code.replace(SERVER, bed.instance("cms").server_url).replace(DOI, f"{DOI}-V1")

    def change(command: str) -> None:
        play(curator, command)
        wait_until_idle(*bed.instances)

    # The other tests need the folder as it is, so this one works on a copy.
    play(curator, "mkdir later && cp -r muons muons.json later && cd later")
    folder, document = directory / "later/muons", directory / "later/muons.json"
    upload, look = f"{adapted(page.block('nsync upload'))} --yes", adapted(page.block("nsync cite 10."))
    change(upload.replace("--publish ", ""))
    for review in page.block("nsync query").splitlines():
        assert "DRAFT" in play(curator, review)
    shutil.rmtree(directory / "later/muons-v1")
    play(curator, page.inline("nsync grant add"))
    change(upload)
    assert TITLE in play(curator, look)
    assert files_in(directory / "later/muons-v1") == files_in(folder)
    assert re.search(r"\bcms\b", play(curator, page.inline("nsync did status")))

    document.write_text(json.dumps({**json.loads(document.read_text()), "title": "A better title"}))
    change(f"{page.inline('nsync upload --document')} --yes")
    assert "A better title" in play(curator, look)

    change(page.inline("rucio did update --open"))
    (folder / "c.root").write_bytes(b"more")
    change(upload)
    play(curator, look)
    assert files_in(directory / "later/muons-v1") == files_in(folder)

    change(page.inline("rucio opendata did update --state suspended"))
    seen, code = curator.type(look.splitlines()[0])
    assert code != 0
    assert "A better title" not in seen
    page.require_all_played()


@pytest.mark.parametrize("installs", [False, pytest.param(True, marks=pytest.mark.installation)])
def test_a_reader_finds_downloads_streams_and_cites(bed: Layout, reader: Shell, tmp_path: Path, installs: bool) -> None:
    """Only the tier `installation` has a package index. Otherwise the reader has the nsync of the
    tests."""
    page = Page("reader")
    *installation, export = page.block("pip install").splitlines()
    if installs:
        _install(reader, installation, tmp_path)
    play(reader, export.replace(SERVER, bed.instance("cms").server_url))
    play(reader, f"export SSL_CERT_FILE={bed.instance('atlas').home}/etc/tls.pem")  # that of the storage

    found = play(reader, page.block("nsync query"))
    assert "atlas.open:muons " in found
    assert TITLE in found
    assert DOI in found
    dry_run, download = page.block("nsync download").splitlines()
    assert FILES[0] in play(reader, dry_run)
    assert not (tmp_path / "muons").exists()
    play(reader, download)
    assert files_in(tmp_path / "muons") == files_in(bed.directory.parent / "muons")
    events = run_python(reader, f"{page.block('uproot.open')}\nprint(file['Events'].num_entries)")
    assert events.split() == [str(EVENTS)]
    urls = play(reader, page.inline("nsync files"))
    assert sorted(re.findall(r"^https://\S+/(\S+)$", urls, re.MULTILINE)) == list(FILES)
    citation = play(reader, page.block("nsync cite"))
    assert citation.startswith("@")
    assert TITLE in citation
    page.require_all_played()


def _install(reader: Shell, lines: list[str], home: Path) -> None:
    """Types the lines in the checkout. pip needs the real home, which may name the index."""
    play(reader, f"unset -f nsync rucio python; cd {ROOT}; HOME={os.environ['HOME']}")
    play(reader, "\n".join(lines).replace("~/", f"{home}/"))
    play(reader, f"cd {home}; HOME={home}")
    assert play(reader, "command -v nsync").strip() == f"{home}/nsync-client/bin/nsync"


def found_and_join(page: Page, shell: Shell, directory: Path) -> str:
    """Returns what the second program prints, once the first has approved it."""
    first, second = map(str, layout.free_ports(2))
    founder, joiner = (
        page.block(call).replace("8441", first).replace("8442", second)
        for call in ("Namespace.found", "Namespace.join")
    )
    command = [sys.executable, "-uc", f"import time, nsync\n{founder}"]
    with subprocess.Popen(command, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as lab:
        try:
            invitation = lab.stdout.readline().strip()
            print("yes", file=lab.stdin, flush=True)
            return run_python(shell, f"import nsync\ninvitation = {invitation!r}\n{joiner}")
        finally:
            lab.kill()


def test_the_programs_of_a_programmer_run(bed: Layout, reader: Shell, curator: Shell, tmp_path: Path) -> None:
    page, cms = Page("programmer"), bed.instance("cms")
    printed = run_python(reader, page.block("Reader(url)").replace(SERVER, cms.server_url))
    assert "atlas.open muons\n" in printed
    assert FILES[0] in printed
    assert files_in(tmp_path / "data/muons") == files_in(bed.directory.parent / "muons")

    assert run_python(reader, page.block("trial_charter")).split() == ["lab.open:a.root", "1024"]

    assert "portal.open:notes" in found_and_join(page, reader, tmp_path)

    output, program = tmp_path / "changes", [sys.executable, "-c", page.block("of_rucio")]
    with output.open("w") as file, subprocess.Popen(program, env=server_environment(cms), stdout=file) as following:
        try:
            wait_until(lambda: "atlas.open:muons is usable" in output.read_text(), output.read_text)
            play(curator, "rucio did add --type dataset atlas.open:new")
            play(curator, "rucio did update --close atlas.open:new")
            play(curator, "rucio opendata did add atlas.open:new")
            play(curator, "rucio opendata did update --state public atlas.open:new")
            wait_until(lambda: "atlas.open:new is usable" in output.read_text(), output.read_text)
        finally:
            following.kill()
    page.require_all_played()


# ---- operators, whose Rucio knows nothing of nsync


@pytest.fixture
def members(tmp_path: Path, postgres_server: Server, rucio_on_postgres: str) -> Iterator[dict[str, NewMember]]:
    with ExitStack() as stack:
        made = {}
        for name in ("ska", "dune"):
            url = stack.enter_context(postgres_server.database(template=rucio_on_postgres))
            made[name] = stack.enter_context(closing(NewMember(tmp_path, name, url=url)))
        yield made
        for member in made.values():
            for process in member.processes:
                process.kill()
            print(member.said())


def test_an_operator_founds_a_federation_and_another_joins_it(members: dict[str, NewMember]) -> None:
    page, ska, dune = Page("operator"), members["ska"], members["dune"]

    def parsed(line: str) -> tuple[NewMember, list[str]]:
        """Returns who types a line, and its arguments."""
        name, _, command = line.partition("$")
        member = members[name]
        (words,) = commands_in_line(command.replace(f"https://nsync.{name}.example.org ", f"{member.url} "))
        if "--url" in words:  # an https address is otherwise served on all interfaces
            words += ["--listen", f"127.0.0.1:{member.port}"]
        return member, words[1:]

    def says(line: str, *more: str) -> str:
        member, arguments = parsed(line)
        return member.says(*arguments, *more)

    def serve(line: str) -> None:
        member, arguments = parsed(line)
        node = member.start(*arguments)
        wait_until(lambda: "listens on" in node.said(), node.said)

    # tests/library/test_installation.py runs that page's command.
    assert page.block("pip install") in (ROOT / "docs/operator/installing.md").read_text(encoding="utf-8")
    ska.add_scope("ska.open")
    ska.publish_dataset("ska.open", "survey")
    init, dry_run, ska_serves = page.block("nsync init").splitlines()
    says(init, "--yes")
    assert "3 replica" in says(dry_run)
    serve(ska_serves)

    (invitation,) = re.findall(r"nsync join ('.*?')", says(page.block("nsync invite")))
    newcomer, arguments = parsed(re.sub("'.*?'", lambda _: invitation, page.block("nsync join")))
    joining = newcomer.start(*arguments, "--yes")
    who_waits, approve, dune_previews, dune_serves = page.block("nsync approve").splitlines()
    request = "dune wants to join"
    wait_until(lambda: request in says(who_waits), joining.said, pause_s=COMMAND_PAUSE_S)
    says(approve, "--yes")
    assert joining.ended() == 0, joining.said()
    assert "ska.open" not in says(dune_previews), "it publishes nothing of another member"
    serve(dune_serves)

    wait_until(lambda: dune.shows("ska.open") == {"survey"}, dune.said)
    wait_until_idle(ska, dune)
    doctor, status, did_list = page.block("nsync doctor").splitlines()
    for name, peer in (("ska", "dune"), ("dune", "ska")):
        says(f"{name}$ {doctor}")
        assert peer in says(f"{name}$ {status}")
        assert "ska.open:survey" in says(f"{name}$ {did_list}")
    page.require_all_played()
