"""Tests of a PostgreSQL server that stops, cuts connections or keeps locks: the bridge rolls back
and goes on.

It never signs two segments with the same numbers. As in test_crash_points.py, a job is done at a
twin without a fault, and at its survivor with one. Then the survivor must equal the twin as it was
after one of its transactions. At the end both must be equal.
"""

from __future__ import annotations

import math
import random
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from typing import Any

import pytest
from sqlalchemy import make_url, text
from sqlalchemy.exc import DBAPIError, OperationalError

from nsync.rucio_bridge.node import worker
from nsync.store.sql import lock_waits, transactions
from nsync.store.sql.transactions import LOCK_KEY
from tests.support.bridge.crash_jobs import receive_and_work, transactions_done
from tests.support.databases.crossing import crossed
from tests.support.databases.instances import cycle
from tests.support.databases.killed_processes import (
    NOW_MS,
    DatabaseCopier,
    Job,
    KillableInstance,
    at,
    difference,
    everything,
    failpoint,
    observed,
)
from tests.support.plugins.repetitions import sampled
from tests.support.programs.pg_proxy import PgProxy, at_commit, at_message
from tests.support.programs.postgres import Server

pytestmark = [pytest.mark.postgres]

SEED = 20_260_101
RANDOM_CUTS = 3
RANDOM_STOPS = 4
WAIT_S = 0.3
STOPS = ("work-locked", "publish-logged", "log-head-advanced", "rows-dids", "work-before-commit", "work-after-commit")
END_CONNECTIONS = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = :database"
TRIES_MAX = 3
RANDOM_S_MAX = 0.4


class PairWithUsers:
    """Holds a survivor and its twin on one server. Users write the same at both, and atlas sends
    the same to both."""

    def __init__(self, ground: DatabaseCopier, author: KillableInstance) -> None:
        self.author = author
        source = ground.instance("belle2")
        source.join(["belle2"])
        source.add_scope("belle2")
        source.work()
        self.survivor, self.twin = ground.instance("belle2", source), ground.instance("belle2", source)
        self.count = 0
        self.equal = False
        """Whether both were equal at the end of the last test."""

    def users_write(self) -> list[bytes]:
        """Lets users write at both databases and at atlas. Returns what atlas has published."""
        self.count += 1
        for instance in (self.survivor, self.twin, self.author):
            instance.now_ms += 1000
            for _ in cycle(instance, instance.name, self.count):
                pass
        log, me = self.author.bridge.peer_log, self.author.bridge.me
        have = {me.author: log.locator(me.author)}
        self.author.work()
        return [segment.frame for segment in log.segments_after(have, 1 << 30)]


