"""Tests that changesets arrive while Rucio works on the same rows, and overwrite no change of a
local user (R7.1, R7.3). Rucio's own functions do that work."""

import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

import pytest
from rucio.core import did as core_did
from rucio.core import replica as core_replica
from rucio.core import rule as core_rule
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import event, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm.exc import StaleDataError

from nsync.common.failpoints import watched
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.incoming import materialise
from nsync.rucio_bridge.incoming.local_changes import LocalChanges
from nsync.rucio_bridge.node.worker import Turn
from nsync.store.sql import lock_waits
from nsync.store.sql.bound_rows import BoundQuery, same
from nsync.store.sql.transactions import retry_conflicts
from nsync.testbed.programs.rounds import ROUNDS
from tests.support.bridge.curating import compare, key, set_meta
from tests.support.bridge.drift import diff
from tests.support.bridge.kept_copies import kept, mirror
from tests.support.bridge.parking import left_by_a_pilot
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import REFUSALS, ROOT, settle
from tests.support.databases.killed_processes import at, failpoint
from tests.support.databases.polled import ask_for_audit, poll
from tests.support.plugins.repetitions import seeds, times
from tests.support.scenarios import daemons
from tests.support.waiting import wait_until

pytestmark = pytest.mark.postgres

SCOPE = "atlas.shared"
"""cms may write here too."""
DATASET = Did(SCOPE, "d")
FILES = [Did(SCOPE, f"d.f{number}") for number in range(8)]


@pytest.fixture(params=["triggers", pytest.param("poll", marks=pytest.mark.long)])
def members(request, prepared_postgresql, tmp_path):
    with prepared_postgresql.copied(tmp_path) as made:
        made[0].publish_dataset(SCOPE, "d", len(FILES))
        if request.param == "poll":
            poll(made[1])
        settle(made[:2])
        yield made


with_triggers = pytest.mark.parametrize("members", ["triggers"], indirect=True)


def send(sender, receiver):
    sender.work()
    receiver.fetch(sender)


def value(instance, did, name):
    with instance.session() as session:
        return core_did.get_metadata(**key(did), plugin="ALL", session=session).get(name)


def read_all(instance):
    """Does what kronos does after downloads of everything. It leaves out rows that are locked."""
    for scope, name, rse_id in instance.query("SELECT scope, name, rse_id FROM replicas"):
        with instance.session() as session:
            core_replica.touch_replica({**key(Did(scope, name)), "rse_id": rse_id.hex}, session=session)
    with instance.engine.begin() as connection:
        for table in ("dids", "collection_replicas"):
            free = f"SELECT ctid FROM {table} FOR NO KEY UPDATE SKIP LOCKED"
            connection.execute(text(f"UPDATE {table} SET accessed_at = now() WHERE ctid IN ({free})"))


@contextmanager
def being_read(instance):
    """Reads everything at several points of each transaction. None of these may be repeated."""
    passed = Counter()

    def read(point):
        passed[point] += 1
        if point in ("publish-drained", "log-catalogue-shown", "rows-replicas"):
            read_all(instance)

    with watched(read):
        yield
    assert passed["rows-replicas"]
    assert passed["work-locked"] == passed["work-before-commit"]


@contextmanager
def waited_for(instance, first, *then):
    """Runs a transaction of Rucio that goes on only when another one waits for it."""

    def finish():
        blocked = "SELECT 1 FROM pg_stat_activity WHERE :pid = ANY(pg_blocking_pids(pid))"
        wait_until(lambda: instance.query(blocked, pid=pid), "another transaction waits", pause_s=0)
        for statement in then:
            connection.execute(text(statement))
        connection.commit()

    with instance.engine.connect() as connection, ThreadPoolExecutor(1) as thread:
        pid = connection.execute(text("SELECT pg_backend_pid()")).scalar()
        assert connection.execute(text(first)).rowcount
        finishing = thread.submit(finish)
        yield
        finishing.result()


# ---- what is no conflict


def test_reading_never_makes_a_node_start_again(members):
    atlas, cms, _ = members
    changes = (
        lambda: atlas.edit("UPDATE dids SET events = 5 WHERE did_type = 'F'"),
        lambda: set_meta(atlas, FILES[0], {"project": "p", "colour": "red"}),
        lambda: atlas.edit("UPDATE replicas SET state = 'T' WHERE name = 'd.f1'"),
        lambda: atlas.edit("DELETE FROM replicas WHERE name IN ('d.f2', 'd.f3')"),
        lambda: atlas.delete_replicas(SCOPE, ["d.f4"]),
        lambda: withdraw(atlas, DATASET),
    )
    for change in changes:
        with being_read(atlas):
            change()
            send(atlas, cms)
        with being_read(cms):
            assert cms.work()
        assert diff(cms).differences == []
        assert cms.parked() == atlas.parked() == {}
    assert cms.query("SELECT name FROM dids_opendata") == []


