"""Tests statements about bound rows with each database."""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from sqlalchemy import create_engine

from nsync.store.sql.bound_rows import BoundQuery, same
from tests.support.plugins.repetitions import times

TEXT = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0")) | st.text("\\\"{},' \nNUL")
ROW = st.tuples(st.none() | TEXT, st.none() | st.integers(-(2**63), 2**63 - 1), st.none() | st.booleans())
ECHO = BoundQuery(("word", "number bigint", "flag boolean"), lambda sql: f"SELECT s.* FROM {sql.rows}")
COLUMNS = ("name", "size bigint")


@pytest.fixture
def connection(store_url):
    engine = create_engine(store_url)
    with engine.begin() as made:
        yield made
    engine.dispose()


@settings(max_examples=times(60, 2000), suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None)
@given(st.lists(ROW, max_size=4))
@example([("NULL", 0, False), ("null", None, None), ("", -1, True), (" a ", 1, True)])
@example([("NULL", 0, False), ('a\\"\n\x01', None, True), (None, 1, None), ("[1]", 1, None)])
def test_any_values_arrive_as_they_are(connection, rows):
    assert list(ECHO.rows(connection, rows)) == rows


def test_only_the_named_rows_are_changed_also_if_partitions_have_rows_at_the_same_address(connection):
    is_postgresql = connection.dialect.name == "postgresql"
    by = " PARTITION BY LIST (name)" if is_postgresql else ""
    connection.exec_driver_sql(f"CREATE TEMPORARY TABLE files (name text PRIMARY KEY, size bigint){by}")
    for name in "abc" if is_postgresql else ():
        connection.exec_driver_sql(f"CREATE TEMPORARY TABLE files_{name} PARTITION OF files FOR VALUES IN ('{name}')")
    connection.exec_driver_sql("INSERT INTO files VALUES ('a', 1), ('b', 2), ('c', 3)")

    assert BoundQuery(COLUMNS, lambda sql: sql.delete("files", same("t", "name"))).run(connection, [("c", 0)]) == 1
    resize = BoundQuery(COLUMNS, lambda sql: sql.update("files", "size = s.size", same("t", "name")))
    assert resize.run(connection, [("a", 10), ("x", 20)]) == 1
    assert connection.exec_driver_sql("SELECT * FROM files ORDER BY name").all() == [("a", 10), ("b", 2)]
