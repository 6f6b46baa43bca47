"""Tests what a call does after a fork, a `close`, Ctrl-C or a lost connection, and on Rucio's
database."""

from __future__ import annotations

import asyncio
import math
import os
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from sqlalchemy import create_engine, event, make_url

import nsync
from nsync import ConfigError, Namespace, SigningKey, TransportError, attach, dataset, file
from nsync.rucio_bridge.capture.triggers import PREFIX
from nsync.testbed.layout import free_ports
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.usefixtures("collecting_sockets"),
    pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning"),
]

KEYS = {name: SigningKey.generate() for name in ("atlas", "cms")}
D, F = "atlas.o:d", "atlas.o:f"


@pytest.fixture
def ports():
    return dict(zip(KEYS, free_ports(2)))


@pytest.fixture
def opened(ports):
    charter = nsync.trial_charter(KEYS, {name: f"http://127.0.0.1:{port}" for name, port in ports.items()})
    namespaces = []

    def open_(url="sqlite://", name="atlas"):
        namespaces.append(Namespace.open(url, charter, KEYS.get(name)))
        return namespaces[-1]

    yield open_
    for namespace in namespaces:
        namespace.close()


def calls(namespace):
    """Returns a call of each kind. The streams are begun already."""
    namespace.publish(dataset(D), file(F, 1), attach(D, F))
    dids, (change,) = namespace.dids(), namespace.changes()
    return [
        lambda: namespace[D],
        lambda: D in namespace,
        lambda: list(dids) or list(namespace),
        lambda: list(namespace.replicas(D)),
        lambda: namespace.publish(dataset(D)),
        lambda: namespace.pull(namespace),
        lambda: namespace.log.heads(),
        lambda: namespace.log.learn([]),
        lambda: list(namespace.changes()),
        lambda: list(change.dids()),
        lambda: namespace.gossip().__enter__().__exit__(),
        namespace.progress,
        namespace.problems,
    ]


@pytest.mark.parametrize("in_memory", [False, True])
def test_after_close_every_call_says_so(opened, tmp_path, in_memory):
    namespace = opened("sqlite://" if in_memory else f"sqlite:///{tmp_path}/nsync.db")
    later = calls(namespace)
    namespace.close()
    for call in later:
        with pytest.raises(ValueError, match="the namespace is closed"):
            call()


class Database:
    """Makes a database of PostgreSQL refuse everybody, as during a restart."""

    def __init__(self, server, url):
        self.url, self._server, self._name = url, server, make_url(url).database

    def stop(self):
        self._server.execute(f'ALTER DATABASE "{self._name}" ALLOW_CONNECTIONS false')
        self._server.execute(
            f"SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = '{self._name}'"
        )

    def start(self):
        self._server.execute(f'ALTER DATABASE "{self._name}" ALLOW_CONNECTIONS true')


@pytest.fixture
def database(postgres_server):
    with postgres_server.database() as url:
        yield Database(postgres_server, url)


@pytest.mark.postgres
def test_without_its_database_every_call_says_to_try_again(opened, database):
    later = calls(opened(database.url))
    database.stop()
    for call in later:
        with pytest.raises(TransportError, match="safe to repeat"):
            call()
    database.start()
    for call in later:
        call()


@pytest.mark.postgres
def test_a_reader_and_the_gossip_outlast_a_restart_of_the_database(opened, database, caplog):
    atlas, cms = opened(database.url), opened(name="cms")
    changes = atlas.changes(atlas.cursor(), wait=math.inf)
    with ThreadPoolExecutor(1) as thread, atlas.gossip(interval=0.2), cms.gossip(interval=0.2):
        waiting = thread.submit(lambda: [str(did) for did, _ in next(changes).dids()])
        database.stop()
        try:
            wait_until(lambda: "waiting for the database" in caplog.text, "the warning")
            with pytest.raises(TransportError):
                list(atlas.changes(wait=0.3))
            cms.publish(dataset("cms:d"))
        finally:
            database.start()
        assert waiting.result(60) == ["cms:d"]


@pytest.mark.postgres
def test_a_missing_table_is_for_the_operator(opened, database):
    namespace = opened(database.url)
    with namespace.log.engine.begin() as connection:
        connection.exec_driver_sql("DROP TABLE nsync_feed")
    with pytest.raises(ConfigError, match="nsync_feed"):
        namespace.cursor()


FORKING = """
import os, signal, sys, threading, nsync
signal.alarm(60)
key = nsync.SigningKey.generate()
charter = nsync.trial_charter({"lab": key})
namespace = nsync.Namespace.open(sys.argv[1], charter, key)
namespace.publish(nsync.file("lab:f", 7))

def outcome(call):
    try:
        return call() and "works"
    except nsync.ConfigError:
        return "refused"

for thread in threading.enumerate():  # Python warns of a fork beside a thread
    if thread.name == "nsync-keep-alive":  # it ends just after its transaction
        thread.join()
if os.fork() == 0:
    signal.alarm(60)
    reads = outcome(lambda: all(namespace["lab:f"].size == 7 for _ in range(50)))
    writes = outcome(lambda: namespace.publish(nsync.dataset("lab:d")))
    opens = outcome(lambda: nsync.Namespace.open(sys.argv[1], charter, key))
    namespace.close()
    sys.exit(print(reads, writes, opens))
assert all(namespace["lab:f"].size == 7 for _ in range(50))
assert os.wait()[1] == 0
namespace.publish(nsync.dataset("lab:e"))
"""