@with_triggers
def test_a_dataset_of_foreign_files_is_published_while_it_is_read(members):
    _, cms, _ = members
    cms.add_did("cms", "selection")
    for file in FILES[:2]:
        cms.attach("cms", "selection", [(file.scope, file.name)])
        with being_read(cms):
            assert cms.work() == 1
        compare(cms)
    assert cms.query("SELECT length FROM collection_replicas WHERE name = 'selection'") == [(2,)]


@pytest.mark.long
@with_triggers
def test_repairs_and_parked_batches_are_written_while_the_rows_are_read(members):
    atlas, cms, _ = members
    atlas.publish_dataset("atlas", "e")
    settle([atlas, cms])
    cms.edit("UPDATE dids SET project = 'drift' WHERE scope = 'atlas'")
    cms.add_files("atlas", ["clash"], size=1)
    left_by_a_pilot(cms, "clash")
    atlas.add_files("atlas", ["clash"], size=2)
    atlas.edit("UPDATE dids SET campaign = 'waits' WHERE scope = 'atlas'")
    settle([atlas, cms])
    assert cms.parked()
    cms.delete_replicas("atlas", ["clash"])

    def read(_connection, _cursor, statement, *_):
        if statement.startswith("SAVEPOINT"):
            read_all(cms)

    event.listen(cms.engine, "before_cursor_execute", read)
    cms.bridge.retry_parked(cms.now_ms)
    cms.bridge.repair_drift(None, cms.now_ms)
    assert set(cms.query("SELECT project, campaign FROM dids WHERE scope = 'atlas'")) == {(None, "waits")}


@with_triggers
def test_rows_that_a_snapshot_cannot_write_are_left_to_the_next_retry(members):
    atlas, cms, _ = members
    set_meta(atlas, FILES[0], {"project": "theirs"})
    send(atlas, cms)

    def apply_in_snapshot():
        with cms.bridge.database.writing_rucio() as tx:
            read_all(cms)
            cms.bridge._applier.apply_one(tx, atlas.now_ms)

    retry_conflicts(apply_in_snapshot)
    assert list(cms.parked().values()) == [materialise.IN_USE.text]
    cms.bridge.retry_parked(cms.now_ms)
    assert value(cms, FILES[0], "project") == "theirs"
    assert cms.parked() == {}


@with_triggers
def test_a_pause_ends_for_a_change_that_a_changeset_would_overwrite(members):
    atlas, cms, _ = members
    set_meta(atlas, FILES[0], {"project": "theirs"})
    send(atlas, cms)
    set_meta(cms, FILES[0], {"project": "ours"})

    worked = cms.bridge.work(max(atlas.now_ms, cms.now_ms), turn=Turn.PAUSED)
    assert [applied.author for applied in worked.applied] == [cms.bridge.me.author, atlas.bridge.me.author]


def test_a_change_of_another_field_is_no_conflict(members):
    atlas, cms, _ = members
    set_meta(atlas, FILES[0], {"project": "theirs", "colour": "red"})
    send(atlas, cms)
    tries = []

    def meanwhile(point):
        if point == "apply-state-moved":
            tries.append(set_meta(cms, FILES[0], {"campaign": "ours", "size": "large"}))

    with watched(meanwhile):
        cms.work()
    settle([atlas, cms])
    assert len(tries) == 1
    for member in (atlas, cms):
        shown = [value(member, FILES[0], name) for name in ("project", "colour", "campaign", "size")]
        assert shown == ["theirs", "red", "ours", "large"]


@with_triggers
def test_locks_in_the_opposite_order_end_neither_transaction(members):
    atlas, cms, _ = members
    atlas.edit("UPDATE dids SET project = 'p' WHERE did_type = 'F'")
    send(atlas, cms)
    touch, passed = "UPDATE dids SET access_cnt = 7", []
    with waited_for(cms, f"{touch} WHERE name = 'd.f7'", touch), watched(passed.append):
        cms.work()
    assert passed.count("apply-state-moved") == 1
    assert cms.query("SELECT project, access_cnt FROM dids WHERE did_type = 'F'") == [("p", 7)] * len(FILES)


