"""Tests that the examples run as they are, and that the page on Python shows the first one."""

from __future__ import annotations

import os
import re
import runpy
import subprocess
import sys
from functools import partial
from hashlib import md5
from pathlib import Path

import pytest

import nsync
from nsync.testbed.layout import free_ports
from tests.support.merge_rules import IDENTITY_RULE

ROOT = Path(__file__).parents[3]
EXAMPLES = ROOT / "examples"
LINES_MAX = 75
LONGER = {"shared_map.py": 120}  # it has a transport and a storage of its own

SAID = {
    "hello.py": ["the copy has atlas.open:f1, with 10 bytes, from atlas"],
    "sets_and_maps.py": ["removal: run2 run3", "wins: Dimuon events", "stay: 2024 CC0"],
    "shared_map.py": [
        "all show: licence=CC0 title=Muons year=2024",
        "kek has restored 3 fields",
        "all show: licence=CC0 title=Dimuons year=2024",
        "all show: doi=10.1/x licence=CC0 title=Dimuons year=2024",
    ],
    "two_writers.py": [
        IDENTITY_RULE,
        "atlas: file of 1 bytes is kept, cms: file of 2 bytes is not",
    ],
    "three_peers.py": ["cut off, cms shows cms.root, checked by cms", "in the end"],
    "stand_alone_store.py": [
        "without the first: 0 stored",
        "altered: 0 stored, 1 refused",
        "all, some twice: 4 stored, 0 refused",
        "4 changesets took effect",
    ],
}
"""What each example prints, in this order."""
ON_A_TESTBED = {"rule_daemon.py", "doi_to_plot.py"}
"""The examples that tests/library/test_on_a_testbed.py runs."""


def run(path: Path, directory: Path, *arguments: str) -> str:
    """Runs the example at `path` in `directory`, without any configuration of Rucio. Returns what
    it prints."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RUCIO_")}
    done = subprocess.run(
        [sys.executable, "-W", "error", str(path), *arguments],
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
    assert {path.name for path in EXAMPLES.glob("*.py")} == {*SAID, *ON_A_TESTBED, "nightly.py", "service.py"}


@pytest.mark.parametrize("name", sorted(SAID))
def test_an_example_runs_and_says_what_it_should(name: str, tmp_path: Path) -> None:
    said = run(EXAMPLES / name, tmp_path)
    places = [said.find(text) for text in SAID[name]]
    assert -1 not in places, said
    assert places == sorted(places), said
    assert list(tmp_path.iterdir()) == []
    if name == "three_peers.py":
        first, *others = re.findall(r"in the end, \w+ shows (.*)", said)
        assert others == [first, first]
        assert first.startswith("atlas.root cms.root dune.root")


@pytest.mark.parametrize("name", sorted({*SAID, *ON_A_TESTBED, "nightly.py"}))
def test_an_example_is_short_and_needs_nothing_of_the_tests(name: str) -> None:
    text = (EXAMPLES / name).read_text(encoding="utf-8")
    assert len(text.splitlines()) <= LONGER.get(name, LINES_MAX)
    assert not re.search(r"^(from|import) tests\b", text, re.MULTILINE)


def test_the_page_on_python_prints_the_first_example_as_it_stands() -> None:
    page = (ROOT / "docs/reference/python.md").read_text(encoding="utf-8")
    shown = re.findall(r"```python\n(.*?)```", page, re.DOTALL)[0]
    assert (EXAMPLES / "hello.py").read_text(encoding="utf-8").split('"""\n', 1)[1].strip() == shown.strip()


@pytest.mark.long
def test_the_nightly_job_keeps_a_dataset_equal_to_a_folder(tmp_path):
    folder, url = tmp_path / "data", f"https://127.0.0.1:{free_ports(1)[0]}"
    (folder / "sub").mkdir(parents=True)
    for name in ("a", "sub/a", "é 1", ".env"):
        (folder / name).write_text("first")
    night = partial(run, EXAMPLES / "nightly.py", tmp_path, "data", "state", url)
    opened = partial(nsync.Namespace.found, tmp_path / "state", name="lab", url=url, scopes=["lab."])
    update = runpy.run_path(str(EXAMPLES / "nightly.py"))["update"]

    assert night() == "left out: data/.env\nlab.open:survey is PUBLIC: 3 files added, 0 removed\n"
    with opened() as lab:
        heads = lab.log.heads()
    night()
    with opened() as lab, nsync.Namespace.open("sqlite://", lab.log.charter) as copy:
        assert lab.log.heads() == heads, "a quiet night signs nothing"
        lab.publish(nsync.opendata("lab.open:survey", "SUSPENDED"))
        (folder / "é 1").rename(folder / "b")
        for text in ("other", "first", "first"):
            (folder / "a").write_text(text)
            update(lab, folder)
            copy.pull(lab)
            listed = {replica.path: copy[replica.did].md5 for replica in copy.replicas("lab.open:survey")}
            assert listed == {name: md5((folder / name).read_bytes()).hexdigest() for name in ("a", "b", "sub/a")}
            assert (copy["lab.open:survey"].opendata, len(list(copy))) == ("SUSPENDED", 4)
        lab.publish(nsync.remove("lab.open:survey", recursive=True))
        with pytest.raises(SystemExit, match="somebody has removed"):
            update(lab, folder)
        (tmp_path / "empty").mkdir()
        with pytest.raises(SystemExit, match="is it mounted"):
            update(lab, tmp_path / "empty")


def test_the_program_of_the_readme_runs_as_it_stands(tmp_path: Path) -> None:
    (program,) = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    (tmp_path / "readme.py").write_text(program)
    assert run(tmp_path / "readme.py", tmp_path) == "PUBLIC\n"
