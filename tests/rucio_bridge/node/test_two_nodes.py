"""Tests that two nodes of one instance can work on one PostgreSQL database at the same time (R7.3).

Both run in one process. One of them can write between a read and a write of the other one.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from rucio.common.types import InternalAccount, InternalScope
from rucio.core.account import add_account
from rucio.core.scope import update_scope
from rucio.db.sqla.constants import AccountType
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from nsync.common.failpoints import watched
from nsync.rucio_bridge.node.dry_run import dry_run
from nsync.store.sql import transactions
from nsync.store.sql.transactions import begin_writing
from tests.support.databases.instances import Instance, common_rows
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.programs.postgres import Server

pytestmark = [pytest.mark.postgres]

ONE, OTHER = "atlas", "cms"


@pytest.fixture
def nodes(postgres_server: Server, rucio_on_postgres: str) -> Iterator[list[PostgresInstance]]:
    """Provides two nodes of one instance. Each knows of the other only what is in the database."""
    with postgres_server.database(template=rucio_on_postgres) as url:
        made = [PostgresInstance(url, ONE, [ONE]) for _ in range(2)]
        made[0].add_scope(ONE)
        made[0].work()
        yield made
        for node in made:
            node.close()


def test_the_session_of_a_node_that_is_silent_amid_a_transaction_is_ended(
    nodes: list[PostgresInstance], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The silent node holds the write lock. PostgreSQL ends its session, so the other node can
    work. The transaction of the silent node writes nothing."""
    monkeypatch.setattr(transactions, "IDLE_TRANSACTION_S_MAX", 1)
    nodes[0].add_did(ONE, "d1")
    with nodes[1].engine.connect() as silent:
        begin_writing(silent)
        assert nodes[0].work() == 1
        with pytest.raises(DBAPIError, match="idle-in-transaction"):
            silent.execute(text("SELECT 1"))
        silent.rollback()


def compute_for(seconds: float) -> None:
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        pass


def test_a_node_that_computes_for_long_keeps_its_transaction(
    nodes: list[PostgresInstance], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node with little CPU is silent for longer than PostgreSQL lets a writer be idle."""
    monkeypatch.setattr(transactions, "IDLE_TRANSACTION_S_MAX", 1)
    nodes[0].add_did(ONE, "d1")
    with watched(lambda point: compute_for(1.5) if point == "publish-drained" else None):
        assert nodes[0].work() == 1


def test_a_node_that_computes_without_end_loses_its_transaction(
    nodes: list[PostgresInstance], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transactions, "IDLE_TRANSACTION_S_MAX", 1)
    monkeypatch.setattr(transactions, "COMPUTING_S_MAX", 0.01)
    with nodes[0].engine.connect() as looping:
        begin_writing(looping)
        compute_for(2)
        with pytest.raises(DBAPIError, match="idle-in-transaction"):
            looping.execute(text("SELECT 1"))
        looping.rollback()


def test_a_rehearsal_leaves_nothing_behind(nodes: list[PostgresInstance]) -> None:
    """A dry run says what would be published, and publishes nothing."""
    nodes[0].add_did(ONE, "d1")
    before = nodes[0].query("SELECT kind, a, b FROM nsync_outbox"), nodes[0].query("SELECT last FROM nsync_branch")
    found = dry_run(nodes[1].bridge, [ONE], {}, nodes[1].now_ms)
    assert found.published == {"did": 1}
    assert found.is_all
    assert not found.parked
    assert (
        nodes[0].query("SELECT kind, a, b FROM nsync_outbox"),
        nodes[0].query("SELECT last FROM nsync_branch"),
    ) == before
    assert nodes[0].work() == 1


@pytest.mark.long
def test_two_at_work_at_once_make_one_log_and_write_every_row_once(
    nodes: list[PostgresInstance], template_database: Path, tmp_path: Path
) -> None:
    """Both nodes publish, apply, and retry what is parked, in any order, while users write."""
    other = Instance(template_database, tmp_path, OTHER, [OTHER], durable=False)
    other.add_scope(OTHER)
    for i in range(4):
        other.publish_dataset(OTHER, f"d{i}")
        other.work()
    nodes[0].add_scope(OTHER)  # so what cms publishes is parked until this scope belongs to cms
    nodes[0].fetch(other)
    ended = threading.Event()

    def keep_at_it(node: PostgresInstance, seed: int) -> None:
        rng = random.Random(seed)
        while not ended.is_set():
            node.now_ms += 1000
            rng.choice((node.work, node.work, lambda: node.bridge.retry_parked(node.now_ms)))()

    threads = [threading.Thread(target=keep_at_it, args=(node, seed)) for seed, node in enumerate((*nodes, *nodes))]
    for thread in threads:
        thread.start()
    try:
        for i in range(6):
            nodes[0].publish_dataset(ONE, f"e{i}")
        with nodes[0].session() as session:
            account = InternalAccount(f"nsync-{OTHER}")
            add_account(account, AccountType.SERVICE, None, session=session)
            update_scope(InternalScope(OTHER), account, session=session)
    finally:
        ended.set()
        for thread in threads:
            thread.join()
    nodes[1].work()
    nodes[1].bridge.retry_parked(nodes[1].now_ms)
    assert nodes[0].parked() == {}
    assert nodes[0].query("SELECT count(*) FROM nsync_outbox") == [(0,)]
    author = nodes[0].bridge.me.author
    assert nodes[0].query("SELECT count(*) FROM nsync_branch WHERE author = :author", author=author) == [(1,)]
    other.now_ms = nodes[1].now_ms
    assert other.fetch(nodes[1]) == ()
    other.work()
    assert common_rows(other, nodes[0])
    said = nodes[0].query(
        "SELECT raw, count(*) FROM nsync_op GROUP BY raw HAVING count(*) > 1 AND octet_length(raw) > 32"
    )
    assert said == [], "no node publishes what the other one has published"
    other.close()
