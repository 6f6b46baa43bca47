"""Tests that sequences which have restarted, as after a move by logical replication, do no harm."""

from __future__ import annotations

import pytest
from sqlalchemy import Integer, LargeBinary, func, insert, select
from sqlalchemy.exc import IntegrityError

from nsync import Namespace, SigningKey, dataset, file, trial_charter
from nsync.store import schema
from nsync.store.sql import sequences
from nsync.store.sql.own_connection import OwnConnection
from nsync.store.sql.stand_alone import create_tables, open_store
from tests.support.stores.database import disposed

pytestmark = pytest.mark.postgres

KEYS = {name: SigningKey(name.encode().ljust(32)) for name in ("atlas", "cms")}
CHARTER = trial_charter(KEYS)
NUMBERED = (schema.segment, schema.conflict)
DRAWN = [
    table
    for table in schema.metadata.tables.values()
    if table.autoincrement_column is not None and table not in NUMBERED
]


@pytest.fixture
def engine(postgres_url):
    with disposed(open_store(postgres_url)) as made:
        create_tables(made)
        yield made


def restart(engine):
    with engine.begin() as connection:
        for name in connection.exec_driver_sql("SELECT relname FROM pg_class WHERE relkind = 'S'").scalars().all():
            connection.exec_driver_sql(f"ALTER SEQUENCE {name} RESTART")


def add_row(connection, table, name):
    """Adds a row with made-up values, and returns its number."""
    needed = [column for column in table.c if not (column.nullable or column.primary_key or column.server_default)]
    assert not any(isinstance(column.type, Integer) for column in needed)
    values = {column.name: name.encode() if isinstance(column.type, LargeBinary) else name for column in needed}
    return connection.execute(insert(table).values(values).returning(table.c.id)).scalar_one()


def fill_and_restart(engine):
    with engine.begin() as connection:
        assert [add_row(connection, table, name) for table in DRAWN for name in "abc"] == [1, 2, 3] * len(DRAWN)
    restart(engine)


def test_a_new_session_draws_numbers_above_all_rows_of_each_table(engine):
    fill_and_restart(engine)
    with OwnConnection(engine).connect() as connection:
        assert [add_row(connection, table, "d") for table in DRAWN] == [4] * 5


def test_a_session_that_outlives_the_restart_fails_only_once(engine):
    writers = OwnConnection(engine)
    with writers.connect():
        pass
    fill_and_restart(engine)
    assert engine.pool.checkedin() == 1
    with pytest.raises(IntegrityError), writers.connect() as connection:
        add_row(connection, schema.audit, "d")
    with writers.connect() as connection:
        assert add_row(connection, schema.audit, "d") == 4


@pytest.mark.parametrize(
    ("rights", "setting", "last"),
    [("USAGE", "off", 3), ("SELECT", "off", None), ("ALL", "on", None)],
    ids=["tables of another role", "role for monitoring", "read-only"],
)
def test_it_needs_no_further_right(engine, rights, setting, last):
    fill_and_restart(engine)
    with engine.connect() as connection:  # it is rolled back, and the role with it
        connection.exec_driver_sql(
            "CREATE ROLE limited; GRANT SELECT ON ALL TABLES IN SCHEMA public TO limited;"
            f" GRANT {rights} ON ALL SEQUENCES IN SCHEMA public TO limited;"
            f" SET LOCAL ROLE limited; SET LOCAL transaction_read_only = {setting}"
        )
        sequences.catch_up(connection)
        assert connection.exec_driver_sql("SELECT pg_sequence_last_value('nsync_outbox_id_seq')").scalar() == last


def test_a_namespace_keeps_the_order_of_segments_its_conflicts_and_its_cursors(engine, postgres_url):
    def contradict(name):
        """Gives one file two sizes, in two databases of the same instance."""
        with Namespace.open("sqlite://", CHARTER, KEYS["atlas"]) as copy:
            copy.pull(atlas)
            copy.publish(file(f"atlas:{name}", 1))
            atlas.publish(file(f"atlas:{name}", 2))
            atlas.pull(copy)

    with engine.begin() as connection:  # failed transactions leave low numbers free
        connection.execute(select(func.setval("nsync_segment_arrival_seq", 50)))
    with Namespace.open(postgres_url, CHARTER, KEYS["atlas"]) as atlas:
        contradict("before")
        cursor = atlas.cursor()
        restart(engine)
        atlas.publish(dataset("atlas:d"))
        contradict("after")
        assert len(atlas.conflicts()) == 2
        changes = list(atlas.changes(cursor))
        assert not any(change.read_all for change in changes)
        assert {did.name for change in changes for did, _ in change.dids()} == {"d", "after"}
    with engine.connect() as connection:
        segment = schema.segment.c
        by_arrival = select(segment.first).order_by(segment.branch, segment.arrival)
        by_log = select(segment.first).order_by(segment.branch, segment.first)
        assert connection.execute(by_arrival).all() == connection.execute(by_log).all()
