"""Tests of a bridge that is killed at each crash point, on SQLite and PostgreSQL: nothing is lost,
and nothing is done twice.

Each case has two copies of one database, the survivor and its twin. At the twin a process does a
job and is not killed. All that its database holds is noted after each transaction. At the survivor
a process does the same job and is killed at some place. What it leaves must equal one of the noted
states, in all tables of Rucio and nsync. Then the job is done again, and both databases must be
equal. Their own logs must be equal byte for byte.

`CRASH_POINTS` says at which places a process is killed for each crash point.
tests/node/test_kill.py kills whole nodes. test_postgres_faults.py tests lost replies
and servers that stop.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any, NamedTuple

import pytest
from sqlalchemy import inspect, text

from nsync.core.log import segment
from nsync.core.log.heads import Head
from nsync.rucio_bridge.capture import audit, triggers
from nsync.rucio_bridge.incoming.applier import Applier
from nsync.rucio_bridge.node import worker
from nsync.rucio_bridge.outgoing import new_files
from nsync.store import lag_watch, migrations
from tests.support.bridge.crash_jobs import receive_and_work, transactions_done, work
from tests.support.bridge.restoring import amended
from tests.support.databases.instances import cycle
from tests.support.databases.killed_processes import (
    DatabaseCopier,
    Job,
    KillableInstance,
    Observed,
    Place,
    difference,
    everything,
    failpoint,
    ignore_other_transactions,
    observed,
    run,
    run_and_kill,
    statement,
)
from tests.support.fixed_keys import AUTHOR
from tests.support.plugins.repetitions import times

RECEIVE = (
    "receive-verified",
    "intake-headers-written",
    "intake-ops-written",
    "log-segment-stored",
    "receive-before-commit",
)
STATE = ("log-slots-joined", "log-head-advanced", "log-catalogue-shown", "apply-state-moved")
ROWS = ("rows-detached", "rows-dids", "rows-contents", "rows-replicas", "rows-closed", "rows-open-data", "rows-removed")
PUBLISH = (
    "publish-signed",
    "log-head-advanced",
    "log-catalogue-shown",
    "publish-logged",
    "rows-removed",
    "work-before-commit",
)

CRASH_POINTS: dict[str, tuple[str, ...]] = {
    "C1 received, not durable": RECEIVE,
    "C2 durable, not acknowledged": ("receive-after-commit",),
    "C3 acknowledged, not merged": ("work-locked",),
    "C4 merged, rows not begun": STATE,
    "C5 the transaction has begun": ("work-locked",),
    "C6 amid the rows": ROWS,
    "C7 all rows written": ("apply-rows-written",),
    "C8 everything done, before COMMIT": ("work-before-commit",),
    "C9 COMMIT sent, its reply lost": (),  # test_postgres_faults.py: a proxy cuts the connection
    "C10 committed, the caller not told": ("work-after-commit",),
    "C11 captured, not published": ("work-locked", "publish-drained"),
    "C12 signed, not stored": PUBLISH,
    "C13 another charter, another key": (),  # test_killed_amid_an_adoption
    "C14 the schema is migrated": (),  # test_killed_amid_an_installation
    "C15 upload": (),  # not applicable: nsync moves no files
}
"""The failpoints of each crash point.

The logs, the catalogue and Rucio's rows are in one database, and one transaction changes all of
them. So C4 to C8 are places in this transaction. No position is stored outside of it, so none can
be out of date at C10.
"""

SEGMENT_OPS_MAX = 4
"""How many ops a segment has at most. It is less than the usual 4096, so that a small changeset has
several segments."""
SPREAD = 3
"""At how many of its SQL statements a job is killed. The first and the last one are among them."""


@pytest.fixture(scope="module", autouse=True)
def sheets_in_small_segments() -> Iterator[None]:
    """Makes sheets that fit into the small segments of these tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(new_files, "FILES_MAX", SEGMENT_OPS_MAX)
        yield


@pytest.fixture(scope="module", autouse=True)
def alone_in_the_database() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        ignore_other_transactions(patch)
        yield


def test_each_crash_point_has_its_place() -> None:
    elsewhere = {"C9", "C13", "C14", "C15"}
    assert [name.split()[0] for name in CRASH_POINTS] == [f"C{number}" for number in range(1, 16)]
    assert {name.split()[0] for name, places in CRASH_POINTS.items() if not places} == elsewhere


