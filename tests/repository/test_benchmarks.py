"""Tests that the documentation shows the figures that were recorded, under their own commit."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Optional
from xml.etree import ElementTree

import pytest
from benchmarks import families
from benchmarks.__main__ import main
from benchmarks.families import FAMILIES, GOALS
from benchmarks.life.through_library import DATABASES
from benchmarks.life.workloads import WORKLOADS
from benchmarks.report import comparisons, headlines, pages, recorded
from benchmarks.results import Row

from tests.support.plugins import left_out

ROOT = Path(__file__).parents[2]
MISSED = "([goal missed](#which-goals-are-missed))"
FOLLOWER_FIGURES = {"files": 1000, "us": 30, "core_us": 20, "small_ms": 4, "large_ms": 5}


def test_the_pages_and_the_picture_are_those_of_the_recorded_results() -> None:
    """If this fails, run `python -m benchmarks --pages`."""
    made = pages.made(ROOT)
    assert {path: (ROOT / path).read_text(encoding="utf-8") for path in made} == made
    assert (ROOT / pages.PICTURE).exists() == (pages.PICTURE in made)


def test_each_recorded_row_and_each_goal_is_still_measured() -> None:
    for family, result in recorded.read(ROOT).items():
        assert [row.name for row in result.rows] == list(FAMILIES[family].names)
    assert set(GOALS) <= {name for family in FAMILIES.values() for name in family.names}


def test_each_line_of_the_page_names_a_row_that_is_measured() -> None:
    """A line with a wrong name would be left out like one that is not yet recorded."""
    measured = {name for family in FAMILIES.values() for name in family.names}
    for mark, lines in comparisons.TABLES.items():
        assert f"<!-- measured: {mark} -->" in (ROOT / pages.PAGE).read_text(encoding="utf-8")
        assert {line.row for line in lines} <= measured


def results_of(*rows: Row) -> headlines.Results:
    return {"any": recorded.Result(recorded.Run("commit", "machine", 1), None, rows)}


def test_a_table_shows_the_lines_that_are_recorded() -> None:
    lines = comparisons.TABLES["follow"]
    assert list(comparisons.compared(lines, {})) == ["This is not yet measured."]
    results = results_of(Row("follow_vs_core", 1.5, "", FOLLOWER_FIGURES), Row("follow_memory", 200, ""))
    assert list(comparisons.compared(lines, results))[2:] == [
        "| write each of 1,000 new files | **30 CPU µs** | Rucio's own bulk functions | 20 CPU µs |",
        "| the memory for these files | **200 MiB** |  |  |",
    ]


@pytest.mark.parametrize("workload", [*headlines.CHANGES, "one_file", "one_dataset"])
def test_the_readme_gives_the_workload_with_the_worst_ratio(workload: str) -> None:
    results = recorded.read(ROOT)
    slow = {"sender": 990_000, "receiver": 0, "checks": 0, "writer": 0, "logical": 1}
    rows = [
        row._replace(figures={**row.figures, **slow}) if row.name == f"life_{workload}" else row
        for row in headlines.by_name(results).values()
    ]
    *_, worst = headlines.readme(results_of(*rows))
    assert f"990 ms in the worst case ({WORKLOADS[workload].title}) |" in worst


def test_the_readme_has_five_figures_each_with_a_rival() -> None:
    _, _, *lines = headlines.readme(recorded.read(ROOT))
    assert [bool(re.search(r": \d", line.split("|")[3])) for line in lines] == [True] * 5


@pytest.mark.parametrize("page", ["README.md", pages.PAGE, "docs/operator/capacity.md"])
def test_each_table_of_figures_is_followed_by_its_commit(page: str) -> None:
    """This includes the tables that are written by hand."""
    text = (ROOT / page).read_text(encoding="utf-8")
    tables = re.findall(r"((?:^\|.*\n)+)((?:^[^|#\n].*\n|\n)*)", text, re.MULTILINE)
    of_figures = [(table, after) for table, after in tables if re.search(r" \| \**\d", table)]
    assert of_figures
    assert [table for table, after in of_figures if not re.search(r"on\scommits?\s[0-9a-f]{8}", after)] == []


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.servers
def test_real_nodes_and_the_script_make_the_same_rows() -> None:
    """The family fails if one of its four databases differs."""
    left_out.program("memcached", "memcached")
    rows = families.measure("stock_client", None, entries=2000)
    assert rows is not None
    assert [row.figures["units"] for row in rows] == [20]


@pytest.mark.long
@pytest.mark.postgres
def test_the_library_makes_each_change_that_the_nodes_make() -> None:
    """The family fails if a namespace differs from the rows of a Rucio."""
    rows = families.measure("library.life", None, entries=2000)
    assert rows is not None
    assert [row.name for row in rows] == [f"library_life_{name}" for name in WORKLOADS]


class Checkout:
    """Holds a repository with the pages and no results, whose families yield made-up rows."""

    def __init__(self, root: Path) -> None:
        self.root = root
        for path in (*pages.made(ROOT).keys() - {pages.PICTURE}, recorded.FILE):
            (root / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / path, root / path)
        (root / recorded.FILE).write_text("{}")
        (root / "src").mkdir()
        self.git("init", "--quiet")
        self.change_code()

    def git(self, *arguments: str) -> str:
        options = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
        return subprocess.check_output(["git", *options, *arguments], cwd=self.root, text=True)

    def commit(self) -> str:
        self.git("add", "--all")
        self.git("commit", "--quiet", "--message=Change something")
        return self.git("rev-parse", "HEAD")[:8]

    def change_code(self) -> None:
        with (self.root / "src/code.py").open("a") as file:
            file.write("pass\n")
        self.code = self.commit()

    def run(
        self, *arguments: str, failing: Collection[str] = (), meanwhile: Callable[[], None] = lambda: None
    ) -> tuple[int, list[str]]:
        """Returns the exit code, and the families that were measured."""
        measured = []
        names = {name for row in headlines.by_name(recorded.read(ROOT)).values() for name in row.figures}
        names |= {f"{database}{size}" for database in DATABASES for size in ("", "_tenth")}
        figures = {**dict.fromkeys(names, 10), **FOLLOWER_FIGURES, "sender": 50, "receiver": 20, "logical": 14}

        def measure(family: str, _: Optional[Path], entries: int) -> Optional[list[Row]]:
            measured.append(family)
            meanwhile()
            return None if family in failing else [Row(name, 7, "things", figures) for name in FAMILIES[family].names]

        return main(arguments, self.root, measure), measured

    def text(self, path: str = pages.PAGE) -> str:
        return " ".join((self.root / path).read_text(encoding="utf-8").split())

    def block(self, mark: str, path: str = pages.PAGE) -> str:
        return self.text(path).partition(f"<!-- measured: {mark} --> ")[2].partition(" <!--")[0]


@pytest.fixture
def checkout(tmp_path: Path) -> Checkout:
    return Checkout(tmp_path)


def test_a_run_changes_nothing_unless_it_is_recorded(checkout: Checkout) -> None:
    assert checkout.run("--quick", "downloads") == (0, ["downloads.speed", "downloads.memory", "downloads.limited"])
    assert checkout.git("status", "--porcelain") == ""


def test_a_whole_run_gives_one_commit_all_results_and_the_picture(checkout: Checkout) -> None:
    assert checkout.run("--record") == (0, list(FAMILIES))
    assert f"All figures were measured on commit {checkout.code}" in checkout.text()
    assert "| publishing new files | 10 files | **80 µs** | 14 µs | 5.71 |" in checkout.text()
    assert f"scope not shared | 10 datasets | **80 µs** {MISSED} |" in checkout.text()
    assert "| download 10 files of 1 MB, without an account | **10 files/s** | `rucio download` |" in checkout.text()
    assert "not yet measured" not in checkout.text() + checkout.text("README.md")
    assert "in the worst case (publishing new files) |" in checkout.text("README.md")
    assert "| publishing ten million new files | 8.3 minutes |" in checkout.text("docs/operator/capacity.md")
    labels = set(ElementTree.parse(checkout.root / pages.PICTURE).getroot().itertext())
    assert {workload.title for workload in WORKLOADS.values()} <= labels


def test_a_run_goes_on_with_the_family_that_failed_also_after_its_pages_were_committed(checkout: Checkout) -> None:
    assert checkout.run("--record", failing=["life"]) == (1, list(FAMILIES))
    assert "These families are not yet measured: `life`." in checkout.text()
    assert not (checkout.root / pages.PICTURE).exists()
    checkout.commit()
    assert checkout.run("--record") == (0, ["life"])
    assert f"All figures were measured on commit {checkout.code}" in checkout.text()
    assert "one run" not in checkout.text()
    assert checkout.run("--record", "query") == (0, ["query"])
    assert checkout.run("--record", "--quick") == (0, list(FAMILIES))


def test_families_of_different_commits_each_name_their_own(checkout: Checkout) -> None:
    checkout.run("--record", "life")
    before = checkout.code
    checkout.change_code()
    checkout.run("--record", "query")
    assert f"`life.attachments`, `life.records`, `life.single` were measured on commit {before}" in checkout.text()
    assert f"`query` were measured on commit {checkout.code}" in checkout.text()
    assert "All figures" not in checkout.text()
    assert checkout.block("workloads").endswith(f"| Measured on commit {before}.")
    assert checkout.block("searches").endswith(f"| Measured on commit {checkout.code}.")
    assert checkout.block("follow") == "This is not yet measured."
    assert checkout.code not in checkout.block("headlines", "README.md")
    checkout.run("--record", "stock_client")
    assert set(re.findall(r"\b[0-9a-f]{8}\b", checkout.block("headlines", "README.md"))) == {before, checkout.code}


def test_each_missed_goal_is_shown_also_if_no_table_has_its_row(checkout: Checkout) -> None:
    rows = [
        Row("follow_vs_core", 1.501, "times", FOLLOWER_FIGURES),
        Row("follow_memory", 512, "MiB"),
        Row("verify_two_workers", 1.6, "times"),
        Row("commit_to_visible_ms", 9999, "ms, without a goal", {"slowest": 1, "rival": 1}),
    ]
    recorded.save(checkout.root, "any", results_of(*rows)["any"])
    checkout.run("--pages")
    assert "misses 2 of the 3 goals" in checkout.block("missed")
    assert "| `follow_vs_core` | ≤ 1.5 | **1.501** times |" in checkout.block("missed")
    assert "| `verify_two_workers` | ≥ 1.7 | **1.6** times |" in checkout.block("missed")
    assert "follow_memory" not in checkout.block("missed")
    assert f"| **30 CPU µs** {MISSED} |" in checkout.block("follow")
    assert "| **512 MiB** |" in checkout.block("follow")


def test_code_that_no_commit_names_is_not_recorded(checkout: Checkout, capsys: pytest.CaptureFixture[str]) -> None:
    assert checkout.run("--record", meanwhile=checkout.change_code) == (1, ["life"])
    assert "the code has changed while life was measured" in capsys.readouterr().err
    (checkout.root / "src/new.py").touch()
    assert checkout.run("--record") == (1, [])
    assert "src/new.py" in capsys.readouterr().err
    assert recorded.read(checkout.root) == {}
