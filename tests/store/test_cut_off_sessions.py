"""Tests that PostgreSQL frees the locks of a session whose packets vanish within a transaction."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from sqlalchemy.exc import OperationalError

from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.stand_alone import create_tables, open_store
from nsync.store.sql.transactions import writing
from tests.support.accidents.database import DatabaseService
from tests.support.stores.database import disposed
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.postgres, pytest.mark.long]


def copy_with_the_write_lock(engine):
    with writing(engine) as connection:
        bulk_insert(connection, "nsync_audit", ("reason",), [("cut off",)])


def lock_as_an_import(engine):
    with engine.begin() as connection:
        connection.exec_driver_sql("LOCK TABLE nsync_imported IN SHARE ROW EXCLUSIVE MODE")


@pytest.mark.parametrize(
    ("transaction", "last_words"),
    [(copy_with_the_write_lock, b"COPY nsync_audit"), (lock_as_an_import, b"LOCK TABLE nsync_imported")],
)
def test_the_server_ends_a_session_that_is_cut_off(transaction, last_words):
    with (
        ThreadPoolExecutor(1) as thread,
        closing(DatabaseService("cms")) as service,
        disposed(open_store(service.relay.url("cms"))) as engine,
    ):

        def locks():
            return service.query(
                "SELECT mode FROM pg_locks WHERE locktype = 'advisory' OR mode = 'ShareRowExclusiveLock'"
            )

        create_tables(engine)
        service.relay.forget_after(last_words)
        cut_off = thread.submit(transaction, engine)
        wait_until(lambda: service.relay.forgotten and locks(), "the session is cut off, and holds a lock")
        wait_until(lambda: not locks(), locks, pause_s=1)
        assert isinstance(cut_off.exception(), OperationalError)
        transaction(engine)
