"""Tests that a statement which goes straight to the driver behaves like one of SQLAlchemy."""

from __future__ import annotations

import logging

import pytest
from sqlalchemy import bindparam, event, insert, select
from sqlalchemy.exc import DBAPIError, IntegrityError

from nsync.store import schema
from nsync.store.sql import direct
from nsync.store.sql.stand_alone import create_tables, open_store

TABLE = schema.withdrawn
ADD = insert(TABLE)
SINCE = select(TABLE.c.name, TABLE.c.since_ms).where(TABLE.c.scope == "atlas", TABLE.c.since_ms >= bindparam("ms"))
COUNT = "SELECT count(*) FROM nsync_withdrawn"
ODD = "100% %s %(ms)s :ms 'ü\" \\"


@pytest.fixture
def engine(store_url):
    engine = open_store(store_url)
    create_tables(engine)
    yield engine
    engine.dispose()


def add(connection, name, since_ms=1):
    return direct.run(connection, ADD, {"scope": "atlas", "name": name, "since_ms": since_ms})


def test_the_rows_are_those_of_sqlalchemy(engine):
    with engine.begin() as connection:
        assert add(connection, ODD, 2**62) == add(connection, "early") == 1
        expected = connection.execute(SINCE, {"ms": 2}).all()
        assert expected == [(ODD, 2**62)]
        assert direct.rows(connection, SINCE, {"ms": 2}) == direct.tuples(connection, SINCE, {"ms": 2}) == expected
        assert direct.first(connection, SINCE, {"ms": 2}).name == ODD
        assert direct.first(connection, SINCE, {"ms": 2**62 + 1}) is None
        like = "SELECT name FROM nsync_withdrawn WHERE name LIKE '100%' AND name = :name"
        assert direct.scalars(connection, like, {"name": ODD}) == [ODD]


def test_the_first_statement_begins_a_transaction(engine):
    with engine.connect() as connection:
        add(connection, "taken back")
        connection.rollback()
        add(connection, "kept")
        connection.commit()
    with engine.connect() as connection:
        assert direct.tuples(connection, SINCE, {"ms": 0}) == [("kept", 1)]


def test_a_connection_outside_the_pool_works_too(engine):
    with engine.connect() as connection:
        connection.detach()
        assert direct.scalars(connection, COUNT) == [0]


def test_an_error_is_that_of_sqlalchemy_and_keeps_the_connection(engine):
    with engine.begin() as connection:
        add(connection, "twice")
        with pytest.raises(IntegrityError) as raised, connection.begin_nested():
            add(connection, "twice")
        assert not raised.value.connection_invalidated
        assert direct.scalars(connection, COUNT) == [1]


def test_who_listens_or_asks_for_an_echo_gets_each_statement(engine, caplog):
    heard = []
    with engine.connect() as connection:
        event.listen(connection, "before_cursor_execute", lambda *given: heard.append(given[2]))
        direct.scalars(connection, COUNT)
    assert heard == [COUNT]
    engine.logger.addHandler(quiet := logging.NullHandler())  # else SQLAlchemy adds one for stdout, for good
    engine.echo = True
    with engine.connect() as connection:
        direct.scalars(connection, COUNT)
    engine.echo = False
    engine.logger.removeHandler(quiet)
    assert COUNT in caplog.messages


@pytest.mark.postgres
def test_a_lost_session_renews_the_whole_pool(postgres_url):
    engine = open_store(postgres_url)
    with engine.connect() as lost, engine.connect() as ender:
        with engine.connect() as idle:
            ended = [direct.scalars(one, "SELECT pg_backend_pid()")[0] for one in (lost, idle)]
        for pid in ended:
            ender.exec_driver_sql(f"SELECT pg_terminate_backend({pid}, 30000)")
        with pytest.raises(DBAPIError, match="terminating connection") as raised:
            direct.scalars(lost, "SELECT 1")
        assert raised.value.connection_invalidated
    with engine.connect() as one, engine.connect() as two, engine.connect() as three:
        assert [direct.scalars(each, "SELECT 1") for each in (one, two, three)] == [[1]] * 3
    engine.dispose()
