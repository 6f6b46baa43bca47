"""Tests that a writing transaction saves statements, and still gets the answers and the settings of
the planner that it would get without."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import pytest
from sqlalchemy import Connection, Engine, event, text

from nsync.core.namespace.keys import Did
from nsync.store import schema, withdrawn
from nsync.store.sql import named_values, queries, query_cache
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.queries import avoiding_plans, streamed, using_indexes
from nsync.store.sql.stand_alone import create_tables, open_store
from nsync.store.sql.transactions import begin_writing, repeatable_read, writing

DID = Did("atlas", "d1")


@pytest.fixture
def engine(store_url: str) -> Iterator[Engine]:
    engine = open_store(store_url)
    create_tables(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def writer(engine: Engine) -> Iterator[Connection]:
    """Provides a transaction like that of a node."""
    with engine.connect() as connection, repeatable_read(connection), connection.begin():
        begin_writing(connection)
        yield connection


def sent_by(connection: Connection) -> list[str]:
    sent: list[str] = []
    event.listen(connection, "before_cursor_execute", lambda *given: sent.append(given[2]))
    return sent


def test_a_question_is_asked_again_only_after_its_table_was_written(writer: Connection) -> None:
    sent = sent_by(writer)
    for _ in range(2):
        assert not withdrawn.has_any(writer)
        assert named_values.read(writer, "one") is None
    assert len(sent) == 2
    bulk_insert(writer, schema.withdrawn.name, ("scope", "name", "since_ms"), [("atlas", "d1", 0)])
    sent.clear()
    assert named_values.read(writer, "one") is None
    assert not sent
    assert withdrawn.has_any(writer)
    for value in (b"", b"short", b"long" * named_values.SHORT_BYTES_MAX):
        named_values.write(writer, "one", value)
        assert named_values.read(writer, "one") == value


def names_withdrawn(connection: Connection) -> dict[str, int]:
    return dict(connection.exec_driver_sql("SELECT name, since_ms FROM nsync_withdrawn").all())


WITHDRAWN = frozenset({schema.withdrawn.name})
QUESTIONS = {
    "once": lambda at: query_cache.once(at, WITHDRAWN, "all", lambda: names_withdrawn(at)),
    "once_each": lambda at: query_cache.once_each(at, WITHDRAWN, "some", ["d1"], lambda _: names_withdrawn(at), int),
    "is_known_empty": lambda at: query_cache.is_known_empty(at, schema.withdrawn),
}


@pytest.mark.parametrize("ask", QUESTIONS.values(), ids=QUESTIONS)
def test_verifying_finds_an_answer_that_a_trigger_has_made_stale(writer: Connection, ask) -> None:
    insert = "INSERT INTO nsync_withdrawn (scope, name, since_ms) VALUES ('atlas', 'd1', 1);"
    action = f"BEGIN {insert} END"
    if writer.dialect.name == "postgresql":
        body = f"BEGIN {insert} RETURN NULL; END"
        writer.exec_driver_sql(f"CREATE FUNCTION unseen() RETURNS trigger LANGUAGE plpgsql AS $${body}$$")
        action = "EXECUTE FUNCTION unseen()"
    writer.exec_driver_sql(f"CREATE TRIGGER unseen AFTER INSERT ON nsync_lent {action}")
    with query_cache.verifying():
        before = ask(writer)
        assert ask(writer) == before
    writer.execute(schema.lent.insert().values(rse_id="any"))
    assert ask(writer) == before, "the cache does not see the trigger"
    with pytest.raises(AssertionError, match="stale answers"), query_cache.verifying():
        ask(writer)


def test_what_a_savepoint_undoes_is_forgotten(writer: Connection) -> None:
    withdrawn.add(writer, DID, 0)
    with writer.begin_nested() as attempt:
        withdrawn.remove(writer, DID)
        named_values.write(writer, "one", b"1")
        assert not withdrawn.has_any(writer)
        assert named_values.read(writer, "one") == b"1"
        attempt.rollback()
    assert withdrawn.has_any(writer)
    assert named_values.read(writer, "one") is None


def test_nothing_is_remembered_beyond_a_transaction(engine: Engine) -> None:
    with engine.connect() as connection:
        with connection.begin():
            begin_writing(connection)
            assert named_values.read(connection, "one") is None
        with writing(engine) as other:
            named_values.write(other, "one", b"1")
        assert named_values.read(connection, "one") == b"1"


def test_what_others_can_change_meanwhile_is_not_remembered(engine: Engine) -> None:
    with writing(engine) as connection:
        assert query_cache.remembers(connection, None) == (engine.dialect.name == "sqlite")


def test_each_key_is_read_once_in_bounded_memory(writer: Connection) -> None:
    asked: list[int] = []

    def even(keys: range) -> None:
        found = query_cache.once_each(writer, None, "even", keys, lambda some: asked.extend(some) or halves(some), int)
        assert found == halves(keys)

    def halves(keys: Iterable[int]) -> dict[int, int]:
        return {key: key // 2 for key in keys if key % 2 == 0}

    even(range(3))
    even(range(5))
    assert asked == [0, 1, 2, 3, 4]
    even(range(5, 5 + query_cache.ANSWERS_MAX))
    even(range(1))
    assert asked[-1] == 0
    large = range(4 * query_cache.ANSWER_BYTES_MAX, 4 * query_cache.ANSWER_BYTES_MAX + 1)  # its answer is its size
    even(large)
    even(large)
    assert asked[-2:] == [*large, *large]


@pytest.mark.parametrize("count", [0, queries.FEW_ROWS, queries.FEW_ROWS + 1])
def test_few_and_many_rows_are_streamed_whole(writer: Connection, count: int) -> None:
    bulk_insert(writer, schema.named_value.name, ("name", "value"), [(str(i), b"") for i in range(count)])
    parts = list(streamed(writer, f"SELECT name FROM {schema.named_value.name}", {}, 7))
    assert sorted(int(name) for part in parts for (name,) in part) == list(range(count))
    assert all(0 < len(part) <= 7 for part in parts)


def test_each_statement_is_planned_with_the_settings_around_it(writer: Connection) -> None:
    def avoided() -> set[str]:
        if writer.dialect.name != "postgresql":
            return set()
        query = "SELECT name FROM pg_settings WHERE name IN ('enable_seqscan', 'enable_nestloop') AND setting = 'off'"
        return {name.removeprefix("enable_") for name in writer.execute(text(query)).scalars()}

    def only(*methods: str) -> set[str]:
        return set(methods) if writer.dialect.name == "postgresql" else set()

    assert avoided() == only()
    with using_indexes(writer):
        with writer.begin_nested() as attempt:
            with avoiding_plans(writer, "nestloop"):
                assert avoided() == only("seqscan", "nestloop")
            assert avoided() == only("seqscan")
            attempt.rollback()
        assert avoided() == only("seqscan")
    sent = sent_by(writer)
    with using_indexes(writer):
        assert avoided() == only("seqscan")
        assert len(sent) <= 1
    with writer.begin_nested() as attempt:
        assert avoided() == only()
        attempt.rollback()
    assert avoided() == only()
