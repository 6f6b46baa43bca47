"""Configures Rucio for all tests, and provides Rucio databases that tests copy.

Rucio reads its configuration and policy when it is imported. So RUCIO_CONFIG is set here, in the
file that pytest imports before all tests. Each database to copy is made once, by Rucio's own
build_database.
"""

from __future__ import annotations

import configparser
import gc
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Callable, Optional

import pytest
from sqlalchemy import Engine

from nsync.store.sql.stand_alone import create_tables, open_store
from tests.support.programs import postgres

pytest_plugins = [f"tests.support.plugins.{name}" for name in ("costs", "repetitions", "savings", "tiers", "whole_run")]

# An `assert` in these helpers shows its values when it fails, as one in a test does.
pytest.register_assert_rewrite(
    *(f"tests.support.{name}" for name in ("bridge", "network", "scenarios", "stores", "web"))
)

os.environ["NSYNC_PATIENCE"] = "0"  # many tests read from storage that fails for good

_HOME = Path(tempfile.mkdtemp(prefix="nsync-tests-"))
_SQLITE_CONFIG = _HOME / "sqlite.cfg"


def _write_config() -> None:
    from nsync.testbed import instance, layout

    template = layout.plan(_HOME, 1).instances[0]
    instance.write_files(template)
    config = configparser.ConfigParser(interpolation=None)
    config.read(template.server_config)
    # Rucio's own metadata plugins are used, as if nsync had none. Its plugin has tests of its own.
    config.remove_section("metadata")
    with _SQLITE_CONFIG.open("w", encoding="utf-8") as file:
        config.write(file)
    config["database"]["schema"] = postgres.SCHEMA
    with template.server_config.open("w", encoding="utf-8") as file:
        config.write(file)
    os.environ.update({"RUCIO_HOME": str(template.home), "RUCIO_CONFIG": str(template.server_config)})


def _take_own_ports() -> None:
    """Gives each worker of xdist its own ports. A port looks free until its server has started, and
    while that is stopped."""
    from nsync.testbed import layout

    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    layout._PORTS = layout._PORTS[worker::workers]


try:
    import rucio.common  # noqa: F401 - nsync itself installs a file below `rucio`

    HAS_RUCIO = True
    _take_own_ports()
    _write_config()
except ImportError:
    HAS_RUCIO = False


if HAS_RUCIO:
    pytest_plugins.append("tests.support.plugins.instances")

_NO_RUCIO = ("property", "conformance", "models/simulation")
"""The folders with tests that need no Rucio. Modules in all other folders import Rucio when
they are collected, so a mark at a test would come too late."""


def pytest_ignore_collect(collection_path: Path) -> Optional[bool]:
    if HAS_RUCIO:
        return None
    folders = [Path(__file__).parent / name for name in _NO_RUCIO]
    is_needed = any(
        collection_path.is_relative_to(folder) or folder.is_relative_to(collection_path) for folder in folders
    )
    return None if is_needed else True


def pytest_report_header() -> list[str]:
    """Says that tests are left out because Rucio is not installed."""
    return [] if HAS_RUCIO else [f"rucio is not installed here: only the tests in {', '.join(_NO_RUCIO)} are run"]


def pytest_sessionfinish() -> None:
    shutil.rmtree(_HOME, ignore_errors=True)
    # For `make coverage`: xdist kills a worker that is slow to exit, before it has saved its data.
    if "coverage" in sys.modules and (measuring := sys.modules["coverage"].Coverage.current()):
        measuring.save()


@pytest.fixture(scope="session")
def template_database() -> Iterator[Path]:
    """Provides a Rucio database on SQLite with the account root, an RSE called DISK, and nsync's
    tables and triggers."""
    from tests.support.databases.new_rucio import initdb

    home = Path(os.environ["RUCIO_HOME"])
    environment = {**os.environ, "RUCIO_CONFIG": str(_SQLITE_CONFIG)}
    subprocess.run(initdb(home / "rse"), check=True, env=environment)
    from tests.support.databases.instances import install

    path = home / "rucio.db"
    install(path)
    connection = sqlite3.connect(path)
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    connection.close()
    yield path


@pytest.fixture(scope="session")
def postgres_server() -> Iterator[postgres.Server]:
    """Provides one PostgreSQL server for all tests of this process."""
    with postgres.serve() as server:
        yield server


@pytest.fixture(scope="session")
def rucio_on_postgres(postgres_server: postgres.Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Provides the name of a Rucio database on PostgreSQL, with nsync's tables and triggers, to
    copy."""
    from tests.support.databases.prepared import empty_postgres

    with empty_postgres(postgres_server, tmp_path_factory.mktemp("postgres")) as name:
        yield name


@pytest.fixture(scope="module")
def collecting_sockets() -> Iterator[None]:
    """For modules that end a gossip: aiohttp leaves the socket of a cancelled connect to the
    garbage collector. They ignore its warning, which must not reach the next module."""
    yield
    gc.collect()


@pytest.fixture
def cache() -> Iterator[Callable[[], str]]:
    """Provides a function that starts a memcached and returns its address. Each instance needs its
    own."""
    from tests.support.programs import memcached  # it needs the testbed's dependencies

    with ExitStack() as servers:
        yield lambda: servers.enter_context(memcached.serve())


@pytest.fixture
def postgres_url(postgres_server: postgres.Server) -> Iterator[str]:
    """Provides the URL of a new, empty database. It is dropped after the test."""
    with postgres_server.database() as url:
        yield url


@pytest.fixture(scope="module")
def postgres_engine(postgres_server: postgres.Server) -> Iterator[Engine]:
    """Provides a PostgreSQL database with the nsync tables for one module. Its tests must empty the
    tables themselves."""
    with postgres_server.database() as url:
        engine = open_store(url)
        create_tables(engine)
        yield engine
        engine.dispose()


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.postgres)])
def store_url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """Provides the URL of a new, empty database. The test runs once on SQLite and once on
    PostgreSQL."""
    return (
        f"sqlite:///{tmp_path / 'nsync.db'}"
        if request.param == "sqlite"
        else str(request.getfixturevalue("postgres_url"))
    )
