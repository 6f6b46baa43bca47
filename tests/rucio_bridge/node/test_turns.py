"""Tests what a node does in a step while users write steadily, and when an idle node makes none."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

import pytest
from rucio.db.sqla.constants import OpenDataDIDState
from sqlalchemy import event, insert, select

from nsync.core.namespace.ops import Grant, encode_grant
from nsync.preservation.releasing.marks import ReleaseMarks
from nsync.rucio_bridge.capture import audit, outbox
from nsync.rucio_bridge.capture.outbox_watch import WatchConnection
from nsync.rucio_bridge.node import worker
from nsync.rucio_bridge.node.worker import REST_MS_MAX, Turn
from nsync.store import schema
from nsync.store.sql.transactions import writing
from tests.support.bridge import storage
from tests.support.bridge.counts import counted
from tests.support.bridge.curating import compare
from tests.support.databases.instances import Instance
from tests.support.fixed_keys import learn_documents


def waiting(source: Instance, target: Instance, count: int) -> None:
    """Lets `count` changesets wait at `target`."""
    for number in range(count):
        source.add_did(source.name, f"d{number}")
        source.work()
    target.fetch(source)


def test_in_a_pause_changesets_are_applied_and_the_changes_of_users_gather(either_pair: list[Instance]) -> None:
    atlas, cms = either_pair
    waiting(atlas, cms, 1)
    cms.add_did("cms", "mine")

    paused = cms.bridge.work(atlas.now_ms, turn=Turn.PAUSED)
    assert paused.left_captured
    assert not paused.published
    assert "d0" in cms.names("atlas")
    worked = cms.bridge.work(atlas.now_ms, turn=Turn.LONG)
    assert worked.published
    assert worked.found_captured
    assert not worked.left_captured


def gathers(at: Instance) -> None:
    """Leaves a dataset in the catalogue, and a new replica of one of its files in the outbox."""
    at.publish_dataset("atlas", "d")
    storage.add_rse(at, storage.protocol("https"))
    at.work()
    at.bridge.publisher.gathers_replicas = True
    storage.copy(at, ["d.f0"])


def test_gathered_replicas_stay_while_changesets_are_applied_and_collections_compared(
    either_pair: list[Instance],
) -> None:
    atlas, cms = either_pair
    gathers(atlas)
    waiting(cms, atlas, 1)

    worked = atlas.bridge.work(max(atlas.now_ms, cms.now_ms), turn=Turn.LONG)
    assert worked.applied
    assert not worked.published
    assert worked.only_replicas
    assert compare(atlas)
    assert atlas.bridge.work(atlas.now_ms).left_captured

    atlas.bridge.publisher.gathers_replicas = False
    worked = atlas.bridge.work(atlas.now_ms)
    assert worked.published
    assert worked.only_replicas
    assert counted(atlas)["d"].is_due, "what was counted meanwhile is counted again"


def suspend(at: Instance) -> None:
    at.set_open_data("atlas", "d", state=OpenDataDIDState.SUSPENDED)


def request_an_audit(at: Instance) -> None:
    with writing(at.engine) as connection:
        audit.request(connection, "a test", "atlas")


def announce_a_removal(at: Instance) -> None:
    ReleaseMarks(at.bridge.database).announce()


def cancel_a_removal(at: Instance) -> None:
    ReleaseMarks(at.bridge.database).cancel()


@pytest.mark.parametrize("cause", [suspend, request_an_audit, announce_a_removal, cancel_a_removal])
def test_nothing_else_waits_behind_replicas(either_pair: list[Instance], cause: Callable[[Instance], None]) -> None:
    atlas = either_pair[0]
    gathers(atlas)
    cause(atlas)
    worked = atlas.bridge.work(atlas.now_ms)
    assert worked.published
    assert not worked.left_captured


def test_many_replicas_do_not_wait_for_more(sqlite_pair: list[Instance]) -> None:
    atlas = sqlite_pair[0]
    gathers(atlas)
    with writing(atlas.engine) as connection:
        row = connection.execute(select(schema.outbox)).one()._asdict()
        connection.execute(insert(schema.outbox), [{**row, "id": None}] * outbox.REPLICAS_MAX)
    assert atlas.bridge.work(atlas.now_ms).published


def test_a_step_that_publishes_holds_the_write_lock_no_longer_than_others(
    sqlite_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "HOLD_MS_MAX", 0)
    atlas, cms = sqlite_pair
    waiting(atlas, cms, 3)
    cms.add_did("cms", "mine")

    steps = [cms.bridge.work(atlas.now_ms, turn=Turn.LONG) for _ in range(3)]
    assert [(len(step.applied), step.is_behind) for step in steps] == [(2, True), (1, True), (1, False)]


def rests(one: Instance, after_ms: int = 0) -> bool:
    """Makes the steps of an idle node. Tells whether it makes none `after_ms` later."""
    one.work()
    for _ in range(2):
        one.bridge.update_grants([one.name, "atlas.shared"], one.now_ms)
        one.work()
    return one.bridge.can_rest(one.now_ms + after_ms)


def test_a_node_rests_only_while_nothing_comes_due(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    assert rests(atlas)
    assert not rests(atlas, REST_MS_MAX)
    assert not rests(atlas, -1)
    cms.bridge.publisher.audit_interval_ms = REST_MS_MAX
    assert not rests(cms)
    grant = Grant("cms", "atlas", "", ("replica",), atlas.now_ms + 30_000)
    atlas.bridge.publish_ops([encode_grant(grant)], atlas.now_ms)
    assert rests(atlas)
    assert not rests(atlas, 30_000)


@contextmanager
def statements_of(one: Instance) -> Iterator[list[str]]:
    sent: list[str] = []

    def note(*arguments: object) -> None:
        sent.append(str(arguments[2]))

    event.listen(one.engine, "before_cursor_execute", note)
    yield sent
    event.remove(one.engine, "before_cursor_execute", note)


def test_one_statement_shows_what_other_processes_have_left(either_pair: list[Instance]) -> None:
    atlas, cms = either_pair

    def request_audit() -> None:
        with writing(cms.engine) as connection:
            audit.request(connection, "a test", "cms")

    changes = [(lambda: waiting(atlas, cms, 1), True), (cms.work, False), (request_audit, True), (cms.work, False)]
    # The clock stands, since a look that was slow is followed by a further statement.
    with statements_of(cms) as sent, closing(WatchConnection(cms.engine, clock_s=lambda: 0.0)) as reader:
        before = reader.glance()
        assert reader.glance() == before
        assert len(sent) == 2
        for change, has_waiting in [*changes, (lambda: learn_documents(cms.engine), False)]:
            change()
            now = reader.glance()
            assert now.state != before.state
            assert (now.has_captured, now.has_waiting) == (False, has_waiting)
            before = now
        cms.add_did("cms", "mine")
        assert reader.glance() == before._replace(has_captured=True)
