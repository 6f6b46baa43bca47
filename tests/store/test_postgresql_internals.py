"""Tests the tricks of docs/developer/postgresql.md that no other test would find broken. Most of
them would only make nsync slow, so these tests look at plans and at the state of the session."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Connection, Engine, event, select, text
from sqlalchemy.orm import Session

from nsync import Namespace, SigningKey, dataset, trial_charter
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did
from nsync.core.namespace.ops import Assert
from nsync.records import search_text
from nsync.rucio_access.tables import staging
from nsync.rucio_bridge.sums import table as sums
from nsync.store import schema
from nsync.store.records import index, ranking
from nsync.store.sql import direct, named_values, running_transactions, shared_marks, transactions
from nsync.store.sql.bound_rows import BoundRows, same
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.own_connection import OwnConnection
from nsync.store.sql.queries import using_indexes
from nsync.store.sql.stand_alone import create_tables, open_store
from nsync.store.sql.transactions import begin_writing, reading, writing
from nsync.store.transaction import Transaction
from tests.support.stores.database import disposed

pytestmark = pytest.mark.postgres

KEYS = BoundRows("id bigint")


@pytest.fixture
def engine(postgres_url: str) -> Iterator[Engine]:
    """Provides a database with a table `files` that is so small that PostgreSQL would read it
    whole."""
    with disposed(open_store(postgres_url)) as made:
        create_tables(made)
        with made.begin() as connection:
            connection.exec_driver_sql(
                "CREATE TABLE files (id bigint PRIMARY KEY, guid uuid) WITH (autovacuum_enabled = off);"
                " INSERT INTO files SELECT generate_series(1, 20); ANALYZE files"
            )
        yield made


def plan(connection: Connection, statement: str, **values: Any) -> str:
    return "\n".join(connection.execute(text(f"EXPLAIN {statement}"), values).scalars())


def thousand_keys(connection: Connection) -> dict[str, Any]:
    return KEYS.values(connection, [(number,) for number in range(1000)])


# ---- plans


def test_offset_0_keeps_a_subquery_from_being_merged(engine: Engine) -> None:
    with engine.connect() as connection:
        query = KEYS.sql(connection, shows_count=True).select("t.guid", "files t", same("t", "id"))
        assert plan(connection, query, **thousand_keys(connection)).startswith("Nested Loop")
        merged = query.replace(" OFFSET 0", "")
        assert not plan(connection, merged, **thousand_keys(connection)).startswith("Nested Loop")


def test_an_update_goes_to_the_addresses_of_its_rows(engine: Engine) -> None:
    with writing(engine) as connection, using_indexes(connection):
        update = KEYS.sql(connection, shows_count=True).update("files", "guid = NULL", same("t", "id"))
        assert "Tid Scan on files" in plan(connection, update, **thousand_keys(connection))


def test_an_avoided_method_is_not_used(engine: Engine) -> None:
    query = "SELECT guid FROM files WHERE id = 1"
    with writing(engine) as connection:
        assert plan(connection, query).startswith("Seq Scan")
        with using_indexes(connection):
            assert plan(connection, query).startswith("Index Scan")


def test_a_writer_discards_the_plans_from_when_a_table_was_small(engine: Engine, monkeypatch) -> None:
    def plan_after_a_write() -> str:
        with connection.begin():
            begin_writing(connection)
        with connection.begin():
            return plan(connection, "EXECUTE one_file")

    with engine.connect() as connection:
        with connection.begin():
            connection.exec_driver_sql("PREPARE one_file AS SELECT guid FROM files WHERE id = 1; EXECUTE one_file")
            connection.exec_driver_sql("INSERT INTO files SELECT generate_series(21, 20000)")
        assert plan_after_a_write().startswith("Seq Scan")
        monkeypatch.setattr(transactions, "PLAN_AGE_S_MAX", -1)
        assert plan_after_a_write().startswith("Index Scan")


def test_the_planner_knows_the_size_of_a_staged_table(engine: Engine) -> None:
    with Session(engine) as session:
        table = staging.Stage(session).put(staging.FILES, [("a",), ("b",), ("c",)], ["name"])
        assert " rows=3 " in plan(session.connection(), f"SELECT name FROM {table.name}")


@pytest.mark.parametrize(("words", "is_sorted"), [("zebra", False), ("zeb*", True)])
def test_a_search_that_is_overestimated_cannot_use_the_index_of_its_order(
    engine: Engine, words: str, is_sorted: bool
) -> None:
    sent = []
    with engine.connect() as connection:
        connection.exec_driver_sql("SET LOCAL enable_sort = off")
        event.listen(connection, "before_cursor_execute", lambda *call: sent.append((call[2], call[3])))
        query = select(schema.record.c.scope, schema.record.c.name)
        ranking.page(connection, query, search_text.parse(words), ranking.Cursor(), 10)
        of_last_rank, values = sent[-1]
        steps = connection.exec_driver_sql(f"EXPLAIN {of_last_rank}", values).scalars().all()
    assert any("Sort Key" in step for step in steps) == is_sorted


# ---- the driver


def test_the_statements_of_a_writer_bypass_sqlalchemy(engine: Engine) -> None:
    heard = []
    with writing(engine) as connection:
        event.listen(connection, "after_cursor_execute", lambda *call: heard.append(call[2]))
        assert direct.scalars(connection, "SELECT count(*) FROM files") == [20]
    assert heard == []


def test_the_session_of_the_writer_prepares_more_than_a_hundred_statements(engine: Engine) -> None:
    writers = OwnConnection(engine)
    writers.claim()
    with writers.connect() as connection, connection.begin():
        for number in range(150):
            for _ in range(6):
                direct.scalars(connection, f"SELECT {number}")
        (prepared,) = direct.scalars(connection, "SELECT count(*) FROM pg_prepared_statements")
    writers.close()
    assert prepared >= 150


def test_a_reader_keeps_its_prepared_statements_and_nothing_that_it_wrote(engine: Engine) -> None:
    sessions = set()
    engine.dispose()  # so that the pool has one connection
    for _ in range(7):
        with reading(engine) as connection:
            assert direct.scalars(connection, "SELECT count(*) FROM files") == [20]
            connection.exec_driver_sql("DELETE FROM files")
            sessions.add(connection.exec_driver_sql("SELECT pg_backend_pid()").scalar())
    with reading(engine) as connection:
        prepared = connection.exec_driver_sql("SELECT statement FROM pg_prepared_statements").scalars().all()
    assert len(sessions) == 1
    assert "SELECT count(*) FROM files" in prepared


def test_a_guid_is_copied_as_its_bytes(engine: Engine) -> None:
    guid = UUID(bytes=bytes(range(16)))
    with engine.begin() as connection:
        bulk_insert(connection, "files", ("id", "guid"), [(21, guid.bytes)])
        assert connection.exec_driver_sql("SELECT guid FROM files WHERE id = 21").scalar() == guid


# ---- the state of the server


def test_an_earlier_transaction_is_found_until_it_ends(engine: Engine) -> None:
    with engine.connect() as earlier, engine.connect() as reader:
        pid = earlier.exec_driver_sql("INSERT INTO files VALUES (21) RETURNING pg_backend_pid()").scalar()
        with engine.begin() as later:
            number = running_transactions.own_number(later)
        assert not running_transactions.sees_all_before(reader, number)
        (session,) = running_transactions.sessions_before(reader, number)
        assert str(pid) in session.split()
        earlier.commit()
        reader.rollback()
        assert running_transactions.sees_all_before(reader, number)


def test_a_mark_is_seen_by_other_sessions_only_while_it_is_set(engine: Engine) -> None:
    with shared_marks.marked(engine, b"one mark"):
        assert shared_marks.is_marked(engine, b"one mark")
        assert not shared_marks.is_marked(engine, b"another!")
    assert not shared_marks.is_marked(engine, b"one mark")


def test_an_entry_is_found_by_a_part_of_its_bytes(engine: Engine, postgres_url: str) -> None:
    keys = {"atlas": SigningKey(b"atlas".ljust(32))}
    charter = trial_charter(keys)
    with Namespace.open(postgres_url, charter, keys["atlas"]) as atlas:
        atlas.publish([dataset("atlas:d"), Assert(Attribute(Did("atlas", "d"), fields.OPENDATA), fields.PUBLIC)])
    with writing(engine) as connection:
        index.clear(connection)
        named_values.write(connection, "unindexed", b"")
        index.catch_up(Transaction(connection, charter).catalogue)
        assert connection.scalars(select(schema.record.c.name)).all() == ["d"]


def test_the_sums_record_the_locale_of_the_database(engine: Engine, postgres_server) -> None:
    if engine.dialect.server_version_info < (15,):
        pytest.skip("a database can have an ICU locale since PostgreSQL 15")
    with (
        postgres_server.database("template0 LOCALE_PROVIDER icu ICU_LOCALE 'de-DE' ENCODING 'UTF8'") as url,
        disposed(open_store(url)) as german,
    ):
        create_tables(german)
        with german.begin() as connection:
            sums.note_begun(connection)
            assert b"de-DE" in named_values.read(connection, sums._ORDER)
