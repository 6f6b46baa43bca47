"""Plays the documents on a testbed: each command of a `console` block is typed by whom the prompt
names, and must show what the document shows.

`...` stands for any text, and numbers of three digits or more may differ, as may dates and times.
Data need a moment to reach other instances, so each command waits until the testbed is at rest. A
command that only reports is then repeated until it shows what it should. Any other is typed once.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from nsync.testbed import layout
from nsync.testbed.instance import client_environment, reader_environment, server_environment
from nsync.testbed.layout import Layout
from nsync.testbed.programs.proxy import read_cut
from tests.support import idle_nodes
from tests.support.documentation import DOCUMENTS, ROOT, WITH_OWN_MEMBERS, Step, does_as_shown, steps
from tests.support.programs.shells import Shell
from tests.support.testbed_commands import query
from tests.support.testbeds import open_directory, running
from tests.support.waiting import COMMAND_PAUSE_S, wait_until

pytestmark = [pytest.mark.servers, pytest.mark.postgres, pytest.mark.timeout(600)]

FIRST = ROOT / "docs/started/try_it.md"
"""The document that is played before each of the others."""
OTHERS = [path for path in DOCUMENTS if path not in (FIRST, *WITH_OWN_MEMBERS.values()) and steps(path)]

REST_S_MAX = 180
"""A repair takes several rounds of Rucio's daemons."""
REPORTS = re.compile(
    r"nsync (status|doctor|copies|query|peer ping|conflict list|did (list|status|withheld|withdrawn))\b"
)
"""The commands that change nothing, and show what the background jobs of a node find out later."""
UNFINISHED = {
    "transfers": "SELECT 1 FROM requests",
    "replicas to copy or repair": "SELECT 1 FROM replicas WHERE state IN ('B', 'C')",
}


class People:
    """Has a shell for each person who types something, such as `atlas` or `alice@cms`. `reader@cms`
    has no account."""

    def __init__(self, bed: Layout, shells: ExitStack) -> None:
        self._bed, self._opened, self._shells = bed, shells, dict[str, Shell]()

    def shell(self, who: str) -> Shell:
        if who not in self._shells:
            account, _, name = who.rpartition("@")
            instance = self._bed.instance(name)
            client = {**client_environment(instance, account or "root"), "XDG_CONFIG_HOME": str(self._bed.directory)}
            server = server_environment(instance)
            if account == "reader":
                home = self._bed.directory.parent / who
                home.mkdir()
                client = server = reader_environment(instance, home)
            shell = Shell(client, server, self._bed.directory.parent)
            self._shells[who] = self._opened.enter_context(shell)
        return self._shells[who]

    def unfinished_work(self) -> list[str]:
        """Returns what the nodes and Rucio's daemons still have to do."""
        instances = self._bed.instances
        work = [f"{at.name}: {what}" for at in instances for what, sql in UNFINISHED.items() if query(at, sql)]
        # The nodes are asked last, so that they have what a transfer has just changed.
        if not read_cut(self._bed.partition):
            return work + idle_nodes.unfinished_work(*instances)
        for instance in instances:
            work += idle_nodes.unfinished_work(instance)
        return work


@pytest.fixture(scope="module")
def people() -> Iterator[People]:
    """Provides the people at a testbed on which the first document was played."""
    with open_directory() as directory, ExitStack() as shells:
        for name in ("README.md", "CONTRIBUTING.md", "LICENSE"):
            shutil.copy(ROOT / name, directory)
        (directory / "run1").mkdir()  # the folder that the README publishes
        for name in ("a.root", "b.root"):
            (directory / "run1" / name).write_bytes(bytes(400_000))
        planned = layout.plan(directory / "testbed", 2, "postgresql", "https").sharing({"atlas": ("atlas.common",)})
        bed = shells.enter_context(running(planned.with_daemons()))
        people = People(bed, shells)
        play(FIRST, people)
        yield people


def play(document: Path, people: People) -> None:
    for step in steps(document):
        wait_until(lambda: not people.unfinished_work(), people.unfinished_work, REST_S_MAX, pause_s=0.2)
        type_step(step, people.shell(step.who).type, f"{document.name}:{step.line}")


def type_step(step: Step, type_command: Callable[[str], tuple[str, int]], where: str) -> None:
    outcomes = []

    def is_as_shown() -> bool:
        seen, code = type_command(step.command)
        outcomes.append(f"{where}: {step.command}\nended with code {code}:\n{seen}")
        assert "Traceback" not in seen, outcomes[-1]
        return does_as_shown(step, seen, code)

    if REPORTS.match(step.command):
        wait_until(is_as_shown, lambda: outcomes[-1], pause_s=COMMAND_PAUSE_S)
    else:
        assert is_as_shown(), outcomes[-1]


@pytest.mark.parametrize("document", OTHERS, ids=lambda path: str(path.relative_to(ROOT)))
def test_a_document_does_as_it_shows(document: Path, people: People) -> None:
    play(document, people)


@pytest.mark.parametrize(
    ("seen", "code", "is_as_shown"),
    [
        ("d1  DATASET  7063 bytes  2 files\nold: 0:00:07\n", 0, True),
        ("\x1b[32md1 DATASET 12345 bytes 2 files \x1b[0m and more old: 1:00:00", 4, True),
        ("d1  DATASET  7063 bytes  3 files\nold: 0:00:07\n", 0, False),
        ("d1  DATASET  7063 bytes  2 files\n", 0, False),
        ("d1  DATASET  7063 bytes  2 files\nold: 0:00:07\n", 1, False),
        ("d1  DATASET  7063 bytes  2 files\nERROR\nold: 0:00:07\n", 0, False),
    ],
)
def test_a_difference_is_noticed(seen: str, code: int, is_as_shown: bool) -> None:
    step = Step(1, "atlas", "nsync query d1", "d1  DATASET  7063 bytes  2 files\n...\nold: 0:00:02\n")
    assert does_as_shown(step, seen, code) is is_as_shown


def test_only_a_report_may_work_at_the_second_time() -> None:
    outcomes = iter([("", 1), ("", 0)] * 2)
    type_step(Step(1, "atlas", "nsync status", ""), lambda _: next(outcomes), "here")
    with pytest.raises(AssertionError, match="ended with code 1"):
        type_step(Step(2, "atlas", "nsync grant add cms atlas.common write", ""), lambda _: next(outcomes), "here")
