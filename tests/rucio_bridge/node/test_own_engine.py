"""Tests that nsync's engines are made as Rucio's is, and leave Rucio's alone. Rucio's own
`get_engine` is the oracle."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from rucio.common import config as rucio_config
from rucio.db.sqla import session as rucio_session
from sqlalchemy import Engine, NullPool
from sqlalchemy.exc import OperationalError

from nsync.rucio_access.host import engine as host
from nsync.rucio_access.host import process
from nsync.web.auth import accounts
from tests.support.programs.postgres import SCHEMA

pytestmark = pytest.mark.postgres

Configure = Callable[..., Engine]


@pytest.fixture
def configure(postgres_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Configure]:
    """Provides a function that replaces [database], and returns the engine that Rucio makes."""
    parser = rucio_config.get_config()
    before = dict(parser["database"])
    monkeypatch.setattr(rucio_session, "_ENGINE", None)
    monkeypatch.setattr(host, "_MADE", {})
    monkeypatch.setattr(process, "_is_own", False)

    def configure(query: str = "", **options: str) -> Engine:
        parser["database"] = {"default": postgres_url + query, **options}
        return rucio_session.get_engine()

    yield configure
    for engine in (rucio_session.get_engine(), *host._MADE.values()):
        engine.dispose()
    parser["database"] = before
    parser.remove_section("reaper-database")


def ask(engine: Engine, sql: str) -> Any:
    with engine.connect() as connection:
        return connection.exec_driver_sql(sql).scalar()


def options_of(engine: Engine) -> dict[str, Any]:
    names = ("_max_overflow", "_timeout", "_recycle", "_reset_on_return", "echo")
    found = {name: getattr(engine.pool, name, None) for name in names}
    return {**found, "class": type(engine.pool), "size": getattr(getattr(engine.pool, "_pool", None), "maxsize", None)}


def listeners_of(engine: Engine) -> dict[str, list[Any]]:
    targets = (engine.dispatch, engine.pool.dispatch, engine.dialect.dispatch)
    return {name: list(getattr(target, name)) for target in targets for name in target._event_names}


@pytest.mark.parametrize(
    "options",
    [
        {"pool_size": "2", "max_overflow": "1", "pool_timeout": "7", "pool_recycle": "600"},
        {"pool_size": "3", "max_overflow": "0", "pool_reset_on_return": "commit", "pool_recycle": "soon"},
        {"poolclass": "NullPool", "pool_recycle": "600"},
        {"poolclass": "singletonthreadpool"},
    ],
)
def test_the_pools_have_rucios_options(configure: Configure, options: dict[str, str]) -> None:
    rucios = configure(**options)
    for engine in (host.get_engine(), host.server_engine()):
        assert engine.pool is not rucios.pool
        assert options_of(engine) == options_of(rucios)


def test_rucio_has_no_option_and_no_listener_that_nsync_lacks(configure: Configure, monkeypatch) -> None:
    asked, config_get = set(), rucio_session.config_get

    def note(section: str, option: str, **others: Any) -> Any:
        asked.add(option)
        return config_get(section, option, **others)

    monkeypatch.setattr(rucio_session, "config_get", note)
    rucios = configure()
    assert asked - {"default", "use_threadlocal"} == set(host.OPTIONS)  # SQLAlchemy 2 refuses the latter
    for engine in (host.get_engine(), host.server_engine()):
        for name, listeners in listeners_of(rucios).items():
            added_by_rucio = {listener for listener in listeners if listener.__module__.startswith("rucio.")}
            assert added_by_rucio <= set(listeners_of(engine)[name])
        assert type(ask(engine, "SELECT 1.5")) is type(ask(rucios, "SELECT 1.5")) is float


@pytest.mark.parametrize(
    ("options", "of_node", "of_server"),
    [
        ({}, (12, 3), (4, 0)),
        ({"pool_size": "20", "max_overflow": "20"}, (20, 20), (4, 0)),
        ({"pool_size": "1"}, (1, 10), (1, 3)),
        ({"pool_size": "0", "max_overflow": "-1"}, (0, -1), (4, 0)),
    ],
)
def test_the_number_of_connections_is_that_of_the_manual(configure: Configure, options, of_node, of_server) -> None:
    configure(**options)
    found = [options_of(engine) for engine in (host.get_engine(), host.server_engine())]
    assert [(pool["size"], pool["_max_overflow"]) for pool in found] == [of_node, of_server]


def test_only_nsyncs_sessions_have_its_name_and_its_settings(configure: Configure) -> None:
    rucios = configure("&application_name=reaper&options=-cstatement_timeout=30s")
    rucios.connect().close()
    before = rucios.pool, options_of(rucios), listeners_of(rucios), rucios.get_execution_options()
    settings = "SELECT current_setting('application_name') || ' ' || current_setting('statement_timeout')"
    assert ask(host.get_engine(), settings) == "nsync 0"
    assert ask(host.server_engine(), settings) == "nsync-server 30s"
    assert ask(rucios, settings) == "reaper 30s"
    paths = [ask(engine, "SHOW search_path") for engine in (host.get_engine(), host.server_engine(), rucios)]
    assert [path.startswith(SCHEMA) for path in paths] == [True, True, False]
    assert (rucios.pool, options_of(rucios), listeners_of(rucios), rucios.get_execution_options()) == before


def test_a_reader_does_not_wait_for_a_table_of_a_migration(configure: Configure) -> None:
    """It would keep the tables that it has read, which the migration may need next."""
    with configure().connect() as migration:
        migration.exec_driver_sql("LOCK TABLE pg_description")
        with pytest.raises(OperationalError, match="lock timeout"):
            ask(host.get_engine(), "SELECT count(*) FROM pg_description")
        with pytest.raises(OperationalError, match="lock timeout"), accounts.reading() as session:
            session.connection().exec_driver_sql("SELECT count(*) FROM pg_description")


def test_a_daemons_own_section_applies(configure: Configure, postgres_url: str, monkeypatch) -> None:
    monkeypatch.setattr(rucio_session, "DATABASE_SECTION", "reaper-database")
    rucio_config.get_config()["reaper-database"] = {"default": postgres_url, "poolclass": "nullpool"}
    assert type(configure(pool_size="2").pool) is type(host.get_engine().pool) is NullPool


def test_in_a_program_of_nsync_rucios_engine_has_time_outs_too(configure: Configure, monkeypatch) -> None:
    monkeypatch.setattr(process, "_is_own", True)
    rucios = configure()
    rucios.connect().close()
    host.get_engine()
    with rucios.connect() as connection:
        options = connection.connection.dbapi_connection.info.get_parameters()
    assert (options["tcp_user_timeout"], options["application_name"]) == ("30000", "nsync")


@pytest.mark.parametrize("version_at_start", [(14, 0), (18, 0)])
def test_the_time_limits_are_those_of_the_present_server(configure: Configure, version_at_start) -> None:
    """SQLAlchemy reads the version once. A server before 17 refuses `transaction_timeout`."""
    configure()
    engine = host.get_engine()
    engine.dialect.server_version_info = version_at_start
    assert ask(engine, "SELECT source FROM pg_settings WHERE name = 'transaction_timeout'") in (None, "session")