# ---- jobs of the processes that are killed


def retry(instance: KillableInstance) -> None:
    instance.bridge.retry_parked(instance.now_ms)


def audit_in_parts(instance: KillableInstance) -> None:
    """Does an audit in small parts, so that there are several transactions."""
    instance.bridge.publisher._audit_rows = 8
    instance.work()


def rebuild(instance: KillableInstance) -> None:
    instance.bridge.rebuild(instance.now_ms)


def adopt(instance: KillableInstance, document: str) -> None:
    instance.bridge.adopt(document, instance.now_ms)


def install(instance: KillableInstance) -> None:
    """Installs nsync's tables and triggers, as `nsync bridge install` does."""
    migrations.upgrade(instance.engine)
    triggers.install_live(instance.engine)


def one_by_one(instance: KillableInstance, job: Job, *arguments: Any) -> Any:
    """Does a job with one transaction for each changeset."""
    return _with_hold_ms_max(0, instance, job, *arguments)


def all_in_one(instance: KillableInstance, job: Job, *arguments: Any) -> Any:
    """Does a job with one transaction for all changesets, so that it is known in which one the
    process dies."""
    return _with_hold_ms_max(math.inf, instance, job, *arguments)


def together(instance: KillableInstance, job: Job, *arguments: Any) -> Any:
    """Does a job with one net result of all changesets."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(worker, "HOLD_MS_MAX", math.inf)
        return job(instance, *arguments)


def _with_hold_ms_max(ms_max: float, instance: KillableInstance, job: Job, *arguments: Any) -> Any:
    """Net results and waiting states are left out, since they depend on where transactions end."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(worker, "HOLD_MS_MAX", ms_max)
        patch.setattr(Applier, "apply_together", lambda *_: [])
        patch.setattr(lag_watch, "_known_seqs", lambda *_: {})
        return job(instance, *arguments)


# ---- the comparison with a twin


class Pair:
    """Holds a survivor and its twin."""

    def __init__(self, ground: DatabaseCopier, source: KillableInstance) -> None:
        self.survivor, self.twin = ground.instance(source.name, source), ground.instance(source.name, source)

    def both(self) -> tuple[KillableInstance, KillableInstance]:
        return self.survivor, self.twin

    def check(self, job: Job, names: Sequence[str], *arguments: Any) -> list[int]:
        """Kills a process that does `job` at each of these failpoints. At the end it lets a process
        do the job completely.

        A process is killed when it comes to the failpoint for the last time, but at a failpoint
        `work-…` for the first time. Returns for each failpoint how many of the twin's transactions
        the database has then.
        """
        twin: Observed = run(self.twin, one_by_one, observed, job, *arguments)
        left = []
        for name in names:
            assert twin.passed[name], f"{name} was never passed"
            place = failpoint(name, 1 if name.startswith("work-") else twin.passed[name])
            run_and_kill(self.survivor, place, all_in_one, job, *arguments)
            left.append(transactions_done(twin, self.survivor, place))
        finish(self.survivor, self.twin, all_in_one, job, *arguments)
        return left


def finish(survivor: KillableInstance, twin: KillableInstance, job: Job, *arguments: Any) -> None:
    """Lets a process do the job completely. Then the survivor must equal its twin."""
    run(survivor, job, *arguments)
    assert not (found := difference(everything(survivor), everything(twin))), found
    assert survivor.log() == twin.log(), "both must have signed the same log"
    for instance in (survivor, twin):
        instance.engine.dispose()


def statement_by_statement(ground: DatabaseCopier, source: KillableInstance, job: Job, *arguments: Any) -> list[int]:
    """Kills a process that does `job` at some of its SQL statements. Returns for each one how many
    of the twin's transactions the database has then.

    When a killed process has left something, the next one does the job completely, and the next
    kill begins with a new copy of `source`.
    """
    twin = ground.instance(source.name, source)
    done: Observed = run(twin, one_by_one, observed, job, *arguments)
    left: list[int] = []
    survivor = ground.instance(source.name, source)
    for place in (places := spread(done.statements)):
        run_and_kill(survivor, place, one_by_one, job, *arguments)
        left.append(transactions_done(done, survivor, place))
        if left[-1] or place == places[-1]:
            finish(survivor, twin, all_in_one, job, *arguments)
            survivor = ground.instance(source.name, source) if place != places[-1] else survivor
    return left