@with_triggers
def test_no_write_passes_over_a_row_that_rucio_is_updating(members, monkeypatch):
    _, cms, _ = members
    monkeypatch.setattr(lock_waits.Tries, "wait_ms", 60_000)  # Rucio commits within the wait
    write = BoundQuery(("scope", "name"), lambda sql: sql.update("dids", "events = 3", same("t", "scope", "name")))
    with waited_for(cms, "UPDATE dids SET access_cnt = 7"), cms.bridge.database.writing_rucio(snapshot=False) as tx:
        assert write.run(tx.connection, [(SCOPE, "d")]) == 1
    assert cms.query("SELECT events, access_cnt FROM dids WHERE name = 'd'") == [(3, 7)]


@with_triggers
def test_a_replica_that_a_rule_locks_meanwhile_stays(members):
    atlas, cms, _ = members
    atlas.edit("DELETE FROM replicas")
    send(atlas, cms)
    with waited_for(cms, "UPDATE replicas SET lock_cnt = 1 WHERE name = 'd.f3'"):
        cms.work()
    assert cms.query("SELECT name FROM replicas") == [("d.f3",)]


@with_triggers
def test_a_copy_that_arrives_while_its_file_is_detached_is_kept(members):
    atlas, cms, _ = members
    mirror(cms, DATASET)
    cms.edit("UPDATE locks SET state = 'R'")
    atlas.detach(SCOPE, "d", [(SCOPE, "d.f0")])
    send(atlas, cms)
    with waited_for(cms, "UPDATE rules SET updated_at = now()", "UPDATE locks SET state = 'O'"):
        cms.work()
    assert list(kept(cms)) == [str(FILES[0])]


# ---- what is one


@pytest.mark.parametrize("members", ["triggers", "poll"], indirect=True)
@pytest.mark.parametrize(
    "which", [pytest.param("name = 'd.f0'", marks=pytest.mark.long), "did_type = 'F'"], ids=["one file", "a run"]
)
def test_a_change_amid_a_changeset_is_published_before_it(members, which):
    atlas, cms, _ = members
    atlas.edit(f"UPDATE dids SET project = 'theirs' WHERE {which}")
    send(atlas, cms)
    cms.now_ms = atlas.now_ms + 1000
    with waited_for(cms, "UPDATE dids SET project = 'ours' WHERE name = 'd.f0'"):
        cms.work()
    settle([atlas, cms])
    assert value(atlas, FILES[0], "project") == value(cms, FILES[0], "project") == "ours"
    assert len(atlas.conflicts()) == 1
    assert diff(cms).differences == []


def test_a_user_who_waited_with_an_old_json_document_does_not_undo_a_changeset(members):
    atlas, cms, _ = members
    set_meta(atlas, FILES[0], {"colour": "red"})
    settle([atlas, cms])
    set_meta(atlas, FILES[0], {"colour": "blue"})
    send(atlas, cms)
    created, calls = cms.query("SELECT created_at FROM did_meta"), []

    def begin_to_write():
        calls.append(thread.submit(set_meta, cms, FILES[0], {"size": "large"}))
        waiting = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
        wait_until(lambda: cms.query(waiting), lambda: "the user does not wait")

    with ThreadPoolExecutor(1) as thread, at(cms.engine, failpoint("apply-rows-written", 1), begin_to_write):
        cms.bridge.work(atlas.now_ms)
    assert value(cms, FILES[0], "colour") == "blue"
    assert isinstance(calls[0].exception(), StaleDataError)
    set_meta(cms, FILES[0], {"size": "large"})
    settle([cms, atlas])
    assert [value(atlas, FILES[0], name) for name in ("colour", "size")] == ["blue", "large"]
    assert cms.query("SELECT created_at FROM did_meta") == created


def test_a_did_that_is_added_after_the_check_is_not_overwritten(members, monkeypatch):
    atlas, cms, _ = members
    new, check = Did(SCOPE, "new"), LocalChanges.require_published

    def add(instance):
        instance.add_did(SCOPE, "new")
        set_meta(instance, new, {"project": instance.name})

    def check_and_add(self):
        check(self)
        if "new" not in cms.names(SCOPE):
            add(cms)

    add(atlas)
    send(atlas, cms)
    cms.now_ms = atlas.now_ms + 1000
    monkeypatch.setattr(LocalChanges, "require_published", check_and_add)
    settle([cms, atlas])
    assert value(atlas, new, "project") == value(cms, new, "project") == "cms"