def receive_and_publish(instance: KillableInstance, frames: Sequence[bytes]) -> None:
    """Stores the segments of atlas. Then it publishes what users did here in one transaction, and
    applies the segments in another."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(worker, "HOLD_MS_MAX", math.inf)
        receive_and_work(instance, frames)


@pytest.fixture(scope="module")
def at_server(
    postgres_server: Server, rucio_on_postgres: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[DatabaseCopier]:
    made = DatabaseCopier(postgres_server.url(rucio_on_postgres), tmp_path_factory.mktemp("faults"), postgres_server)
    yield made
    made.close()


@pytest.fixture(scope="module")
def kept() -> list[PairWithUsers]:
    """Keeps the databases of the last test for the next one, if the last test has passed."""
    return []


@pytest.fixture
def both(at_server: DatabaseCopier, kept: list[PairWithUsers]) -> Iterator[PairWithUsers]:
    """Provides the databases that the last test has left, or new ones."""
    found = kept.pop() if kept else PairWithUsers(at_server, new_author(at_server))
    found.equal = False
    yield found
    if found.equal:
        kept.append(found)


def new_author(ground: DatabaseCopier) -> KillableInstance:
    author = ground.instance("atlas")
    author.join(["atlas"])
    author.add_scope("atlas")
    return author


def do_until_done(instance: KillableInstance, job: Job, *arguments: Any) -> int:
    """Does the job with the same bridge until it succeeds, as a node does. Returns how often it was
    rolled back."""
    for failed in range(TRIES_MAX):
        try:
            job(instance, *arguments)
            return failed
        except DBAPIError:
            pass
    raise AssertionError(f"the job failed {TRIES_MAX} times, though the fault is over")


def check_equal(both: PairWithUsers) -> None:
    assert not (found := difference(everything(both.survivor), everything(both.twin))), found
    assert both.survivor.log() == both.twin.log(), "both must have signed the same log"
    both.equal = True


# ---- connections that are cut


@pytest.fixture(scope="module")
def proxy(postgres_server: Server) -> Iterator[PgProxy]:
    made = PgProxy(f"{postgres_server.plan.directory}/.s.PGSQL.5432")
    yield made
    made.close()


@pytest.fixture
def through(proxy: PgProxy, both: PairWithUsers) -> Iterator[KillableInstance]:
    """Provides the survivor, with connections that go through the proxy."""
    instance = KillableInstance(proxy.url(str(make_url(both.survivor.url).database)), both.survivor.name)
    yield instance
    instance.engine.dispose()


@pytest.mark.parametrize(
    ("commit", "forwarded"),
    [
        pytest.param(1, True, id="reply-lost-of-a-receipt", marks=pytest.mark.long),
        pytest.param(1, False, id="never-sent-of-a-receipt", marks=pytest.mark.long),
        pytest.param(2, True, id="reply-lost-of-work"),
        pytest.param(3, True, id="reply-lost-of-applying"),
        pytest.param(3, False, id="never-sent-of-applying", marks=pytest.mark.long),
        pytest.param(2, False, id="never-sent-of-work", marks=pytest.mark.long),
    ],
)
def test_a_cut_at_commit(
    commit: int, forwarded: bool, both: PairWithUsers, proxy: PgProxy, through: KillableInstance
) -> None:
    """The connection is cut at COMMIT, so the bridge does not know whether COMMIT took effect (C9).
    It still signs and applies everything once."""
    frames = both.users_write()
    through.now_ms = both.survivor.now_ms
    done = observed(both.twin, receive_and_publish, frames)
    assert len(done.states) == 4, "the states before the job, and after storing, publishing and applying"
    with proxy.cutting(at_commit(forwarded, commit)), pytest.raises(OperationalError):
        receive_and_publish(through, frames)
    both.survivor.quiet()
    assert transactions_done(done, both.survivor, failpoint("COMMIT")) == (commit if forwarded else commit - 1)
    assert do_until_done(through, receive_and_publish, frames) == 0
    check_equal(both)


@pytest.mark.long
def test_cuts_at_random_messages(both: PairWithUsers, proxy: PgProxy, through: KillableInstance) -> None:
    rng, kept = random.Random(SEED), set()
    frames = both.users_write()
    through.now_ms = both.survivor.now_ms
    observed(both.twin, receive_and_publish, frames)
    with proxy.cutting(None):
        receive_and_publish(through, frames)
    count = proxy.messages
    for part in range(RANDOM_CUTS):
        frames = both.users_write()
        through.now_ms = both.survivor.now_ms
        done = observed(both.twin, receive_and_publish, frames)
        cut = at_message(1 + int(count * (part + rng.random()) / RANDOM_CUTS), rng.random() < 0.5)
        with proxy.cutting(cut), suppress(DBAPIError):
            receive_and_publish(through, frames)
        both.survivor.quiet()
        kept.add(transactions_done(done, both.survivor, failpoint("cut")))
        assert do_until_done(through, receive_and_publish, frames) <= 1
        check_equal(both)
    assert len(kept) > 1, "some cuts come before the segments are stored, and some after it"
    assert proxy.cuts >= RANDOM_CUTS // 2


def test_idle_connections_that_the_server_ended(both: PairWithUsers) -> None:
    """At most one attempt fails. After it, none of the old connections is used."""
    frames = both.users_write()
    observed(both.twin, receive_and_publish, frames)
    instance = both.survivor
    with ExitStack() as held:
        for _ in range(3):
            held.enter_context(instance.engine.connect())
    end_others(both.twin, instance)
    assert do_until_done(instance, receive_and_publish, frames) <= 1
    check_equal(both)


def end_others(by: KillableInstance, of: KillableInstance) -> None:
    """Ends all connections to the database of `of`."""
    with by.engine.connect() as connection:
        connection.execute(text(END_CONNECTIONS), {"database": make_url(of.url).database})


# ---- a server that stops


@pytest.fixture
def stopping(postgres_server: Server, both: PairWithUsers) -> Server:
    """Provides the server of both databases, which can be stopped now. Without a checkpoint, a stop
    can set the sequences of a copied database back to those of its template."""
    postgres_server.execute("CHECKPOINT")
    return postgres_server


@pytest.mark.parametrize("name", sampled(STOPS[::6], STOPS))
def test_an_immediate_stop_at(name: str, stopping: Server, both: PairWithUsers) -> None:
    frames = both.users_write()
    instance = both.survivor
    done = observed(both.twin, receive_and_publish, frames)
    with at(instance.engine, failpoint(name), stopping.crash), pytest.raises(OperationalError):
        receive_and_publish(instance, frames)
    drop_connections(both)
    assert transactions_done(done, instance, failpoint(name)) == (2 if name == "work-after-commit" else 1)
    assert do_until_done(instance, receive_and_publish, frames) == 0
    check_equal(both)


@pytest.mark.long
def test_immediate_stops_at_random_moments(stopping: Server, both: PairWithUsers) -> None:
    rng, instance = random.Random(SEED), both.survivor
    for number in range(RANDOM_STOPS):
        frames = both.users_write()
        done = observed(both.twin, receive_and_publish, frames)
        delay_s = rng.uniform(0, RANDOM_S_MAX)
        timer = threading.Timer(delay_s, stopping.crash)
        timer.start()
        try:
            receive_and_publish(instance, frames)
            ended = "done"
        except DBAPIError as error:
            ended = type(error.orig).__name__
        timer.join()
        drop_connections(both)
        print(
            f"seed {SEED}, stop {number} after {delay_s:.3f} s: {ended},"
            f" after {transactions_done(done, instance, failpoint('stop'))} transactions"
        )
        assert do_until_done(instance, receive_and_publish, frames) == 0
        check_equal(both)


def drop_connections(both: PairWithUsers) -> None:
    """Closes the connections that the server has ended. Otherwise the next statement on each of
    them would fail."""
    for instance in (both.survivor, both.twin, both.author):
        instance.engine.dispose()


# ---- locks


@pytest.fixture
def short(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the bridge wait for a lock for only a short time."""
    monkeypatch.setattr(transactions, "WRITE_LOCK_WAIT_S_MAX", WAIT_S)
    monkeypatch.setattr(lock_waits, "PATIENCE_S", WAIT_S)