def after_a_fork(url):
    ended = subprocess.run([sys.executable, "-c", FORKING, url], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
    return ended.stdout.strip()


def test_after_a_fork_a_call_works_or_is_refused(store_url):
    assert after_a_fork(store_url) == ("refused " * 3 if store_url.startswith("sqlite") else "works " * 3).strip()


def test_after_a_fork_a_namespace_in_memory_can_be_read():
    assert after_a_fork("sqlite://") == "works refused works"


@pytest.mark.parametrize("in_memory", [False, True])
def test_ctrl_c_during_any_statement_leaves_a_namespace_whole(opened, tmp_path, in_memory):
    namespace = opened("sqlite://" if in_memory else f"sqlite:///{tmp_path}/nsync.db")
    left, cursors = [math.inf], []
    namespace.publish(dataset(D))

    @event.listens_for(namespace.log.engine, "do_execute")
    def interrupt(cursor, *_):
        left[0] -= 1
        if left[0] == 0:
            cursors.append(cursor.connection.cursor().execute("SELECT * FROM sqlite_master"))  # as a traceback may
            raise KeyboardInterrupt

    for statements in range(1, 200, 3):
        left[0] = statements
        with suppress(KeyboardInterrupt):
            namespace.publish(file(F, 1), attach(D, F))
            break
        assert D in namespace
        assert F not in namespace
    left[0] = math.inf
    assert statements > 10
    assert len(list(namespace.files(D))) == 1


def test_ctrl_c_gets_out_even_if_the_clean_up_fails(opened):
    with pytest.raises(KeyboardInterrupt), opened()._database.reading() as tx:
        try:
            raise KeyboardInterrupt
        finally:
            tx.connection.exec_driver_sql("no SQL")


# ---- beside Rucio


def refuses_a_key(opened, url):
    with pytest.raises(ConfigError, match=r"rucio\.core\.did\.set_metadata"):
        opened(url)


def install_bridge(url, schema=""):
    """Makes one trigger as the bridge names it."""
    engine = create_engine(url)
    with engine.begin() as connection:
        if schema:
            connection.exec_driver_sql(f"CREATE SCHEMA {schema.rstrip('.')}")
        connection.exec_driver_sql(f"CREATE TABLE {schema}dids (name text)")
        action = "BEGIN SELECT 1; END"
        if engine.dialect.name == "postgresql":
            action = "EXECUTE FUNCTION suppress_redundant_updates_trigger()"
        connection.exec_driver_sql(f"CREATE TRIGGER {PREFIX}dids_update BEFORE UPDATE ON {schema}dids {action}")
    engine.dispose()


def test_nothing_is_written_where_the_bridge_is_installed(opened, store_url):
    earlier, cms = opened(store_url), opened(name="cms")
    cms.publish(dataset("cms:d"))
    install_bridge(store_url)
    refuses_a_key(opened, store_url)
    reader = opened(store_url, name=None)
    for call in (lambda: earlier.publish(dataset(D)), lambda: reader.publish(dataset(D)), lambda: reader.pull(cms)):
        with pytest.raises(ConfigError, match="own functions"):
            call()
    assert list(reader) == [] == reader.log.heads()


@pytest.mark.postgres
def test_rucios_url_is_refused_although_it_names_no_schema(opened, database):
    install_bridge(database.url, "rucio.")
    refuses_a_key(opened, database.url)


# ---- cancelling


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.parametrize("cancellations", [1, 2], ids=["while it starts", "while it ends"])
def test_a_cancelled_gossip_frees_its_port_and_thread(opened, ports, cancellations):
    namespace = opened()

    async def serve():
        async with namespace.gossip():
            has_started.append(True)
            await asyncio.sleep(600)

    async def main():
        task = asyncio.create_task(serve())
        while not (has_started if cancellations == 2 else listens(ports["atlas"])):
            await asyncio.sleep(0.01)
        for _ in range(cancellations):
            task.cancel()
            await asyncio.sleep(0)
        with pytest.raises(asyncio.CancelledError):
            await task
        assert not listens(ports["atlas"])

    has_started = []
    with socket.socket() as silent_peer:
        if cancellations == 1:
            silent_peer.bind(("127.0.0.1", ports["cms"]))
            silent_peer.listen()
        asyncio.run(main())
    wait_until(lambda: all(thread.name != "nsync-gossip" for thread in threading.enumerate()), "its end")
    with namespace.gossip():
        assert listens(ports["atlas"])


def test_time_outs_lose_no_change_of_an_async_reader(opened):
    namespace = opened()

    async def main():
        changes, names = namespace.changes(namespace.cursor(), wait=math.inf), []
        published = [namespace.publish(dataset(f"{D}{number}")) for number in range(10)]
        for _ in range(10_000):
            with suppress(asyncio.TimeoutError):
                names.append((await asyncio.wait_for(changes.__anext__(), 1e-6)).name)
            await asyncio.sleep(0.001)
            if len(names) == len(published):
                break
        assert names == published
        asyncio.get_running_loop().call_later(0.1, namespace.close)
        assert [change async for change in changes] == []

    asyncio.run(main())


def test_paths_may_be_strings(tmp_path):
    KEYS["cms"].save(path := os.fspath(tmp_path / "key"))
    assert SigningKey.load(path).public == KEYS["cms"].public