@with_triggers
def test_a_changeset_passes_an_audit_and_overwrites_nothing_that_it_would_find(members):
    atlas, cms, _ = members
    atlas.set_open_data(SCOPE, "d", OpenDataDIDState.SUSPENDED)
    set_meta(atlas, FILES[7], {"project": "theirs"})
    send(atlas, cms)
    cms.edit("UPDATE dids SET project = 'ours' WHERE name = 'd.f7'", unheard=True)
    cms.bridge.publisher._audit_rows = 1
    ask_for_audit(cms)
    cms.bridge.work(atlas.now_ms + 1000)
    assert cms.query("SELECT state FROM dids_opendata") == [("S",)]
    assert cms.query("SELECT * FROM nsync_audit")
    assert cms.catalogue()[FILES[7]].meta == (("project", "ours"),)


@with_triggers
def test_a_change_that_cannot_be_signed_yet_is_not_overwritten(members):
    atlas, cms, _ = members
    for member in (atlas, cms):
        set_meta(member, FILES[0], {"project": member.name})
    send(atlas, cms)
    cms.bridge.publisher.why_blocked = "the clock is wrong"
    cms.work()
    cms.bridge.retry_parked(cms.now_ms)
    assert value(cms, FILES[0], "project") == "cms"
    assert cms.parked().keys() == {FILES[0]}
    cms.bridge.publisher.why_blocked = None
    settle([atlas, cms])
    assert value(atlas, FILES[0], "project") == value(cms, FILES[0], "project") == "cms"
    assert cms.parked() == {}


@with_triggers
@pytest.mark.parametrize("cause", ["not published yet", "locked the rows"])
def test_a_changeset_whose_rows_stay_in_use_is_parked_and_others_go_on(members, monkeypatch, cause):
    atlas, cms, belle2 = members
    monkeypatch.setattr(lock_waits, "LONG_WAIT_S", 0)
    atlas.edit("UPDATE dids SET project = 'theirs' WHERE did_type = 'F'")
    send(atlas, cms)
    belle2.add_did("belle2", "other")
    files = iter(FILES)
    with cms.engine.connect() as user:

        def write(point):
            if point == "apply-state-moved":
                user.execute(text("UPDATE dids SET project = 'ours' WHERE name = :name"), {"name": next(files).name})
                if cause == "not published yet":
                    user.commit()

        with watched(write):
            cms.work()
        send(belle2, cms)
        cms.work()
        assert cms.names("belle2") == {"other"}
        assert materialise.IN_USE.text in cms.parked().values()
    cms.bridge.retry_parked(cms.now_ms)
    assert value(cms, FILES[-1], "project") == "theirs"
    assert cms.parked() == {}


@with_triggers
@pytest.mark.parametrize("is_published", [True, False])
def test_a_user_changes_what_waits_for_a_lock_and_both_changes_arrive(members, monkeypatch, is_published):
    """If the round itself publishes the change, it parks the rest under a new name, which only
    the next round lists."""
    atlas, cms, _ = members
    monkeypatch.setattr(lock_waits, "LONG_WAIT_S", 0)
    atlas.edit("UPDATE dids SET project = 'theirs' WHERE did_type = 'F'")
    send(atlas, cms)
    with cms.engine.connect() as user:
        user.execute(text("SELECT 1 FROM dids WHERE name = 'd.f0' FOR UPDATE"))
        cms.work()
        assert materialise.IN_USE.text in cms.parked().values()
    set_meta(cms, FILES[0], {"project": "ours"})
    if is_published:
        cms.work()
    else:
        cms.bridge.retry_parked(cms.now_ms)
    cms.bridge.retry_parked(cms.now_ms)
    assert cms.parked() == {}
    settle([cms, atlas])
    for member in (atlas, cms):
        assert [value(member, file, "project") for file in FILES] == ["ours"] + ["theirs"] * 7


@with_triggers
def test_a_conflict_does_not_undo_the_changesets_before_it(members, monkeypatch):
    atlas, cms, _ = members
    monkeypatch.setattr("nsync.rucio_bridge.node.worker.HOLD_MS_MAX", 60_000)
    for file in FILES[:2]:
        set_meta(atlas, file, {"project": "theirs"})
        send(atlas, cms)
    cms.now_ms = atlas.now_ms + 1000
    monkeypatch.setattr(cms.bridge._applier, "apply_together", lambda *_: [])
    with at(cms.engine, failpoint("apply-state-moved", 2), lambda: set_meta(cms, FILES[1], {"project": "ours"})):
        assert len(cms.bridge.work(cms.now_ms).applied) == 1
    settle([cms, atlas])
    assert [value(member, file, "project") for member in (atlas, cms) for file in FILES[:2]] == ["theirs", "ours"] * 2


# ---- random histories


