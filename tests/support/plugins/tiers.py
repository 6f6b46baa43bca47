"""Puts each test into exactly one tier, and runs the tiers that `--tier` names: a plugin of pytest.

Without the option, pytest runs `quick` and `system`, and with full numbers also `long`
(tests.support.plugins.repetitions). docs/developer/testing.md says what belongs in each tier.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Optional

import pytest

from tests.support.plugins import repetitions

ROOT = Path(__file__).parents[3]

TIERS = ("quick", "system", "long", "installation", "containers")
"""The names of the tiers, and of their markers."""
QUICK_PATHS = ("conformance/", "property/", "unit/core/", "unit/test_crdt.py")


def tier_of(path: str, shows_a_rule: bool, markers: Sequence[str]) -> str:
    """Returns the tier of a test, whose file is `path` below tests/. Its nearest marker is the
    first."""
    if path.startswith("containers/"):
        return "containers"
    if "installation" in markers:
        return "installation"
    if "long" in markers:
        return "long"
    if shows_a_rule:
        return "quick"
    for marker in markers:
        if marker in TIERS:
            return marker
    return "quick" if path.startswith(QUICK_PATHS) else "system"


@cache
def tests_of_promises() -> frozenset[str]:
    """Returns the first test of each rule, as FILE::FUNCTION."""
    rules = (ROOT / "docs/developer/rules.md").read_text(encoding="utf-8").split("\n## ")
    return frozenset(found[1] for rule in rules if (found := re.search(r"`(tests/\S+::test_\w+)", rule)))


# ---- the hooks of pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", action="append", choices=TIERS, help="run the tests of this tier; can be repeated")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> Optional[bool]:
    """Spares the quick tier the import of files that have no test for it."""
    is_test_file = collection_path.match("test_*.py") and collection_path.is_relative_to(ROOT / "tests")
    if list(_wanted_tiers(config)) != ["quick"] or not is_test_file:
        return None
    path = collection_path.relative_to(ROOT / "tests").as_posix()
    if path.startswith(QUICK_PATHS) or any(test.startswith(f"tests/{path}::") for test in tests_of_promises()):
        return None
    return None if "mark.quick" in collection_path.read_text(encoding="utf-8") else True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    wanted = _wanted_tiers(config)
    selected, deselected = [], []
    rules_left = set(tests_of_promises())
    for item in items:
        function = item.nodeid.partition("[")[0]
        markers = [marker.name for marker in item.iter_markers()]
        tier = tier_of(item.nodeid.removeprefix("tests/"), function in rules_left, markers)
        if tier == "quick":
            rules_left.discard(function)  # one case of it is enough
        if tier in wanted:
            selected.append(item)
        else:
            deselected.append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


def _wanted_tiers(config: pytest.Config) -> Sequence[str]:
    if named := config.getoption("tier"):
        return named
    return ("quick", "system", "long") if repetitions.LONG else ("quick", "system")
