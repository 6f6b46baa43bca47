"""Tests that a real Rucio server on SQLite loses no call while another process, such as a node of
nsync, writes to the same database.

Two stock clients work. A third process writes in transactions of 100 ms, with pauses of the same
length. With `sqlite+nsync` every call succeeds. The planted fault is `sqlite:///`, the usual URL of
Rucio. With it, some calls fail at once with "database is locked", however long the busy timeout is.
They are calls that fill a temporary table, read, and then write.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from nsync.testbed import layout
from nsync.testbed.instance import gunicorn_config, server_environment, write_files
from nsync.testbed.layout import RucioInstance
from nsync.testbed.process import Child, spawn, stop
from nsync.testbed.status import answers
from tests.support.databases.new_rucio import initdb
from tests.support.programs.busy_clients import START_S, add_scope, hammer
from tests.support.waiting import wait_until

pytestmark = pytest.mark.servers


WRITER = """
import sys, time
from sqlalchemy import create_engine, text
engine = create_engine(sys.argv[1])
with engine.begin() as connection:
    connection.execute(text("CREATE TABLE beside (n INTEGER)"))
while True:
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO beside VALUES (1)"))
        time.sleep(0.1)
    time.sleep(0.1)
"""


@contextmanager
def serving(instance: RucioInstance, database_url: str) -> Iterator[None]:
    """Runs a Rucio server of `instance` that opens its database by `database_url`. Another process
    writes to the same database."""
    write_files(instance)
    children: list[Child] = []

    def run(role: str, *arguments: str) -> Child:
        child = spawn(
            instance.name, role, instance.log(role), [sys.executable, *arguments], server_environment(instance)
        )
        children.append(child)
        return child

    try:
        assert run("database", *initdb(instance.storage)[1:]).popen.wait(timeout=START_S) == 0
        config = instance.server_config.read_text()
        instance.server_config.write_text(config.replace(instance.database_url, database_url))
        run("server", "-m", "gunicorn", "-c", str(gunicorn_config(instance)), "rucio.web.rest.main:application")
        wait_until(lambda: answers(instance.server_url), children[-1].last_lines)
        add_scope(instance)
        run("writer", "-c", WRITER, instance.database_url)
        yield
        assert children[-1].exit_code is None, children[-1].last_lines()
    finally:
        stop(children)


@pytest.fixture
def instance(tmp_path: Path) -> RucioInstance:
    return layout.plan(tmp_path, 1).instances[0]


@pytest.mark.long
def test_no_call_is_lost_beside_another_writer(instance: RucioInstance) -> None:
    with serving(instance, instance.database_url):
        calls, failures = hammer([instance], seconds=8, until="end")
    assert failures == []
    assert calls > 20


@pytest.mark.long
def test_planted_fault_the_usual_url_loses_calls(instance: RucioInstance) -> None:
    usual = instance.database_url.replace("sqlite+nsync", "sqlite") + "?timeout=30"
    with serving(instance, usual):
        _, failures = hammer([instance], seconds=60, until="until-failure")
    assert any("database is locked" in text for text in failures)