def test_somebody_writes_for_longer_than_it_waits(both: PairWithUsers, short: None) -> None:
    """Another client holds nsync's write lock for longer than the bridge waits."""
    frames = both.users_write()
    done = observed(both.twin, receive_and_publish, frames)
    with both.survivor.engine.connect() as other:
        other.execute(text(f"SELECT pg_advisory_lock({LOCK_KEY})"))
        other.commit()
        bridge = both.survivor.bridge
        for job in (
            lambda: bridge.peer_log.receive(frames, "atlas"),
            lambda: bridge.work(NOW_MS),
            lambda: bridge.rebuild(NOW_MS),
        ):
            with pytest.raises(OperationalError, match="lock timeout"):
                job()
        other.execute(text(f"SELECT pg_advisory_unlock({LOCK_KEY})"))
    assert transactions_done(done, both.survivor, failpoint("waits")) == 0
    assert do_until_done(both.survivor, receive_and_publish, frames) == 0
    check_equal(both)


def test_a_transaction_of_rucio_holds_a_row_for_longer_than_it_waits(both: PairWithUsers, short: None) -> None:
    frames = both.users_write()
    receive_and_publish(both.twin, frames)
    with both.survivor.engine.connect() as rucio:
        rucio.execute(text("SELECT name FROM dids WHERE scope = 'belle2' FOR UPDATE"))
        rucio.execute(text("SELECT rse FROM rses FOR UPDATE"))
        rucio.execute(text("LOCK TABLE contents IN SHARE ROW EXCLUSIVE MODE"))
        receive_and_publish(both.survivor, frames)
        assert both.survivor.parked()
        assert both.survivor.catalogue() == both.twin.catalogue()
    both.survivor.bridge.retry_parked(both.survivor.now_ms)
    assert both.survivor.parked() == {}
    assert both.survivor.rows() == both.twin.rows()


