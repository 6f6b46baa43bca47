"""Decides how often a test tries what could be tried for ever.

Usually it tries a sample. With the variable NSYNC_LONG it tries the full number. Both are the same
cases in each run. With NSYNC_RANDOM, Hypothesis draws the full number of new examples.
"""

from __future__ import annotations

import os

import pytest
from hypothesis import settings

RANDOM = "NSYNC_RANDOM" in os.environ
LONG = RANDOM or "NSYNC_LONG" in os.environ
LONG_TEST_S_MAX = 1800
"""The limit of a test with full numbers that has none of its own. The usual one is for a sample."""


def times(sample: int, full: int) -> int:
    """Returns how often to try something: `sample` times, or `full` times in a long run."""
    return full if LONG else sample


settings.register_profile(
    "nsync",
    deadline=None,
    max_examples=times(10, 200),
    derandomize=not RANDOM,
    database=None,
    print_blob=True,
    report_multiple_bugs=False,
)
settings.load_profile("nsync")


def pytest_report_header() -> str:
    if RANDOM:
        return "new random examples; add each one that fails as a fixed case"
    return "full numbers" if LONG else "a sample; 'make test-long' takes full numbers"


def pytest_itemcollected(item: pytest.Item) -> None:
    if LONG and not item.get_closest_marker("timeout"):
        item.add_marker(pytest.mark.timeout(LONG_TEST_S_MAX))
