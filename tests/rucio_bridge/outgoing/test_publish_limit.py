"""Tests that `[nsync] publish_max` pauses a large mistake before anything of it is signed."""

from __future__ import annotations

import pytest
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import event

from nsync.core.namespace.keys import Did, Scope
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.rucio_bridge.outgoing import publish_limit
from nsync.signing import verify
from tests.support.bridge.curating import causes, settle_and_compare, signed, status, withheld_at
from tests.support.bridge.drift import diff
from tests.support.databases.instances import CHARTER, EXPRESSION, KEYS, settle
from tests.support.databases.polled import poll, work

SCOPE, LIMIT = "atlas.private", 4
SECRET, OPEN, BOX = (Did(SCOPE, name) for name in ("secret", "open", "box"))


@pytest.fixture
def pair(either_pair):
    restart(either_pair[0])
    return either_pair


def restart(at, *scopes, limit=LIMIT, bulk=1000):
    at.bridge = Bridge(
        at.engine, CHARTER, at.bridge.me, KEYS[at.name].sign, verify, EXPRESSION, bulk=bulk, publish_max=limit
    )
    at.bridge.share(["atlas.shared", at.name, *scopes])


def audited(pair):
    with pair[0].bridge.database.writing() as tx:
        audit.request(tx.connection, "a test")
    settle_and_compare(pair)


def allow(pair, fact):
    with pair[0].bridge.database.writing_rucio() as tx:
        assert publish_limit.allow(tx, fact)
    settle_and_compare(pair)
    assert withheld_at(pair[0]) == []


def assert_held(pair, *facts):
    assert "secret" not in signed(pair[0])
    assert {(row.fact, row.code) for row in withheld_at(pair[0])} == {(fact, "too-many") for fact in facts}


def fill(at, dataset, prefix, count):
    names = [f"{prefix}.f{number}" for number in range(count)]
    at.add_files(SCOPE, names)
    at.attach(SCOPE, dataset, [(SCOPE, name) for name in names])


def add_dataset(at, name, count):
    at.add_did(SCOPE, name)
    fill(at, name, name, count)


def publish_box(at, *names):
    at.add_did(SCOPE, BOX.name, DIDType.CONTAINER)
    at.attach(SCOPE, BOX.name, [(SCOPE, name) for name in names])
    at.set_open(SCOPE, BOX.name, False)
    at.add_open_data(SCOPE, BOX.name)
    at.set_open_data(SCOPE, BOX.name, OpenDataDIDState.PUBLIC)


def test_no_op_names_a_large_publication_until_it_is_allowed_and_all_else_goes_on(pair):
    atlas, cms = pair
    atlas.publish_dataset(SCOPE, "old", files=1)
    settle(pair)
    atlas.publish_dataset(SCOPE, "secret", files=40)
    atlas.publish_dataset(SCOPE, "open", files=LIMIT)
    atlas.set_open_data(SCOPE, "old", OpenDataDIDState.SUSPENDED)
    settle(pair)
    assert dict(cms.query("SELECT name, CAST(state AS TEXT) FROM dids_opendata")) == {"old": "S", "open": "P"}
    restart(atlas)
    audited(pair)
    assert_held(pair, SECRET)
    summary = status(atlas, pair)
    named = [(problem.code, problem.command) for problem in summary.problems if "secret" in problem.text]
    assert named == [("too-many", "nsync bridge allow atlas.private:secret")]
    assert "secret" not in repr(status(cms, pair))
    assert not atlas.query("SELECT * FROM nsync_withdrawn")
    assert not diff(atlas).drifts

    allow(pair, SECRET)
    assert causes(pair, SECRET) == ["", ""]
    assert cms.names(SCOPE) == atlas.names(SCOPE)
    log = signed(atlas)
    restart(atlas, limit=0)
    audited(pair)
    assert signed(atlas) == log


def test_a_large_scope_is_left_out_but_its_open_data_are_not(pair):
    atlas, cms = pair
    add_dataset(atlas, "secret", LIMIT + 1)
    atlas.publish_dataset(SCOPE, "open", files=1)
    for _ in range(2):
        restart(atlas, SCOPE)
        atlas.bridge.update_grants(["atlas.shared", "atlas", SCOPE], atlas.now_ms)
        audited(pair)
        assert_held(pair, Scope(SCOPE))
    assert "open" in cms.names(SCOPE)
    assert f"nsync bridge allow {SCOPE}" in [problem.command for problem in status(atlas, pair).problems]
    restart(atlas)
    assert_held(pair)
    restart(atlas, SCOPE)
    allow(pair, Scope(SCOPE))
    assert cms.names(SCOPE) == atlas.names(SCOPE)


@pytest.mark.long
def test_a_container_counts_all_its_files_and_one_command_lets_them_pass(pair):
    atlas, cms = pair
    atlas.publish_dataset(SCOPE, "secret", files=LIMIT + 1)
    settle(pair)
    add_dataset(atlas, "secret2", 1)
    publish_box(atlas, "secret", "secret2")
    settle(pair)
    assert_held(pair, SECRET, BOX)
    allow(pair, BOX)
    assert causes(pair, BOX) == ["", ""]
    assert cms.names(SCOPE) == atlas.names(SCOPE)


