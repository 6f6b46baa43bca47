"""Provides fresh instances to the tests that must find the faults."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.bridge.held_files import Holder, holders
from tests.support.bridge.restoring import machines
from tests.support.databases.instances import Instance
from tests.support.databases.prepared import Prepared
from tests.support.follower.site import FollowingSite, following, postgresql_engine
from tests.support.programs.postgres import Server
from tests.support.web import queried_server, requested_server
from tests.support.web.odd_names_site import filled
from tests.support.web.storage_site import Site

__all__ = ["machines"]

# Each test gets its own, because what one fault has written would fail the test of the next.
server = pytest.fixture(queried_server.server.__wrapped__)
world = pytest.fixture(requested_server.world.__wrapped__)


@pytest.fixture
def either(federation: list[Instance]) -> list[Instance]:
    """Provides the instances on SQLite alone."""
    return federation


@pytest.fixture
def either_pair(sqlite_pair: list[Instance]) -> list[Instance]:
    return sqlite_pair


@pytest.fixture
def site(template_database: Path, tmp_path: Path) -> Iterator[Site]:
    with filled(template_database, tmp_path) as made:
        yield made


@pytest.fixture
def following_site(postgres_server: Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[FollowingSite]:
    """Provides what the follower's tests call `site`."""
    with postgresql_engine(postgres_server) as engine, following(engine, monkeypatch, tmp_path) as made:
        yield made


@pytest.fixture
def pair(prepared: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Holder]]:
    with Prepared(prepared).copied(tmp_path_factory.mktemp("pair")) as made, holders(made[:2]) as found:
        yield found
