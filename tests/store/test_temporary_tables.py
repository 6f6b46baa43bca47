"""Tests that no temporary table ages, and that a node does not make one for each changeset."""

from __future__ import annotations

from contextlib import closing

import pytest
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from nsync.rucio_access.tables.staging import FILES, Stage
from nsync.store.sql import engines, own_connection, temporary_tables
from nsync.store.sql.own_connection import OwnConnection

pytestmark = pytest.mark.postgres


@pytest.fixture
def writers(postgres_engine):
    with closing(OwnConnection(postgres_engine)) as made:
        made.claim()
        yield made


def stage(writers, then="SELECT 1"):
    with writers.connect() as connection, Session(connection) as session, session.begin():
        Stage(session).put(FILES, [("a",)], ["name"])
        assert len(session.execute(FILES.select()).all()) == 1
        connection.exec_driver_sql(then)


def tables(engine):
    """Returns the versions of the rows that temporary tables of any session have in pg_class."""
    with engine.connect() as connection:
        return connection.exec_driver_sql("SELECT oid, ctid FROM pg_class WHERE relpersistence = 't' ORDER BY 1").all()


def test_a_connection_of_the_pool_keeps_no_table(writers, postgres_engine):
    stage(writers)
    writers.close()
    for _ in range(2):
        stage(OwnConnection(postgres_engine))
        assert tables(postgres_engine) == []


def test_a_session_of_a_pooler_keeps_no_table(writers, postgres_engine, monkeypatch):
    monkeypatch.setattr(engines, "is_pooled", lambda _: True)
    stage(writers)
    assert tables(postgres_engine) == []


def test_steady_changes_reuse_a_table(writers, postgres_engine):
    stage(writers)
    first = tables(postgres_engine)
    for _ in range(10):
        stage(writers)
    assert tables(postgres_engine) == first != []


@pytest.mark.parametrize("limit", [(temporary_tables, "AGE_S_MAX"), (own_connection, "UNUSED_S_MAX")])
def test_a_busy_and_an_idle_node_drop_old_tables(writers, postgres_engine, monkeypatch, limit):
    for _ in range(7):  # by now the statements are prepared
        stage(writers)
    monkeypatch.setattr(*limit, -1)
    with writers.connect():
        assert tables(postgres_engine) == []
    stage(writers)


def test_an_error_leaves_no_table_in_the_pool(writers, postgres_engine):
    stage(writers)
    with pytest.raises(DBAPIError, match="division by zero"):
        stage(writers, then="SELECT 1 / 0")
    assert tables(postgres_engine) == []


@pytest.mark.parametrize("is_noticed", [True, False])
def test_a_session_that_was_ended_with_its_tables_is_replaced(writers, postgres_engine, is_noticed):
    stage(writers)
    with writers.connect() as own, postgres_engine.connect() as other:
        pid = own.connection.driver_connection.info.backend_pid
        other.exec_driver_sql(f"SELECT pg_terminate_backend({pid}, 10000)")
    if is_noticed:
        with pytest.raises(DBAPIError, match="administrator command"):
            stage(writers)
    writers.close()
    assert postgres_engine.pool.checkedout() == 0
    stage(writers)