class Users:
    """Does the steps of the users and daemons at cms. Each runs again and again in a thread."""

    def __init__(self, cms, seed):
        self.cms, self.rng, self.numbers = cms, random.Random(seed), count()
        self.written, self.attached, self.done = {}, set(), Counter()

    def download(self):
        scope, name, rse_id = self.rng.choice(self.cms.query("SELECT scope, name, rse_id FROM replicas"))
        with self.cms.session() as session:
            core_replica.touch_replica({**key(Did(scope, name)), "rse_id": rse_id.hex}, session=session)
        with self.cms.session() as session:
            core_did.touch_dids([{**key(DATASET), "type": DIDType.DATASET}], session=session)

    def judge(self):
        for name in ("judge-evaluator", "judge-cleaner", "abacus-collection-replica"):
            ROUNDS[name]()
        with self.cms.session() as session:  # a rule that has expired already
            did = self.rng.choice([DATASET, Did(SCOPE, "open")])
            core_rule.add_rule([key(did)], ROOT, 1, "(DISK)", "NONE", None, -1, False, None, session=session)

    def curate(self):
        file, name, new = self.rng.choice(FILES), self.rng.choice(["project", "campaign"]), f"cms{next(self.numbers)}"
        set_meta(self.cms, file, {name: new})
        self.written[file, name] = new
        if self.rng.random() < 0.2:
            self.cms.add_files(SCOPE, [new])
            self.cms.attach(SCOPE, "open", [(SCOPE, new)])
            self.attached.add(new)

    @contextmanager
    def at_work(self):
        stop = threading.Event()

        def repeat(step, pause_s):
            while not stop.wait(pause_s):
                # Daemons try again: after NOWAIT, or if a file was detached under the judge.
                with suppress(*REFUSALS, OperationalError, StaleDataError):
                    step()
                    self.done[step.__name__] += 1

        with daemons.as_rucio(self.cms), ThreadPoolExecutor(3) as threads:
            steps = ((self.download, 0.01), (self.judge, 0.1), (self.curate, 0.1))
            running = [threads.submit(repeat, *step) for step in steps]
            try:
                yield
            finally:
                stop.set()
        for thread in running:
            thread.result()


def change_at_random(atlas, rng, number):
    for kind in rng.sample(["column", "same column", "json", "attach", "detach", "replica"], 3):
        file, held = rng.choice(FILES), sorted(atlas.children(SCOPE, "open"))
        if kind == "column":
            atlas.edit(f"UPDATE dids SET events = {number} WHERE name LIKE 'd.f%'")
        elif kind == "same column":
            atlas.edit(f"UPDATE dids SET project = 'atlas{number}' WHERE name LIKE 'd.f%'")
        elif kind == "json":
            set_meta(atlas, file, {"round": number})
        elif kind == "attach" and file.name not in held:
            atlas.attach(SCOPE, "open", [(SCOPE, file.name)])
        elif kind == "detach" and held:
            atlas.detach(SCOPE, "open", [(SCOPE, rng.choice(held))])
        elif kind == "replica":
            disk = "rse_id = (SELECT id FROM rses WHERE rse = 'DISK')"
            atlas.edit(f"UPDATE replicas SET state = '{rng.choice('AT')}' WHERE name = '{file.name}' AND {disk}")


@pytest.mark.parametrize("seed", seeds(1, 10))
def test_any_history_arrives_while_users_and_daemons_go_on(members, seed):
    """atlas hears nothing before the end, and its clock is behind. So each last value of a user at
    cms must win."""
    atlas, cms, _ = members
    atlas.add_did(SCOPE, "open")
    settle([atlas, cms])
    mirror(cms, DATASET)
    settle([atlas, cms])
    rng, users = random.Random(seed), Users(cms, seed)
    cms.now_ms += 1_000_000
    with users.at_work():
        for number in range(times(2, 15)):
            change_at_random(atlas, rng, number)
            send(atlas, cms)
            for _ in range(20):
                cms.now_ms += 15_000
                cms.bridge.work(cms.now_ms)
                if not cms.query("SELECT 1 FROM nsync_branch WHERE applied < last"):
                    break
            else:
                pytest.fail(f"changeset {number} has not arrived")
        wait_until(lambda: len(users.done) == 3, "each user and daemon has finished a step")
    cms.work()  # a node also publishes before each round
    cms.bridge.retry_parked(cms.now_ms)
    atlas.now_ms = cms.now_ms
    settle([cms, atlas])
    assert users.done.keys() == {"download", "judge", "curate"}
    for member in (atlas, cms):
        assert {(file, name): value(member, file, name) for file, name in users.written} == users.written
        assert member.children(SCOPE, "open") >= users.attached
        assert diff(member).differences == []
        assert member.parked() == {}
