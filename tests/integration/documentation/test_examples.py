"""Tests that the examples run as they are, and that the page on Python shows the first one."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import messages
from tests.support.merge_rules import IDENTITY_RULE

ROOT = Path(__file__).parents[3]
EXAMPLES = ROOT / "examples"
LINES_MAX = 59

SAID = {
    "hello.py": ["Did('atlas.open', 'd1'), DidEntry(", "origin='atlas'", "Did('atlas.open', 'f1')"],
    "two_writers.py": [
        IDENTITY_RULE,
        "atlas: file of 1 bytes is kept, cms: file of 2 bytes is not",
    ],
    "three_peers.py": ["cut off, cms shows ['cms.root'] {'checked_by': 'cms'}", "in the end"],
    "stand_alone_store.py": [
        "a gap",
        messages.OPS_NOT_SIGNED,
        "stored 4, refused []",
        "4 changesets took effect",
    ],
}
"""What each example prints, in this order."""
ON_A_TESTBED = {"rule_daemon.py", "doi_to_plot.py"}
"""The examples that tests/integration/library/test_on_a_testbed.py runs."""


def run(path: Path, directory: Path) -> str:
    """Runs the example at `path` in `directory`, without any configuration of Rucio. Returns what
    it prints."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RUCIO_")}
    done = subprocess.run(
        [sys.executable, "-W", "error", str(path)],
        cwd=directory,
        env=environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_every_example_is_listed_here() -> None:
    assert {path.name for path in EXAMPLES.glob("*.py")} == {*SAID, *ON_A_TESTBED}


@pytest.mark.parametrize("name", sorted(SAID))
def test_an_example_runs_and_says_what_it_should(name: str, tmp_path: Path) -> None:
    said = run(EXAMPLES / name, tmp_path)
    places = [said.find(text) for text in SAID[name]]
    assert -1 not in places and places == sorted(places), said
    assert list(tmp_path.iterdir()) == []
    if name == "three_peers.py":
        first, *others = re.findall(r"in the end, \w+ shows (.*)", said)
        assert others == [first, first] and first.startswith("['atlas.root', 'cms.root', 'dune.root']")


@pytest.mark.parametrize("name", sorted({*SAID, *ON_A_TESTBED}))
def test_an_example_is_short_and_needs_nothing_of_the_tests(name: str) -> None:
    text = (EXAMPLES / name).read_text(encoding="utf-8")
    assert len(text.splitlines()) <= LINES_MAX
    assert not re.search(r"^(from|import) tests\b", text, re.MULTILINE)


def test_the_page_on_python_prints_the_first_example_as_it_stands() -> None:
    page = (ROOT / "docs/reference/python.md").read_text(encoding="utf-8")
    shown = re.findall(r"```python\n(.*?)```", page, re.DOTALL)[0]
    assert (EXAMPLES / "hello.py").read_text(encoding="utf-8").split('"""\n', 1)[1].strip() == shown.strip()
