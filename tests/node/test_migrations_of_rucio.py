"""Tests that Rucio's migrations run through beside a busy node, which then goes on (R7.7)."""

from __future__ import annotations

import ssl
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

import pytest
from sqlalchemy import create_engine, text

from nsync.testbed import layout
from nsync.testbed.instance import server_environment
from nsync.testbed.layout import RucioInstance
from tests.support import testbeds
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.postgres, pytest.mark.servers, pytest.mark.long]

EARLIER = "a7e76cf4881d"
"""A revision of Rucio 39. Its table `rules` lacks a column that nsync asks for."""
ADD_DATASET = """
    INSERT INTO dids (scope, name, account, did_type, availability, is_open, created_at, updated_at)
    VALUES ('atlas', 'd' || gen_random_uuid(), 'root', 'D', 'A', TRUE, now(), now())"""
DATASETS = "SELECT count(*) FROM dids WHERE scope = 'atlas'"
TABLES = ("replicas", "rses", "contents", "rules", "dids_opendata", "dids")


@contextmanager
def again_and_again(*steps: Callable[[], object]) -> Iterator[None]:
    stop = threading.Event()

    def repeat(step: Callable[[], object]) -> None:
        while not stop.wait(0.2):
            step()

    with ThreadPoolExecutor(len(steps)) as threads:
        running = [threads.submit(repeat, step) for step in steps]
        try:
            yield
        finally:
            stop.set()
    for thread in running:
        thread.result()


def run_sql(instance: RucioInstance, *statements: str) -> object:
    """Runs one transaction, and returns the first value of its last statement, if that has one."""
    engine = create_engine(instance.database_url)
    try:
        with engine.begin() as connection:
            *_, last = (connection.execute(text(statement)) for statement in statements)
            return last.scalar() if last.returns_rows else None
    finally:
        engine.dispose()


def ask_health(instance: RucioInstance) -> None:
    context = ssl._create_unverified_context()
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))
    with suppress(OSError):
        try:
            opener.open(f"{instance.node_url}/health/ready", timeout=30).close()
        except HTTPError as not_ready:
            not_ready.close()


def alembic(instance: RucioInstance, *arguments: str) -> None:
    settings = str(instance.home / "etc" / "alembic.ini")
    testbeds.succeed(server_environment(instance), sys.executable, "-m", "alembic", "-c", settings, *arguments)


def test_migrations_run_through_and_the_node_goes_on() -> None:
    with testbeds.open_directory() as directory:
        planned = layout.plan(directory, 2, "postgresql")
        sharing = tuple(replace(one, shared_scopes=(one.name,)) for one in planned.instances)
        with testbeds.running(replace(planned, instances=sharing)) as bed:
            atlas, cms = bed.instances
            testbeds.rucio(atlas, "scope", "add", "atlas", "--account", "root")
            with again_and_again(lambda: run_sql(atlas, ADD_DATASET), lambda: ask_health(cms)):
                wait_until(lambda: run_sql(cms, DATASETS), "the first dataset arrives")
                alembic(cms, "downgrade", EARLIER)
                alembic(cms, "upgrade", "head")
                for number, tables in enumerate((TABLES, TABLES[::-1])):  # slow steps, in one transaction
                    steps = (f"ALTER TABLE {table} ADD COLUMN new{number} int; SELECT pg_sleep(2)" for table in tables)
                    run_sql(cms, *steps)
            wait_until(lambda: run_sql(cms, DATASETS) == run_sql(atlas, DATASETS), "all datasets arrive")
            assert run_sql(cms, "SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()") == 0
