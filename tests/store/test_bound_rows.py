"""Tests statements about bound rows with each database."""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from sqlalchemy import BigInteger, Column, Index, LargeBinary, MetaData, String, Table, create_engine, event, select

from nsync.store.sql.bound_rows import BoundQuery, are_among, same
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


@pytest.mark.parametrize("values", [[b""], [b"\0", b"", b'\\x00",{}', bytes(range(256))]])
def test_bytes_arrive_as_they_are(connection, values):
    echo = BoundQuery(("number bigint", "raw bytea"), lambda sql: f"SELECT s.* FROM {sql.rows}")
    assert list(echo.rows(connection, list(enumerate(values)))) == list(enumerate(values))


@pytest.mark.parametrize("names", [["name"], ["size"], ["digest"], ["scope", "name"]])
def test_a_condition_finds_the_keys_through_their_index(connection, names):
    types = {"scope": String, "name": String, "size": BigInteger, "digest": LargeBinary}
    table = Table("files", MetaData(), *(Column(*column) for column in types.items()), Index("by_key", *names))
    table.create(connection)
    rows = [{"scope": "atlas", "name": f'a,"\n{size}', "size": size, "digest": b"\0%d" % size} for size in range(5000)]
    connection.execute(table.insert(), rows)

    def among(*sizes):
        keys = [[rows[size][name] for name in names] for size in sizes]
        return are_among(connection, [table.c[name] for name in names], keys)

    assert sorted(connection.scalars(select(table.c.size).where(among(1, 7, 7) | among(9) | among()))) == [1, 7, 9]
    sent = []
    event.listen(connection, "before_cursor_execute", lambda *call: sent.append((call[2], call[3])))
    assert connection.execute(table.delete().where(among(3, 4))).rowcount == 2
    ((statement, values),) = sent
    if connection.dialect.name == "sqlite":
        plan = str(connection.exec_driver_sql(f"EXPLAIN QUERY PLAN {statement}", values).all())
        assert " AND ".join(f"{name}=?" for name in names) in plan
    else:
        plan = str(connection.exec_driver_sql(f"EXPLAIN {statement}", values).all())
        assert "by_key" in plan
        assert "Seq Scan" not in plan
