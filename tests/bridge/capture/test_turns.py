"""Tests what a node does in a step while users write steadily, and when an idle node makes none."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest
from sqlalchemy import event

from nsync.core.namespace.ops import Grant, encode_grant
from nsync.rucio_bridge import worker
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.capture.outbox_watch import WatchConnection
from nsync.rucio_bridge.worker import CHANGESETS_PER_MEMBER, PAUSED, REST_MS_MAX, Turn
from nsync.store.sql.transactions import writing
from tests.support.databases.instances import Instance
from tests.support.fixed_keys import learn_documents


def waiting(source: Instance, target: Instance, count: int) -> None:
    """Lets `count` changesets wait at `target`."""
    for number in range(count):
        source.add_did(source.name, f"d{number}")
        source.work()
    target.fetch(source)


def test_in_a_pause_the_changesets_of_others_wait_only_for_those_of_users(either: list[Instance]) -> None:
    atlas, cms, belle2 = either
    waiting(atlas, cms, 1)
    belle2.fetch(atlas)
    cms.add_did("cms", "mine")

    assert belle2.bridge.work(atlas.now_ms, turn=Turn.PAUSED).applied
    assert cms.bridge.work(atlas.now_ms, turn=Turn.PAUSED) is PAUSED
    assert "d0" not in cms.names("atlas")
    worked = cms.bridge.work(atlas.now_ms, turn=Turn.LONG)
    assert [one.author for one in worked.applied] == [cms.bridge.me.author, atlas.bridge.me.author]
    assert worked.found_captured and not worked.is_behind


def test_a_step_that_publishes_applies_more_than_all_members_make(
    federation: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "HOLD_MS_MAX", 0)
    monkeypatch.setattr(worker, "PUBLISHED_HOLD_MS_MAX", dict.fromkeys(worker.PUBLISHED_HOLD_MS_MAX, 600_000))
    atlas, cms, _ = federation
    owed = CHANGESETS_PER_MEMBER * len(federation)
    waiting(atlas, cms, owed + 2)
    cms.add_did("cms", "mine")

    steps = [cms.bridge.work(atlas.now_ms, turn=Turn.LONG) for _ in range(3)]
    assert [(len(one.applied), one.is_behind) for one in steps] == [(1 + owed, True), (1, True), (1, False)]


def rests(one: Instance, after_ms: int = 0) -> bool:
    """Makes the steps of an idle node. Tells whether it makes none `after_ms` later."""
    one.work()
    for _ in range(2):
        one.bridge.update_grants([one.name, "atlas.shared"], one.now_ms)
        one.work()
    return one.bridge.can_rest(one.now_ms + after_ms)


def test_a_node_rests_only_while_nothing_comes_due(federation: list[Instance]) -> None:
    atlas, cms, _ = federation
    assert rests(atlas) and not rests(atlas, REST_MS_MAX) and not rests(atlas, -1)
    cms.bridge.publisher.audit_interval_ms = REST_MS_MAX
    assert not rests(cms)
    grant = Grant("cms", "atlas", "", ("replica",), atlas.now_ms + 30_000)
    atlas.bridge.publish_ops([encode_grant(grant)], atlas.now_ms)
    assert rests(atlas) and not rests(atlas, 30_000)


@contextmanager
def statements_of(one: Instance) -> Iterator[list[str]]:
    sent: list[str] = []

    def note(*arguments: object) -> None:
        sent.append(str(arguments[2]))

    event.listen(one.engine, "before_cursor_execute", note)
    yield sent
    event.remove(one.engine, "before_cursor_execute", note)


def test_one_statement_shows_what_other_processes_have_left(either: list[Instance]) -> None:
    atlas, cms, _ = either

    def request_audit() -> None:
        with writing(cms.engine) as connection:
            audit.request(connection, "a test", "cms")

    changes = [(lambda: waiting(atlas, cms, 1), True), (cms.work, False), (request_audit, True), (cms.work, False)]
    with statements_of(cms) as sent, closing(WatchConnection(cms.engine)) as reader:
        before = reader.glance()
        assert reader.glance() == before and len(sent) == 2
        for change, has_waiting in [*changes, (lambda: learn_documents(cms.engine), False)]:
            change()
            now = reader.glance()
            assert now.state != before.state and (now.has_captured, now.has_waiting) == (False, has_waiting)
            before = now
        cms.add_did("cms", "mine")
        assert reader.glance() == before._replace(has_captured=True)
