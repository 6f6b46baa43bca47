"""Tests when the repairs of stored data run: once, never in a new database, and without holding up
what is taken back."""

from __future__ import annotations

import pytest
from sqlalchemy import text

from nsync.core.log.heads import Head
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge import upgrades
from nsync.rucio_bridge.upgrades.runner import PAUSE_MS
from tests.support import released
from tests.support.bridge.foreign_links import suspend
from tests.support.bridge.storage import restart
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import Instance, install, settle
from tests.support.histories.old_node import old_node

ALL = [step.number for step in upgrades.STEPS]
WAITS_FOR_LOGS, WRITES_REPLICAS = 3, 4
FORGET_ALL = "DELETE FROM nsync_kept WHERE name IN ('repairs done', 'twins since')"
SUSPENDED, WITHDRAWN = Did("cms", "suspended"), Did("cms", "withdrawn")


@pytest.fixture
def ran(monkeypatch):
    """Lists the numbers of the steps that come to their end, at nodes that start from now on."""
    numbers = []

    def watched(step):
        def repair(tx):
            step.repair(tx)
            numbers.append(step.number)

        return step._replace(repair=repair)

    monkeypatch.setattr(upgrades, "STEPS", tuple(map(watched, upgrades.STEPS)))
    return numbers


def publish_records(atlas, cms):
    for record in (SUSPENDED, WITHDRAWN):
        cms.publish_dataset(*record.names, files=1)
    atlas.publish_dataset("atlas", "d", files=1)
    settle([atlas, cms])


def take_records_back(atlas, cms):
    suspend(cms, SUSPENDED)
    cms.work()
    withdraw(cms, WITHDRAWN)
    cms.work()
    atlas.fetch(cms)
    atlas.work()
    assert atlas.query("SELECT name, state FROM dids_opendata WHERE scope = 'cms'") == [("suspended", "S")]


def test_no_number_is_used_twice():
    assert sorted(set(ALL)) == ALL


def test_a_new_database_runs_no_step(sqlite_pair, template_database, tmp_path, ran):
    atlas = sqlite_pair[0]
    atlas.publish_dataset("atlas", "d", files=1)
    atlas.work()
    (directory := tmp_path / "new").mkdir()
    cms = Instance(template_database, directory, "cms", durable=False)
    cms.fetch(atlas)  # a peer may call before the node's first step
    cms.work()
    restart(cms)
    assert ("d" in cms.names("atlas"), ran) == (True, [])
    cms.close()


def test_a_step_runs_once_and_not_after_a_release_that_has_left_its_marker(sqlite_pair, ran):
    atlas, cms = sqlite_pair
    publish_records(atlas, cms)
    cms.edit(FORGET_ALL)
    for marker in ("twins since", "faults of earlier drains", "searched for removals"):
        cms.edit("INSERT INTO nsync_kept VALUES (:name, :value)", name=marker, value=b"[]")
    restart(cms)
    restart(cms)
    assert ran == [number for number in ALL if number not in (2, 3, 5)]


@pytest.mark.long
@pytest.mark.parametrize(
    ("release", "needed"),
    [
        (released.RELEASE_0_5, [1, 2, 3, 5, 8, 9, 10, 11]),
        (released.RELEASE_0_6, [1, 2, 5, 8, 9, 10, 11]),
        (released.RELEASE_0_7, [1, 2, 8, 9, 10, 11]),
        (released.RELEASE_0_8, [1, 8, 9, 10, 11]),
    ],
)
def test_a_database_runs_once_what_its_release_has_not_done(release, needed, template_database, tmp_path, ran):
    atlas = Instance(template_database, tmp_path, "atlas", durable=False)
    released.remove_nsync(atlas.engine)
    with old_node(release) as old:
        old(atlas, "install")
        atlas.add_scope("atlas")
        atlas.publish_dataset("atlas", "d", files=1)
        old(atlas, "run")
    install(atlas.path)
    restart(atlas)
    restart(atlas)
    assert ran == needed
    atlas.close()


def test_a_step_that_waits_for_a_log_holds_up_nothing(federation, ran):
    atlas, cms, belle2 = federation
    publish_records(atlas, cms)
    cms.bridge.note_announced([Head(belle2.bridge.me.author, 1 << 40, bytes(32))])
    cms.edit(FORGET_ALL)
    atlas.publish_dataset("atlas", "e", files=1)
    atlas.work()
    cms.fetch(atlas)
    cms.work()  # it stores that the log of belle2 lags
    restart(cms)
    take_records_back(atlas, cms)
    assert ran == [number for number in ALL if number != WAITS_FOR_LOGS]

    cms.now_ms += 600_000  # the node gives up on that log
    cms.work()
    cms.work()
    assert (ran[-1], sorted(ran)) == (WAITS_FOR_LOGS, ALL)


@pytest.mark.postgres
def test_a_step_that_waits_for_a_lock_holds_up_nothing(pair, ran):
    atlas, cms = pair
    publish_records(atlas, cms)
    cms.edit("UPDATE replicas SET state = 'D' WHERE name = 'd.f0'", FORGET_ALL, unheard=True)
    with cms.engine.begin() as user:
        user.execute(text("SELECT 1 FROM replicas WHERE name = 'd.f0' FOR UPDATE"))
        restart(cms)
        take_records_back(atlas, cms)
    assert ran == [number for number in ALL if number != WRITES_REPLICAS]

    cms.now_ms += PAUSE_MS
    cms.work()
    assert (ran[-1], sorted(ran)) == (WRITES_REPLICAS, ALL)
    assert cms.query("SELECT 1 FROM replicas WHERE state = 'D'") == []
