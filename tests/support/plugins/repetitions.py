"""Decides how much is tested: `make test` runs a sample, and `make test-long` runs everything.

`make test-long` sets NSYNC_LONG. The sample is always the same. The long run takes new random
examples, plays more seeds, and also runs the tests that are marked `long`. The file `.test-long`
lists the tests that have passed at this commit. They are not run again.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from hypothesis import settings

LONG = "NSYNC_LONG" in os.environ
PASSED = Path(__file__).parents[3] / ".test-long"
LONG_TEST_S_MAX = 1800
"""Limits a test of the long run that has no limit of its own. The usual one is for a sample."""


def times(sample: int, full: int) -> int:
    """Returns how often to try something that could be tried for ever: `sample` times, or `full`
    times in the long run."""
    return full if LONG else sample


settings.register_profile(
    "nsync", deadline=None, max_examples=times(10, 200), derandomize=not LONG, database=None, print_blob=True
)
settings.load_profile("nsync")


def commit() -> str:
    return subprocess.run(
        ["git", "rev-parse", "HEAD"], cwd=PASSED.parent, capture_output=True, text=True, check=True
    ).stdout.strip()


def passed() -> set[str]:
    """Returns the tests that a long run has passed at this commit."""
    if not LONG or not PASSED.exists():
        return set()
    at_commit, *tests = PASSED.read_text(encoding="utf-8").splitlines()
    return set(tests) if at_commit == commit() else set()


def pytest_report_header() -> str:
    return (
        f"full numbers; {len(passed())} tests passed before at this commit"
        if LONG
        else "a sample; 'make test-long' takes full numbers"
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items if LONG else ():
        if not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(LONG_TEST_S_MAX))
    done = passed()
    left_out = [item for item in items if item.nodeid in done or (item.get_closest_marker("long") and not LONG)]
    if left_out:
        config.hook.pytest_deselected(items=left_out)
        items[:] = [item for item in items if item not in left_out]


def pytest_sessionstart(session: pytest.Session) -> None:
    """Begins the list of passed tests anew for each commit."""
    if LONG and not hasattr(session.config, "workerinput") and not passed():
        PASSED.write_text(commit() + "\n", encoding="utf-8")


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Notes each test that has passed. If several processes run the tests, only the one that
    distributes them writes."""
    if LONG and report.when == "call" and report.passed and "PYTEST_XDIST_WORKER" not in os.environ:
        with PASSED.open("a", encoding="utf-8") as file:
            file.write(report.nodeid + "\n")
