"""Provides the instances of tests/bridge to the tests that must find the faults."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.bridge.conftest import prepared, prepared_postgresql
from tests.bridge.test_restored import machines
from tests.bridge.web.test_names import filled
from tests.bridge.web.test_query import server
from tests.bridge.web.test_requests import world
from tests.bridge.web.test_storage_tokens import Site
from tests.bridge.whole.conftest import prepared_pair

__all__ = ["machines", "prepared", "prepared_pair", "prepared_postgresql", "server", "world"]


@pytest.fixture
def site(template_database: Path, tmp_path: Path) -> Iterator[Site]:
    with filled(template_database, tmp_path) as made:
        yield made
