"""Puts each test into exactly one tier, and runs the tiers that `--tier` names: a plugin of pytest.

Without the option, pytest runs `quick` and `system`, and with full numbers also `long`
(tests.support.plugins.repetitions). docs/developer/testing.md says what belongs in each tier.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import pytest

from tests.support.plugins import repetitions

ROOT = Path(__file__).parents[3]

TIERS = ("quick", "system", "long", "installation", "containers")
"""The names of the tiers, and of their markers."""
SYSTEM_FOLDERS = ("bridge", "compatibility", "deploy", "integration", "sites")


def tier_of(folder: str, function: str, markers: Sequence[str]) -> str:
    """Returns the tier of a test in a folder of tests/. Its nearest marker is the first."""
    if folder == "containers":
        return "containers"
    if "installation" in markers:
        return "installation"
    if "long" in markers:
        return "long"
    if function in tests_of_promises():
        return "quick"
    for marker in markers:
        if marker in TIERS:
            return marker
    return "system" if folder in SYSTEM_FOLDERS else "quick"


@cache
def tests_of_promises() -> frozenset[str]:
    """Returns the name of the first test of each rule."""
    rules = (ROOT / "docs/developer/rules.md").read_text(encoding="utf-8").split("\n## ")
    return frozenset(found[1] for rule in rules if (found := re.search(r"::(test_\w+)", rule)))


# ---- the hooks of pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", action="append", choices=TIERS, help="run the tests of this tier; can be repeated")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    wanted = _wanted_tiers(config)
    selected, deselected = [], []
    for item in items:
        folder = item.nodeid.removeprefix("tests/").partition("/")[0]
        markers = [marker.name for marker in item.iter_markers()]
        if tier_of(folder, item.originalname, markers) in wanted:
            selected.append(item)
        else:
            deselected.append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


def _wanted_tiers(config: pytest.Config) -> Sequence[str]:
    if named := config.getoption("tier"):
        return named
    return ("quick", "system", "long") if repetitions.LONG else ("quick", "system")