# ---- Rucio changes the same rows

TOUCH = "UPDATE collection_replicas SET updated_at = now() WHERE scope = 'atlas' AND name = :name"
"""Changes a row of Rucio, but nothing that is shared."""


@pytest.fixture
def changing(both: PairWithUsers) -> list[bytes]:
    """Provides a changeset of atlas that erases a dataset with a file. Both databases have the
    dataset already, with a dataset replica."""
    atlas = both.author
    receive_and_work_all(both, both.users_write())
    have = {atlas.bridge.me.author: atlas.bridge.peer_log.locator(atlas.bridge.me.author)}
    atlas.add_did("atlas", name := f"torn{both.count}")
    atlas.add_files("atlas", [f"{name}.f"])
    atlas.attach("atlas", name, [("atlas", f"{name}.f")])
    atlas.work()
    receive_and_work_all(both, frames_after(atlas, have))
    have = {atlas.bridge.me.author: atlas.bridge.peer_log.locator(atlas.bridge.me.author)}
    for instance in (both.survivor, both.twin):
        instance.edit(
            "INSERT INTO collection_replicas"
            " (scope, name, rse_id, did_type, bytes, length, state, created_at, updated_at)"
            " SELECT scope, :name, rse_id, 'D', bytes, 1, 'A', created_at, updated_at FROM replicas WHERE name = :file",
            name=name,
            file=f"{name}.f",
        )
    atlas.delete_did("atlas", name)
    atlas.work()
    return frames_after(atlas, have)


def receive_and_work_all(both: PairWithUsers, frames: Sequence[bytes]) -> None:
    for instance in (both.survivor, both.twin):
        receive_and_publish(instance, frames)


def frames_after(instance: KillableInstance, have: Any) -> list[bytes]:
    return [segment.frame for segment in instance.bridge.peer_log.segments_after(have, 1 << 30)]


@pytest.mark.long
def test_a_snapshot_whose_rows_always_change(both: PairWithUsers, changing: list[bytes]) -> None:
    """The transaction is given up, with the reason and what to do."""
    tries = []

    def write() -> None:
        with both.survivor.bridge.database.writing_rucio() as tx:
            tries.append(both.survivor.edit(TOUCH, name=f"torn{both.count}"))
            tx.connection.execute(text(TOUCH), {"name": f"torn{both.count}"})

    with pytest.raises(OperationalError, match=r"(?s)9 times.*will be retried later.*pg_stat_activity"):
        transactions.retry_conflicts(write)
    assert len(tries) == transactions.CONFLICTS_MAX + 1
    receive_and_work_all(both, changing)
    check_equal(both)


@pytest.mark.long
def test_no_deadlock_with_a_transaction_of_rucio(both: PairWithUsers, changing: list[bytes]) -> None:
    """Rucio has locked the dataset replica and then wants the attachment. The bridge must delete
    both."""
    done = observed(both.twin, receive_and_publish, changing)
    with crossed(both.survivor, TOUCH.replace(":name", f"'torn{both.count}'")):
        receive_and_publish(both.survivor, changing)
    assert transactions_done(done, both.survivor, failpoint("crossed")) == len(done.states) - 1
    check_equal(both)
