"""Tests that the thread that writes keeps its session of PostgreSQL, and with it its plans."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy.exc import OperationalError

from nsync.store.sql import own_connection
from nsync.store.sql.bound_rows import BoundQuery
from nsync.store.sql.own_connection import OwnConnection
from nsync.store.sql.transactions import begin_writing, reading

pytestmark = pytest.mark.postgres


@pytest.fixture
def writers(postgres_engine):
    made = OwnConnection(postgres_engine)
    made.claim()
    yield made
    made.close()
    assert postgres_engine.pool.checkedout() == 0


def ask(writers, sql="SELECT pg_backend_pid()"):
    with writers.connect() as connection, connection.begin():
        begin_writing(connection)
        return connection.exec_driver_sql(sql).scalar()


def test_only_the_owner_gets_the_kept_session(writers) -> None:
    first = ask(writers)
    with ThreadPoolExecutor(1) as other:
        assert other.submit(ask, writers).result() != first
        assert other.submit(ask, writers, "SHOW transaction_isolation").result() == "repeatable read"
    assert ask(writers) == first
    assert ask(writers, "SHOW transaction_isolation") == "repeatable read"


def test_a_session_that_was_ended_is_replaced(writers, postgres_engine) -> None:
    first = ask(writers)
    with postgres_engine.connect() as connection:
        connection.exec_driver_sql(f"SELECT pg_terminate_backend({first}, 10000)")
    with pytest.raises(OperationalError):
        ask(writers)
    assert ask(writers) != first


def test_after_a_pause_a_restart_that_the_pool_knows_of_is_no_error(writers, postgres_engine, monkeypatch) -> None:
    first = ask(writers)
    everybody = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database()"
    with pytest.raises(OperationalError), postgres_engine.connect() as connection:
        connection.exec_driver_sql(f"SELECT pg_terminate_backend({first}, 10000)")
        connection.exec_driver_sql(everybody)
    monkeypatch.setattr(own_connection, "UNUSED_S_MAX", 0)
    assert ask(writers) != first


def test_the_plan_for_few_rows_is_kept_while_others_read(writers, postgres_engine) -> None:
    query = BoundQuery(
        ("name",), lambda sql: f"SELECT k.* FROM {sql.rows} {sql.join('nsync_kept', 'k', 'k.name = s.name')}"
    )
    for _ in range(20):
        with writers.connect() as connection, connection.begin():
            begin_writing(connection)
            query.rows(connection, [("one",)])
        with reading(postgres_engine) as connection:
            connection.exec_driver_sql("SELECT 1")
    for_few = (
        "SELECT coalesce(sum(generic_plans), 0) FROM pg_prepared_statements WHERE strpos(statement, 'unnest((') > 0"
    )
    assert ask(writers, for_few) > 0
