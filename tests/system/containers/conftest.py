"""Provides the federation of compose, and keeps these tests from the engine of the machine."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tests.system.containers import compose
from tests.system.containers.__main__ import STEP_VARIABLE

TEST_S_MAX = 1800
"""The time limit of a test with its fixtures. It only ends a test that hangs."""


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.timeout(TEST_S_MAX))


@pytest.fixture(scope="package", autouse=True)
def in_own_namespaces() -> None:
    if os.environ.get(STEP_VARIABLE) != "run":
        pytest.fail("these tests need their own engine and network; run 'make test-containers'", pytrace=False)


@pytest.fixture(scope="module")
def federation() -> Iterator[compose.Federation]:
    """Provides atlas, cms and belle2 in containers, for one module."""
    with compose.running() as running:
        yield running
