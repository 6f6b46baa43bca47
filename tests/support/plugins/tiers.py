"""Puts each test into exactly one tier, and runs the tiers that `--tier` names: a plugin of pytest.

Without the option, pytest runs `quick` and `system`. With full numbers
(tests.support.plugins.repetitions) it runs what such a run leaves undone: the tier `long`, and the
tests of those two that then do more. docs/developer/testing.md says what belongs in each tier.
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
PARTS = {
    "core": ("common/", "conformance/", "core/", "crdt/", "models/fuzz/", "property/", "records/", "store/"),
    "simulation": ("models/simulation/",),
    "sharing": ("models/histories/test_short_histories.py",),
    "walks": ("models/histories/test_short_histories.py::test_random_walks", "rucio_bridge/outgoing/test_preview.py"),
    "histories": (
        "models/histories/",
        "rucio_bridge/incoming/test_rows_in_use.py",
        "rucio_bridge/outgoing/test_runs.py",
    ),
    "twins": ("rucio_bridge/status/",),
    "private": (
        "rucio_bridge/values/test_doubtful_values.py::test_doubtful_values_stay_whole_and_at_home_in_random_histories",
        "rucio_bridge/values/test_private_values.py::test_private_values_stay_whole_and_at_home_in_random_histories",
    ),
    "values": tuple(f"rucio_bridge/{name}/" for name in ("completeness", "diagnosis", "storage", "sums", "values")),
    "visibility": ("models/histories/test_visibility.py", "web/test_public.py", "web/test_without_a_grant.py"),
    "users": ("client/", "system/users/", "web/"),
    "copies": ("preservation/", "rucio_bridge/withdrawal/", "system/preservation/"),
    "deletions": ("rucio_bridge/withdrawal/test_deletion_worlds.py",),
    "imports": ("follower/", "importing/", "system/sidecar/"),
    "following": ("system/sidecar/test_short_histories.py",),
    "bridge": ("rucio_access/", "rucio_bridge/", "stored_data/"),
    "commands": ("cli/", "curation/", "federation/", "instance/", "monitoring/"),
    "nodes": ("library/", "node/", "transport/"),
    "planted": ("models/planted/",),
    "sites": ("",),
}
"""The parts of the long run, with the prefixes of their tests. The longest match decides."""


def tier_of(shows_a_rule: bool, markers: Sequence[str]) -> str:
    """Returns the tier of a test. Its nearest marker is the first."""
    for tier in ("containers", "installation", "long"):
        if tier in markers:
            return tier
    if shows_a_rule:
        return "quick"
    for marker in markers:
        if marker in TIERS:
            return marker
    return "system"


def part_of(path: str) -> str:
    """Returns the part of the long run to which a test belongs. `path` is below tests/."""
    parts_by_prefix = {prefix: part for part, prefixes in PARTS.items() for prefix in prefixes}
    fitting = [prefix for prefix in parts_by_prefix if path.startswith(prefix)]
    return parts_by_prefix[max(fitting, key=len)]


@cache
def tests_of_promises() -> frozenset[str]:
    """Returns the first test of each rule, as FILE::FUNCTION."""
    rules = (ROOT / "docs/developer/rules.md").read_text(encoding="utf-8").split("\n## ")
    return frozenset(found[1] for rule in rules if (found := re.search(r"`(tests/\S+::test_\w+)", rule)))


# ---- the hooks of pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", action="append", choices=TIERS, help="run the tests of this tier; can be repeated")
    parser.addoption("--part", choices=list(PARTS), help="run only the tests of this part of the long run")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> Optional[bool]:
    """Spares the quick tier, and a part of the long run, the import of files that have no test for
    them."""
    if not (collection_path.match("test_*.py") and collection_path.is_relative_to(ROOT / "tests")):
        return None
    path, part = collection_path.relative_to(ROOT / "tests").as_posix(), config.getoption("part")
    if part and part != part_of(path) and not any(prefix.startswith(f"{path}::") for prefix in PARTS[part]):
        return True
    if config.getoption("tier") != ["quick"]:
        return None
    if any(test.startswith(f"tests/{path}::") for test in tests_of_promises()):
        return None
    return None if "mark.quick" in collection_path.read_text(encoding="utf-8") else True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    selected, deselected = [], []
    rules_left = set(tests_of_promises())
    for item in items:
        function = item.nodeid.partition("[")[0]
        markers = [marker.name for marker in item.iter_markers()]
        tier = tier_of(function in rules_left, markers)
        if tier == "quick":
            rules_left.discard(function)  # one case of it is enough
        if _is_wanted(config, item, tier):
            selected.append(item)
        else:
            deselected.append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


def _is_wanted(config: pytest.Config, item: pytest.Function, tier: str) -> bool:
    part = config.getoption("part")
    if part and part != part_of(item.nodeid.removeprefix("tests/")):
        return False
    if named := config.getoption("tier"):
        return tier in named
    if tier in ("quick", "system"):
        return not repetitions.LONG or repetitions.grows(item)
    return tier == "long" and repetitions.LONG