def spread(count: int) -> list[Place]:
    """Chooses some of the `count` statements of a job, the first and the last one among them."""
    return [statement(1 + round(step * (count - 1) / (SPREAD - 1))) for step in range(SPREAD)]


# ---- a receiver


class Publications:
    """Lets atlas publish changesets with a public dataset, a container that changes, and
    removals."""

    def __init__(self, ground: DatabaseCopier) -> None:
        self.author = ground.instance("atlas")
        self.author.join(["atlas"])
        self.author.add_scope("atlas")
        self.frames: list[bytes] = []
        self._publish()
        self.publish_more(0)
        self.first = len(self.frames)

    def _publish(self) -> None:
        have = {self.author.bridge.me.author: self.author.bridge.peer_log.locator(self.author.bridge.me.author)}
        self.author.now_ms += 1000
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(segment, "OPS_MAX", SEGMENT_OPS_MAX)
            assert self.author.work() == 1
        self.frames += [s.frame for s in self.author.bridge.peer_log.segments_after(have, 1 << 30)]

    def publish_more(self, number: int) -> list[bytes]:
        """Publishes three changesets. Returns their frames."""
        before = len(self.frames)
        for _ in cycle(self.author, "atlas", number):
            self._publish()
        return self.frames[before:]


@pytest.fixture(scope="module")
def story(ground: DatabaseCopier) -> Publications:
    return Publications(ground)


class PairInUse(NamedTuple):
    """Holds a survivor and its twin that are up to date, and counts how often they were used."""

    pair: Pair
    counts: list[int]


@pytest.fixture(scope="module")
def receivers(ground: DatabaseCopier, story: Publications) -> PairInUse:
    cms = ground.instance("cms")
    cms.join([])
    receive_and_work(cms, story.frames)
    return PairInUse(Pair(ground, cms), [0])


RECEIVING = [
    pytest.param(name, marks=[] if name.split()[0] in ("C6", "C10") else pytest.mark.long)
    for name in CRASH_POINTS
    if name.split()[0] in ("C1", "C2", "C3", "C4", "C6", "C7", "C8", "C10")
]


@pytest.mark.parametrize("point", RECEIVING)
def test_a_receiver_killed_at(point: str, story: Publications, receivers: PairInUse) -> None:
    """The job is to store segments and to apply their three changesets. The twin applies them in
    three transactions, and the survivor in one."""
    receivers.counts[0] += 1
    frames = story.publish_more(receivers.counts[0])
    for instance in receivers.pair.both():
        instance.now_ms = story.author.now_ms
    left = receivers.pair.check(receive_and_work, CRASH_POINTS[point][:: times(3, 1)], frames)
    wanted = {"C1": {0}, "C10": {4}}.get(point.split()[0], {1})
    assert set(left) == wanted, "nothing is stored, or the segments are, or everything has taken effect"


@pytest.mark.long
def test_a_receiver_killed_amid_a_net_result(story: Publications, ground: DatabaseCopier) -> None:
    """It also has a change of its own users to publish."""
    source, frames = ground.instance("cms"), story.frames[: story.first]
    source.join(["cms"])
    source.add_scope("cms")
    source.add_did("cms", "local")
    source.now_ms = story.author.now_ms
    twin = ground.instance("cms", source)
    done: Observed = run(twin, together, observed, receive_and_work, frames)
    assert done.passed["apply-state-moved"] == 1
    assert ("cms", "local") in twin.query("SELECT scope, name FROM nsync_did")
    places = [failpoint(name, count) for name, count in done.passed.items()] + spread(done.statements)
    for place in places:
        survivor = ground.instance("cms", source)
        run_and_kill(survivor, place, together, receive_and_work, frames)
        transactions_done(done, survivor, place)
        finish(survivor, twin, together, receive_and_work, frames)


FAULTS = (
    "DELETE FROM contents WHERE child_name = 'public0.f0'",
    "DELETE FROM replicas WHERE name = 'public0.f1'",
    "UPDATE dids SET is_open = (name = 'public0')",
    "DELETE FROM updated_dids",
    "UPDATE nsync_branch SET applied = applied - 1",
    "DELETE FROM nsync_segment WHERE first = 1",
    "DELETE FROM nsync_did WHERE type = 'F'",
    "INSERT INTO nsync_outbox (kind, a) VALUES ('scope', 'atlas')",
)


