"""Tests that tests share only tests/support, and that their folders follow the source."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TESTS = ROOT / "tests"

_IMPORT = re.compile(r"^ *(?:from (?:tests|\.)[\w.]* import (?:\([^)]*\)|.*)|import tests\b.*)", re.MULTILINE)
ACROSS_PACKAGES = {
    "compatibility",
    "conformance",
    "models",
    "property",
    "repository",
    "stored_data",
    "support",
    "system",
}
ACROSS_THE_BRIDGE = {"costs", "faults", "values"}


def imports_of_tests(text: str) -> list[str]:
    """Returns the imports of test modules in `text`, also those in programs that are strings."""
    return [found for found in _IMPORT.findall(text) if re.search(r"\btest_\w", found)]


def packages_in(folder: Path) -> set[str]:
    return {path.parent.name for path in folder.glob("*/__init__.py")}


def test_nothing_imports_a_test_module() -> None:
    """If this fails, move what is shared to tests/support."""
    paths = [*TESTS.rglob("*.py"), *(ROOT / "benchmarks").rglob("*.py")]
    found = {str(path.relative_to(ROOT)): imports_of_tests(path.read_text(encoding="utf-8")) for path in paths}
    assert {path: imports for path, imports in found.items() if imports} == {}


@pytest.mark.parametrize(("folder", "across"), [("", ACROSS_PACKAGES), ("rucio_bridge", ACROSS_THE_BRIDGE)])
def test_the_folders_are_named_after_the_packages_of_the_source(folder: str, across: set[str]) -> None:
    assert packages_in(TESTS / folder) - packages_in(ROOT / "src/nsync" / folder) == across
    assert list((TESTS / folder).glob("test_*.py")) == []


@pytest.mark.parametrize(
    ("text", "is_found"),
    [
        ("from tests.common.test_clocks import wait", True),
        ("    from tests.common import (\n        test_clocks,\n    )", True),
        ("import tests.common.test_clocks as clocks", True),
        ("from .test_clocks import wait", True),
        ("from tests.support.testbeds import run", False),
    ],
)
def test_each_form_of_an_import_is_found(text: str, is_found: bool) -> None:
    assert bool(imports_of_tests(text)) == is_found
