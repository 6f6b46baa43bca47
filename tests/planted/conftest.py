"""Provides the instances of tests/bridge to the tests that must find the faults."""

from tests.bridge.conftest import prepared, prepared_postgresql
from tests.bridge.test_restored import machines
from tests.bridge.web.test_query import server
from tests.bridge.web.test_requests import world
from tests.bridge.whole.conftest import prepared_pair

__all__ = ["machines", "prepared", "prepared_pair", "prepared_postgresql", "server", "world"]
