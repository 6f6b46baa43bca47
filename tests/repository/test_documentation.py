"""Tests that every link, rule, test and file that a document names exists."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from tools.reference.__main__ import CLONE

from tests.support.documentation import DOCUMENTS, ROOT

RULES = ROOT / "docs/developer/rules.md"

RULE = re.compile(r"\bR\d+\.\d+\b|\b(?:DESIGN|STYLE) \d+")
"""Also finds chapters of texts that are not in this repository, so that the test reports them."""
TEST = re.compile(r"`(tests/[\w/]+\.py)::(\w+)`")
LINKED_TEST = re.compile(r'^\[[\w-]+\]: (\S+\.py) "(test_\w+)"$', re.MULTILINE)
PATH = re.compile(r"`((?:src|tests|examples|docs|benchmarks|tools)/[\w./-]+)(?:::\w+)?`")

TASK_PAGE_WORDS_MAX = 1800
"""Nine minutes of reading. Tables that people look things up in belong to docs/reference."""

each_document = pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))


@cache
def prose(document: Path) -> str:
    """Returns the text without blocks of code, and without what a program has written into it."""
    text = document.read_text(encoding="utf-8")
    text = re.sub(r"^```.*?^```$|<!-- measured.*?<!-- end of measured -->", "", text, flags=re.DOTALL | re.MULTILINE)
    return re.sub(r"(?:(?<=\n\n)|\A)(?: {4,}.*\n+)+", "\n", text)


@cache
def anchors(document: Path) -> frozenset[str]:
    """Returns the anchors that GitHub makes from the headings."""
    found: Counter[str] = Counter()
    names = set()
    for heading in re.findall(r"^#+ (.+)$", prose(document), re.MULTILINE):
        name = re.sub(r"[^\w\- ]", "", re.sub(r"\]\([^)]*\)", "", heading).lower()).replace(" ", "-")
        names.add(f"{name}-{found[name]}" if found[name] else name)
        found[name] += 1
    return frozenset(names)


def links(document: Path) -> Iterator[str]:
    """Yields every link to a file or an anchor, including links that are defined at the end."""
    text = re.sub(r"`[^`\n]*`", "", prose(document))
    for link in re.findall(r"\]\(([^)\s]+)\)", text) + re.findall(r"^\[[^\]]+\]: (\S+)", text, re.MULTILINE):
        if "://" not in link:
            yield link


def is_there(document: Path, link: str) -> bool:
    path, _, anchor = link.partition("#")
    target = (document.parent / path).resolve() if path else document
    return target.exists() and (not anchor or anchor in anchors(target))


@cache
def functions_in(path: Path) -> frozenset[str]:
    tree = ast.parse(path.read_text(encoding="utf-8")) if path.exists() else ast.Module([], [])
    return frozenset(node.name for node in tree.body if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)))


@each_document
def test_every_link_leads_somewhere(document: Path) -> None:
    assert [link for link in links(document) if not is_there(document, link)] == []


@each_document
def test_every_short_link_is_defined(document: Path) -> None:
    text = re.sub(r"`[^`\n]*`", "", prose(document))
    defined = set(re.findall(r"^\[([^\]]+)\]: ", text, re.MULTILINE))
    used = set(re.findall(r"\[(R\d+\.\d+|[\w/]+\.py)\](?![(:\[])", text))
    assert used - defined == set()
    assert {name for name in defined if RULE.fullmatch(name)} <= used


@each_document
def test_every_file_and_test_that_is_named_exists(document: Path) -> None:
    text = document.read_text(encoding="utf-8")
    assert [path for path in PATH.findall(text) if not (ROOT / path).exists()] == []
    assert [name for path, name in TEST.findall(text) if name not in functions_in(ROOT / path)] == []
    assert [name for path, name in LINKED_TEST.findall(text) if name not in functions_in(document.parent / path)] == []


def test_each_task_fits_one_page() -> None:
    pages = [*ROOT.glob("docs/user/*.md"), *ROOT.glob("docs/operator/*.md")]
    words = {page.name: len(page.read_text(encoding="utf-8").split()) for page in pages}
    assert {name: count for name, count in words.items() if count > TASK_PAGE_WORDS_MAX} == {}
    assert words


def test_each_role_begins_with_the_one_command_that_gets_the_source() -> None:
    pages = [ROOT / f"docs/started/{role}.md" for role in ("reader", "curator", "operator", "programmer")]
    assert [page.name for page in pages if CLONE not in page.read_text(encoding="utf-8")] == []


def test_generated_sections_are_up_to_date() -> None:
    """Runs in a process of its own, because other tests register metrics and change the config."""
    command = [sys.executable, "-m", "tools.reference", "--check"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_every_rule_that_is_cited_has_its_text() -> None:
    """In ranges such as R4.2-R4.4, only the first and the last rule are checked."""
    written = set(re.findall(r"^## (R\d+\.\d+) ", RULES.read_text(encoding="utf-8"), re.MULTILINE))
    code = [path for folder in ("src", "tests", "benchmarks", "examples") for path in (ROOT / folder).rglob("*.py")]
    cited = {path: set(RULE.findall(path.read_text(encoding="utf-8"))) for path in [*code, *DOCUMENTS]}
    missing = {str(path.relative_to(ROOT)): rules - written for path, rules in cited.items() if rules - written}
    assert missing == {}
    assert written


def test_every_rule_names_a_test() -> None:
    _, *rules = re.split(r"^## ", RULES.read_text(encoding="utf-8"), flags=re.MULTILINE)
    assert [rule.splitlines()[0] for rule in rules if not TEST.search(rule)] == []


def test_each_revision_of_the_tables_has_its_commit() -> None:
    revisions = {path.name[:4] for path in (ROOT / "src/nsync/store/migrations/versions").glob("0*.py")}
    page = (ROOT / "docs/compatibility.md").read_text(encoding="utf-8")
    assert set(re.findall(r"tables (\d{4})[^|\n]*\| [0-9a-f]{7,} \|", page)) == revisions