@contextmanager
def beside_another_transaction(instance: KillableInstance) -> Iterator[None]:
    """Holds a transaction open on PostgreSQL, as autovacuum may at any time."""
    with closing(KillableInstance(instance.url, instance.name)) as other, other.engine.connect() as connection:
        if connection.dialect.name == "postgresql":
            connection.execute(text("SELECT pg_current_xact_id()"))
        yield


@pytest.mark.long
def test_the_check_sees_what_is_lost_or_done_twice(story: Publications, ground: DatabaseCopier) -> None:
    """Each fault changes the database like a bridge that loses something or does it twice."""
    source = ground.instance("cms")
    source.join([])
    source.now_ms = story.author.now_ms
    frames = story.frames[: story.first]
    survivor, twin = ground.instance("cms", source), ground.instance("cms", source)
    done: Observed = run(twin, one_by_one, observed, receive_and_work, frames)
    with beside_another_transaction(survivor):
        run(survivor, all_in_one, receive_and_work, frames)
    last = failpoint("the end")
    assert transactions_done(done, survivor, last) == len(done.states) - 1
    for fault in FAULTS:
        with survivor.engine.connect() as connection, triggers.not_captured(connection):
            assert connection.execute(text(fault)).rowcount
            connection.commit()
            with pytest.raises(AssertionError, match="equals no state of its twin"):
                transactions_done(done, survivor, last)


# ---- a publisher, and what else an instance does by itself


@pytest.fixture(scope="module")
def publishers(ground: DatabaseCopier) -> PairInUse:
    belle2 = ground.instance("belle2")
    belle2.join(["belle2"])
    belle2.add_scope("belle2")
    belle2.work()
    return PairInUse(Pair(ground, belle2), [0])


@pytest.mark.parametrize(
    "point",
    [
        "C11 captured, not published",
        pytest.param("C12 signed, not stored", marks=pytest.mark.long),
        "C10 committed, the caller not told",
    ],
)
def test_a_publisher_killed_at(point: str, publishers: PairInUse) -> None:
    """What users wrote is published as a whole, or waits as a whole. At the end the log equals that
    of the twin, so no other segment was signed in place of a lost one."""
    publishers.counts[0] += 1
    for instance in publishers.pair.both():
        instance.now_ms += 1000
        for _ in cycle(instance, "belle2", publishers.counts[0]):
            pass
    waiting = publishers.pair.survivor.query("SELECT count(*) FROM nsync_outbox")
    assert waiting > [(0,)]
    left = publishers.pair.check(work, CRASH_POINTS[point])
    assert set(left) == {1 if point.startswith("C10") else 0}, "what is published depends on COMMIT"


@pytest.mark.long
def test_killed_amid_what_was_parked_and_fits_at_last(ground: DatabaseCopier, story: Publications) -> None:
    """A changeset was parked because of a private scope of the same name. Now this scope is
    deleted."""
    cms = ground.instance("cms")
    cms.join([])
    cms.add_scope("atlas")
    cms.now_ms = story.author.now_ms
    receive_and_work(cms, story.frames[: story.first])
    assert cms.parked()
    assert not any(cms.rows()[table] for table in ("dids", "contents", "replicas"))
    with cms.engine.begin() as connection:
        connection.execute(text("DELETE FROM scopes WHERE scope = 'atlas'"))
    statement_by_statement(ground, cms, retry)


@pytest.fixture(scope="module")
def author(ground: DatabaseCopier) -> KillableInstance:
    """Provides an instance that has published something."""
    belle2 = ground.instance("belle2")
    belle2.join(["belle2"])
    belle2.add_scope("belle2")
    for _ in cycle(belle2, "belle2", 1):
        belle2.now_ms += 1000
        belle2.work()
    return belle2


@pytest.mark.long
def test_killed_amid_an_audit(ground: DatabaseCopier, author: KillableInstance) -> None:
    source = ground.instance("belle2", author)
    source.now_ms = author.now_ms + audit.PAUSE_MS
    with source.engine.begin() as connection, triggers.not_captured(connection):
        connection.execute(text("DELETE FROM contents WHERE name = 'changing1' AND child_name = 'public1.f0'"))
        connection.execute(text("UPDATE dids SET project = 'unseen' WHERE name LIKE 'public1%'"))
        audit.request(connection, "a test")
    left = statement_by_statement(ground, source, audit_in_parts)
    assert len(set(left)) > 2, "some processes were killed between two parts of the audit"


