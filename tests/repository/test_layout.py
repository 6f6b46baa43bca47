"""Tests that tests share only tests/support, and that unit tests need no PostgreSQL."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TESTS = ROOT / "tests"

_IMPORT = re.compile(r"^ *(?:from (?:tests|\.)[\w.]* import (?:\([^)]*\)|.*)|import tests\b.*)", re.MULTILINE)
_POSTGRESQL = re.compile(r"\b(?:store_url|postgres_(?:server|url|engine)|rucio_on_postgres|mark\.postgres)\b")


def imports_of_tests(text: str) -> list[str]:
    """Returns the imports of test modules in `text`, also those in programs that are strings."""
    return [found for found in _IMPORT.findall(text) if re.search(r"\btest_\w", found)]


def modules(folder: Path) -> list[Path]:
    return sorted(path for path in folder.rglob("*.py") if path.stem not in ("__init__", "__main__", "conftest"))


def test_nothing_imports_a_test_module() -> None:
    """If this fails, move what is shared to tests/support."""
    paths = [*TESTS.rglob("*.py"), *(ROOT / "benchmarks").rglob("*.py")]
    found = {str(path.relative_to(ROOT)): imports_of_tests(path.read_text(encoding="utf-8")) for path in paths}
    assert {path: imports for path, imports in found.items() if imports} == {}


def test_no_unit_test_needs_postgresql() -> None:
    """If this fails, move the test to tests/integration."""
    assert [path for path in modules(TESTS / "unit") if _POSTGRESQL.search(path.read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize(
    ("text", "is_found"),
    [
        ("from tests.unit.test_clocks import wait", True),
        ("    from tests.unit import (\n        test_clocks,\n    )", True),
        ("import tests.unit.test_clocks as clocks", True),
        ("from .test_clocks import wait", True),
        ("from tests.support.testbeds import run", False),
    ],
)
def test_each_form_of_an_import_is_found(text: str, is_found: bool) -> None:
    assert bool(imports_of_tests(text)) == is_found
