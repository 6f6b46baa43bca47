"""Tests that a real Rucio server on SQLite loses no call while another process, such as a node of
nsync, writes to the same database.

Two stock clients work. A third process writes in transactions of 100 ms, with pauses of the same
length. With `sqlite+nsync` every call succeeds. The planted fault is `sqlite:///`, the usual URL of
Rucio. With it, some calls fail at once with "database is locked", however long the busy timeout is.
They are calls that fill a temporary table, read, and then write.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from nsync.testbed import layout
from nsync.testbed.instance import client_environment, gunicorn_config, server_environment, write_files
from nsync.testbed.layout import RucioInstance
from nsync.testbed.process import Child, spawn, stop
from nsync.testbed.status import answers
from tests.support.databases.new_rucio import initdb

pytestmark = pytest.mark.servers

START_S = 60

CLIENT = """
import json, sys, time
from rucio.client import Client
scope, name, seconds, until_failure = sys.argv[1], sys.argv[2], float(sys.argv[3]), sys.argv[4] == "until-failure"
client, calls, failures, end = Client(), 0, [], time.monotonic() + seconds
while time.monotonic() < end and not (until_failure and failures):
    dataset = f"{name}.{calls}"
    files = [{"scope": scope, "name": f"{dataset}.{n}", "bytes": 1, "adler32": "00000001"} for n in range(3)]
    for call in (
        lambda: client.add_dataset(scope, dataset),
        lambda: client.add_replicas(sys.argv[5], files),
        lambda: client.attach_dids(scope, dataset, files),
        lambda: client.close(scope, dataset),
    ):
        calls += 1
        try:
            call()
        except Exception as error:
            failures.append(str(error))
print(json.dumps({"calls": calls, "failures": failures}))
"""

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
        end = time.monotonic() + START_S
        while not answers(instance.server_url):
            assert time.monotonic() < end, children[-1].last_lines()
            time.sleep(0.1)
        add_scope(instance)
        run("writer", "-c", WRITER, instance.database_url)
        yield
        assert children[-1].exit_code is None, children[-1].last_lines()
    finally:
        stop(children)


def add_scope(instance: RucioInstance) -> None:
    """Adds the scope with the name of the instance, by the stock client."""
    program = f"from rucio.client import Client; Client().add_scope('root', {instance.name!r})"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=START_S, env=client_environment(instance))


def hammer(
    instances: Sequence[RucioInstance],
    seconds: float,
    until: str,
    rse: Callable[[RucioInstance], str] = lambda _: "DISK",
) -> tuple[int, list[str]]:
    """Runs two stock clients at each instance, all at the same time. Returns how many calls they
    made, and the texts of the errors."""
    clients = [
        subprocess.Popen(
            [sys.executable, "-c", CLIENT, instance.name, name, str(seconds), until, rse(instance)],
            stdout=subprocess.PIPE,
            text=True,
            env=client_environment(instance),
        )
        for instance in instances
        for name in ("one", "two")
    ]
    results = [json.loads(client.communicate(timeout=seconds + START_S)[0]) for client in clients]
    return sum(result["calls"] for result in results), [text for result in results for text in result["failures"]]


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
