"""Tests that no engine of nsync waits for a useless connection, keeps one, or shares one."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest
from sqlalchemy import Engine, make_url
from sqlalchemy.exc import DBAPIError

from nsync.errors import ConfigError
from nsync.store.sql import direct, engines
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.stand_alone import open_store
from tests.support.programs.pg_proxy import PgProxy

pytestmark = [pytest.mark.postgres, pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")]

SESSION = "SELECT pg_backend_pid()"


@pytest.fixture
def engine(postgres_url: str) -> Iterator[Engine]:
    made = open_store(postgres_url)
    with made.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE numbers (n bigint)")
    yield made
    made.dispose()


def ask(engine: Engine, sql: str):
    with engine.connect() as connection:
        return connection.exec_driver_sql(sql).scalar()


@pytest.mark.skipif(sys.platform != "linux", reason="the names of the options are Linux's")
@pytest.mark.parametrize(
    ("query", "wanted"),
    [
        ({}, (1, 30_000, 10, 5, 4, "10", "nsync")),
        (
            {"tcp_user_timeout": "7000", "keepalives_idle": "3", "connect_timeout": "4", "application_name": "mine"},
            (1, 7000, 3, 5, 4, "4", "mine"),
        ),
    ],
)
def test_the_kernel_has_time_outs_unless_the_url_sets_others(postgres_server, monkeypatch, query, wanted) -> None:
    monkeypatch.delenv("PGCONNECT_TIMEOUT", raising=False)
    proxy = PgProxy(f"{postgres_server.plan.directory}/.s.PGSQL.5432")
    engine = engines.create(make_url(proxy.url("postgres")).update_query_dict(query))
    with engine.connect() as connection:
        driver = connection.connection.dbapi_connection
        with socket.socket(fileno=os.dup(driver.fileno())) as tcp:
            names = (socket.TCP_USER_TIMEOUT, socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
            found = (
                tcp.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE),
                *(tcp.getsockopt(socket.IPPROTO_TCP, name) for name in names),
                driver.info.get_parameters()["connect_timeout"],
                connection.exec_driver_sql("SHOW application_name").scalar(),
            )
    engine.dispose()
    proxy.close()
    assert found == wanted


def test_a_session_that_ended_while_it_was_unused_causes_no_error(engine, postgres_server) -> None:
    first = ask(engine, SESSION)
    assert ask(engine, SESSION) == first
    postgres_server.execute(f"SELECT pg_terminate_backend({first}, 10000)")
    assert ask(engine, SESSION) != first


WRITES = {
    "by SQLAlchemy": lambda connection: connection.exec_driver_sql("INSERT INTO numbers VALUES (1)"),
    "by the driver": lambda connection: direct.run(connection, "INSERT INTO numbers VALUES (1)"),
    "by COPY": lambda connection: bulk_insert(connection, "numbers", ["n"], [(1,)]),
}


@pytest.mark.parametrize("way", WRITES)
def test_one_refused_write_discards_all_read_only_sessions(engine, postgres_server, way) -> None:
    postgres_server.execute(f"ALTER DATABASE {engine.url.database} SET default_transaction_read_only = on")
    engine.dispose()
    with engine.connect(), engine.connect(), engine.connect():  # the pool keeps them
        postgres_server.execute(f"ALTER DATABASE {engine.url.database} RESET default_transaction_read_only")
    with pytest.raises(DBAPIError, match="read-only") as refusal, engine.begin() as connection:
        WRITES[way](connection)
    assert refusal.value.orig.sqlstate == "25006"
    for _ in range(3):
        with engine.begin() as connection:
            WRITES[way](connection)
    assert ask(engine, "SELECT count(*) FROM numbers") == 3


def holds_in_child(claim: Callable[[], bool]) -> bool:
    if (child := os.fork()) == 0:
        code = 1
        try:
            code = 0 if claim() else 1
        finally:
            os._exit(code)
    return os.waitpid(child, 0)[1] == 0


def test_a_child_neither_uses_nor_ends_the_sessions_of_its_parent(engine) -> None:
    with engine.begin() as writer:
        writer.exec_driver_sql("INSERT INTO numbers VALUES (1)")
        unused = ask(engine, SESSION)

        def work_and_clean_up() -> bool:
            own = ask(engine, SESSION)
            with suppress(DBAPIError):
                writer.close()
            engine.dispose()
            return own != unused

        assert holds_in_child(work_and_clean_up)
        assert ask(engine, SESSION) == unused
    assert ask(engine, "SELECT count(*) FROM numbers") == 1


def test_a_child_opens_its_own_session_after_a_fork_that_ran_no_hook(engine, monkeypatch) -> None:
    parents = ask(engine, SESSION)
    monkeypatch.setattr(engines, "_ENGINES", set())
    monkeypatch.setattr(engines, "_DRIVERS", set())
    assert holds_in_child(lambda: ask(engine, SESSION) != parents)
    assert ask(engine, SESSION) == parents


def test_a_child_is_kept_out_of_its_parents_sqlite_file_and_keeps_a_database_in_memory(tmp_path) -> None:
    on_disk, in_memory = open_store(f"sqlite:///{tmp_path}/nsync.db"), open_store("sqlite://")
    for engine in (on_disk, in_memory):
        with engine.begin() as connection:
            connection.exec_driver_sql("CREATE TEMPORARY TABLE of_this_connection (n)")
    tables = "SELECT count(*) FROM sqlite_temp_master"

    def in_child():
        with pytest.raises(ConfigError, match="after a fork"):
            ask(on_disk, tables)
        return ask(in_memory, tables) == 1

    assert holds_in_child(in_child)
    for engine in (on_disk, in_memory):
        assert ask(engine, tables) == 1
        engine.dispose()