@pytest.mark.long
def test_killed_amid_a_rebuild(ground: DatabaseCopier, author: KillableInstance) -> None:
    source = ground.instance("belle2", author)
    source.now_ms = author.now_ms
    source.add_did("belle2", "new")
    with source.engine.begin() as connection, triggers.not_captured(connection):
        connection.execute(text("UPDATE nsync_did SET type = NULL WHERE name = 'public1.f1'"))
    assert 0 in statement_by_statement(ground, source, rebuild)


@pytest.mark.long
def test_killed_amid_an_adoption(ground: DatabaseCopier, author: KillableInstance) -> None:
    """The new manifest of cms revokes its key after the first segment. So nsync must take back what
    cms signed later."""
    source = ground.instance("belle2", author)
    cms = ground.instance("cms")
    cms.join(["cms"])
    cms.add_scope("cms")
    for name in ("d1", "d2"):
        cms.publish_dataset("cms", name)
        cms.work()
    receive_and_work(source, cms.frames())
    with cms.engine.connect() as connection:
        (final,) = [Head(*row) for row in connection.execute(text(FIRST_END), {"author": AUTHOR["cms"]})]
    assert 0 in statement_by_statement(ground, source, adopt, amended(final))


FIRST_END = (
    "SELECT b.author, s.last, s.hash FROM nsync_segment s JOIN nsync_branch b ON b.id = s.branch WHERE b.author ="
    " :author ORDER BY s.last LIMIT 1"
)
"""Selects the end of the first segment of an author."""


# ---- the schema


def schema_of(instance: KillableInstance) -> dict[str, Any]:
    """Returns nsync's tables with their columns, and its triggers."""
    inspector = inspect(instance.engine)
    tables = [table for table in inspector.get_table_names() if table.startswith("nsync_")]
    with instance.engine.connect() as connection:
        made = dict(triggers.installed(connection))
    return {
        "tables": {table: [str(c["name"]) for c in inspector.get_columns(table)] for table in tables},
        "triggers": made,
    }


@pytest.fixture
def bare(ground: DatabaseCopier) -> KillableInstance:
    """Provides a Rucio database that has a scope, but no tables and triggers of nsync."""
    instance = ground.instance("belle2")
    instance.add_scope("belle2")
    triggers.remove_live(instance.engine)
    migrations.drop(instance.engine)
    assert schema_of(instance) == {"tables": {}, "triggers": {}}
    return instance


@pytest.mark.long
def test_killed_amid_an_installation(ground: DatabaseCopier, bare: KillableInstance) -> None:
    """Rucio works with whatever a killed installation has left. What users write then is not
    lost."""
    twin = ground.instance("belle2", bare)
    count = run(twin, observed, install).statements
    whole = schema_of(twin)
    tables = {one.table for one in triggers_of(twin)}
    instance = ground.instance("belle2", bare)
    for number, place in enumerate(spread(count)):
        run_and_kill(instance, place, install)
        left = schema_of(instance)
        assert left["tables"] in ({}, whole["tables"]), "all tables are made in one transaction"
        for table in tables:
            wanted = {one.name for one in triggers_of(instance) if one.table == table}
            assert not wanted & set(left["triggers"]) or wanted <= set(left["triggers"]), (
                f"{place}: {table} has only some of its triggers"
            )
        if not left["tables"]:
            continue
        instance.publish_dataset("belle2", f"meanwhile{number}")
        run(instance, install)
        assert schema_of(instance) == whole
        instance.bridge.share(["belle2"])
        while instance.query("SELECT 1 FROM nsync_audit"):  # the audit waits until older transactions have ended
            instance.work()
        names = {(f"meanwhile{number}",), *((f"meanwhile{number}.f{i}",) for i in range(3))}
        assert set(instance.query("SELECT name FROM nsync_did WHERE type IS NOT NULL")) == names, (
            "the audit finds what was written meanwhile"
        )
        instance = ground.instance("belle2", bare)


def triggers_of(instance: KillableInstance) -> list[Any]:
    with instance.engine.connect() as connection:
        return list(triggers.wanted(connection))