@pytest.mark.parametrize(
    ("sizes", "held"),
    [pytest.param({"secret": 5, "small": 1}, SECRET, marks=pytest.mark.long), ({"secret": 3, "secret2": 3}, BOX)],
)
def test_datasets_that_are_attached_to_a_public_container_are_counted(pair, sizes, held):
    atlas, cms = pair
    add_dataset(atlas, "open", 1)
    publish_box(atlas, "open")
    settle(pair)
    atlas.set_open(SCOPE, BOX.name, True)
    for name, count in sizes.items():
        add_dataset(atlas, name, count)
    atlas.attach(SCOPE, BOX.name, [(SCOPE, name) for name in sizes])
    settle(pair)
    atlas.set_open(SCOPE, BOX.name, False)
    settle(pair)
    audited(pair)
    assert_held(pair, held)
    assert cms.children(SCOPE, BOX.name) == {"open", *sizes} - {"secret", "secret2"}
    assert causes(pair, BOX) == ["withheld", "withheld"]
    allow(pair, held)
    assert causes(pair, BOX) == ["", ""]
    assert cms.names(SCOPE) == atlas.names(SCOPE)


@pytest.mark.parametrize(
    ("found_by", "count"),
    [
        pytest.param("trigger", 5, marks=pytest.mark.long),
        ("trigger", 33),
        pytest.param("audit", 5, marks=pytest.mark.long),
        ("poll", 5),
    ],
)
def test_files_that_are_attached_within_open_data_are_counted_whole(pair, found_by, count):
    atlas, cms = pair
    add_dataset(atlas, "open", 1)
    publish_box(atlas, "open")
    settle(pair)
    held = [OPEN]
    if found_by == "poll":
        poll(atlas, 60)
        atlas.bridge.publisher.options.publish_max = LIMIT
        work(atlas)
        atlas.publish_dataset(SCOPE, "secret", files=count)
        held.append(SECRET)
    fill(atlas, "open", "secret.more", count)
    if found_by == "audit":
        restart(atlas, bulk=LIMIT - 1)
        atlas.edit("DELETE FROM nsync_outbox")
    elif found_by == "poll":
        work(atlas)
        assert_held(pair, *held)
        atlas.set_open_data(SCOPE, "secret", OpenDataDIDState.SUSPENDED)
        work(atlas)
    audited(pair)
    assert_held(pair, OPEN)
    assert cms.names(SCOPE) == {"box", "open", "open.f0"}
    allow(pair, OPEN)
    assert causes(pair, BOX) == ["", ""]
    assert len(cms.children(SCOPE, "open")) == 1 + count


def test_a_hold_ends_with_its_cause_and_shared_files_do_not_count(pair):
    atlas, cms = pair
    for name in ("secret", "open"):
        atlas.publish_dataset(SCOPE, name, files=LIMIT + 1)
    settle(pair)
    atlas.set_open_data(SCOPE, "secret", OpenDataDIDState.SUSPENDED)
    settle(pair)
    assert_held(pair, OPEN)
    restart(atlas, limit=0)
    settle(pair)
    restart(atlas)
    publish_box(atlas, "open")
    assert causes(pair, BOX) == ["", ""]
    assert len(cms.children(SCOPE, "open")) == LIMIT + 1
    assert_held(pair)


def test_one_query_counts_for_a_whole_drain(pair):
    atlas, statements = pair[0], []
    for number in range(5):
        atlas.publish_dataset(SCOPE, f"d{number}", files=2)
    event.listen(atlas.engine, "before_cursor_execute", lambda *call: statements.append(call[2]))
    with atlas.bridge.database.writing_rucio() as tx:
        assert atlas.bridge.publisher.publish(tx, atlas.now_ms)
    assert len([statement for statement in statements if "is_file" in statement]) == 1
    assert_held(pair)


def test_allowing_one_publication_shares_no_other(pair):
    atlas, _ = pair
    for name in ("secret", "open"):
        atlas.publish_dataset(SCOPE, name, files=LIMIT + 1)
    settle(pair)
    atlas.edit("DELETE FROM contents WHERE child_name = 'secret.f0'")
    with atlas.bridge.database.writing_rucio() as tx:
        publish_limit.allow(tx, OPEN)
    settle(pair)
    assert_held(pair, SECRET)


def test_undoing_a_mistake_file_by_file_publishes_nothing_of_it(pair):
    atlas, _ = pair
    add_dataset(atlas, "open", 1)
    publish_box(atlas, "open")
    settle(pair)
    fill(atlas, "open", "secret", LIMIT + 1)
    settle(pair)
    atlas.edit("DELETE FROM contents WHERE child_name IN ('secret.f0', 'secret.f1')")
    restart(atlas)
    audited(pair)
    assert_held(pair, OPEN)
    atlas.edit("DELETE FROM contents WHERE child_name LIKE 'secret%'")
    settle(pair)
    assert_held(pair)
