"""Tests which clock stamps a changeset, and the way back from a stamp that is far ahead (R3.7)."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.common.clocks import wall_ms
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.log.heads import Head
from nsync.core.log.segment import decode_frame
from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import VERBS, Grant, encode_grant, encode_revoke
from nsync.federation import wrong_stamp
from nsync.rucio_bridge.outgoing.new_files import FILES_MIN
from nsync.signing import verify
from nsync.store import restating
from nsync.store.catalogue import withdrawals
from nsync.store.logs import append, progress, stamps
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.peers.peer_table import PeerTable
from tests.support.bridge.curating import set_meta
from tests.support.bridge.restoring import NEXT_KEY, Machines, adopt, amended, machines
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import Instance, common_rows, everything, settle
from tests.support.fixed_keys import AUTHOR, charter_document

__all__ = ["machines"]  # a fixture

YEAR_MS = 365 * 86_400_000
CMS = AUTHOR["cms"]


@pytest.fixture(autouse=True)
def database_has_the_hosts_clock(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if "real_clock" not in request.fixturenames:
        monkeypatch.setattr(stamps, "database_ms", lambda _: None)


@pytest.fixture
def real_clock() -> None:
    """Leaves the database its own clock."""


def grant(at: Instance, scope: str, to: str = "atlas", ahead_ms: int = 0) -> None:
    at.bridge.publish_ops([encode_grant(Grant(to, scope, "", tuple(sorted(VERBS)), None))], at.now_ms + ahead_ms)


def revoke(at: Instance, scope: str) -> None:
    with at.bridge.database.reading() as tx:
        ops = [encode_revoke(given.revoke) for given in tx.grants_of(at.name) if given.grant.scope == scope]
    at.bridge.publish_ops(ops, at.now_ms)


def granted(at: Instance) -> set[str]:
    with at.bridge.database.reading() as tx:
        return {given.grant.scope for given in tx.grants_of("cms") if not given.revocations}


def problems(at: Instance) -> list[stamps.StampProblem]:
    with at.bridge.database.reading() as tx:
        return list(stamps.problems(tx.connection, tx.branches, at.name, at.now_ms, "the cure"))


def last_stamp_ms(at: Instance) -> int:
    headers = [decode_frame(frame).header for frame in at.frames()]
    return [header.stamp.ms for header in headers if header.author == at.bridge.me.author][-1]


def rucio_rows(at: Instance) -> dict[str, list[tuple[object, ...]]]:
    return {table: rows for table, rows in everything(at).items() if not table.startswith("nsync_")}


def go_back(federation: Sequence[Instance], cms: Instance) -> str:
    """Does at cms what `nsync key rotate` does, and gives all the manifest. Returns its text."""
    cms.now_ms = max(one.now_ms for one in federation)
    with cms.bridge.database.reading() as tx:
        way = restating.plan(tx, cms.bridge.me, cms.now_ms)
    assert way is not None
    text = amended(*(Head(CMS, *end) for end in way.ends[CMS]))
    wrong_stamp.go_back(cms.bridge, way, list(KnownDocuments.read(text, verify)), NEXT_KEY, cms.now_ms)
    adopt(federation, text)
    return text


def assert_all_is_well(federation: Sequence[Instance]) -> None:
    settle(federation)
    assert common_rows(*federation)
    for one in federation:
        with one.bridge.database.reading() as tx:
            assert not progress.has_work(tx.connection, tx.branches), one.name
            assert all(log.applied == log.stored for log in progress.status(tx.connection).logs), one.name
        assert not problems(one)
        assert one.catalogue() == federation[0].catalogue()


@pytest.mark.parametrize("error_ms", [YEAR_MS, -YEAR_MS])
def test_the_earlier_of_the_hosts_and_the_databases_clock_stamps(either_pair, real_clock, error_ms):
    cms = either_pair[1]
    cms.now_ms = (began_ms := wall_ms()) + error_ms
    grant(cms, "cms.x")
    if error_ms > 0 and cms.engine.dialect.name == "postgresql":
        assert began_ms <= last_stamp_ms(cms) <= wall_ms()
    else:
        assert last_stamp_ms(cms) == cms.now_ms


def test_the_way_back_changes_no_row_and_states_everything_again(either):
    atlas, cms, belle2 = either
    adopt(either, charter_document())
    for name in ("suspended", "withdrawn"):
        cms.publish_dataset("cms", name)
    grant(cms, "cms.old")
    settle(either)

    grant(cms, "cms.new", ahead_ms=YEAR_MS)
    grant(cms, "cms.brief")
    for scope in ("cms.old", "cms.brief"):
        revoke(cms, scope)
    cms.publish_dataset("cms", "later", files=FILES_MIN + 1)
    cms.set_open_data("cms", "suspended", OpenDataDIDState.SUSPENDED)
    cms.work()
    withdraw(cms, Did("cms", "withdrawn"), reason="wrong calibration")
    atlas.publish_dataset("atlas", "meanwhile")
    settle(either)
    assert "later" not in atlas.names("cms")
    (own,), (theirs,) = problems(cms), problems(atlas)
    assert own.instance == theirs.instance == "cms"
    assert "the cure" in own.text
    assert "the timestamp 2024-11-" in theirs.text

    rows, catalogue = rucio_rows(cms), cms.catalogue()
    go_back(either, cms)
    assert rucio_rows(cms) == rows
    assert cms.catalogue() == catalogue
    assert_all_is_well(either)
    assert cms.catalogue() == catalogue
    assert len(atlas.children("cms", "later")) == FILES_MIN + 1
    for one in either:
        assert granted(one) == {"cms.new"}
        with one.bridge.database.reading() as tx:
            assert [stated.reason for stated in withdrawals.in_effect(tx.catalogue).values()] == ["wrong calibration"]

    withdraw(cms, Did("cms", "withdrawn"), undo=True)
    belle2.publish_dataset("belle2", "afterwards")
    assert_all_is_well(either)
    assert len(atlas.children("cms", "withdrawn")) == 3
    assert "afterwards" in atlas.names("belle2")
    assert max(map(last_stamp_ms, either)) <= max(one.now_ms for one in either)


def test_what_is_stated_again_overrules_nothing_that_it_had_not_seen(federation):
    atlas, cms, _ = federation
    adopt(federation, charter_document())
    grant(cms, "cms")
    cms.publish_dataset("cms", "d")
    settle(federation)
    atlas.bridge.update_grants([], atlas.now_ms)

    grant(cms, "cms.x", ahead_ms=YEAR_MS)
    for state in (OpenDataDIDState.SUSPENDED, OpenDataDIDState.PUBLIC):
        cms.set_open_data("cms", "d", state)
        cms.work()
    atlas.set_open_data("cms", "d", OpenDataDIDState.SUSPENDED)
    settle(federation)
    revoke(cms, "cms")
    atlas.add_did("cms", "too-late")
    settle(federation)
    before = cms.catalogue()
    assert before[Did("cms", "d")].opendata == "SUSPENDED"
    assert Did("cms", "too-late") not in before

    go_back(federation, cms)
    settle(federation)
    assert [one.catalogue() for one in federation] == [before] * 3


def test_more_void_segments_than_may_wait_are_no_backlog(federation, monkeypatch):
    monkeypatch.setattr(append, "WAITING_SEGMENTS_MAX", 3)
    atlas, cms, _ = federation
    adopt(federation, charter_document())
    for number in range(8):
        grant(cms, f"cms.s{number}", ahead_ms=YEAR_MS)
    settle(federation)
    assert atlas.segments(CMS) == cms.segments(CMS) - 5
    go_back(federation, cms)
    assert_all_is_well(federation)
    assert atlas.segments(CMS) == cms.segments(CMS)
    assert len(granted(atlas)) == 8


def test_a_void_stamp_that_becomes_valid_again_does_not_spread(federation):
    atlas, cms, _ = federation
    adopt(federation, charter_document())
    grant(cms, "cms.x", ahead_ms=YEAR_MS)
    go_back(federation, cms)
    settle(federation)
    adopt([atlas], amended(closes=False, number=3))
    assert [problem.instance for problem in problems(atlas)] == ["cms"]
    atlas.publish_dataset("atlas", "d")
    atlas.work()
    assert last_stamp_ms(atlas) <= atlas.now_ms + 60_000


def test_a_restored_instance_goes_back_from_a_stamp_that_only_its_peers_had(federation, machines: Machines):
    atlas, cms, belle2 = federation
    adopt(federation, charter_document())
    cms.publish_dataset("cms", "d1")
    settle(federation)
    backup = machines.back_up(cms)
    grant(cms, "cms.x", ahead_ms=YEAR_MS)
    cms.publish_dataset("cms", "d2", files=FILES_MIN + 1)
    settle(federation)
    again = machines.start(backup, cms)
    adopt([again], charter_document())
    again.publish_dataset("cms", "d3")
    settle(members := [atlas, again, belle2])
    go_back(members, again)
    settle(members)
    for one in members:
        assert {"d1", "d2", "d3"} <= one.names("cms")
        assert granted(one) == {"cms.x"}
        assert not problems(one)
        assert len(one.children("cms", "d2")) == FILES_MIN + 1


def test_a_clock_that_is_behind_is_reported_as_such_and_voids_nothing(federation):
    atlas, cms, _ = federation
    cms.publish_dataset("cms", "d1")
    settle(federation)
    right_ms, cms.now_ms = cms.now_ms, cms.now_ms - YEAR_MS
    record = PeerRecord("atlas", contact_ms=cms.now_ms, offset_ms=YEAR_MS)
    PeerTable(cms.engine).save([record, record._replace(name="belle2")])
    atlas.publish_dataset("atlas", "waits")
    set_meta(cms, Did("cms", "d1"), {"campaign": "arrives"})
    settle(federation)
    assert atlas.catalogue()[Did("cms", "d1")] == cms.catalogue()[Did("cms", "d1")]
    assert "waits" not in cms.names("atlas")
    assert problems(cms)
    assert all(problem.instance is None for problem in problems(cms)), "the clock here is wrong"
    with cms.bridge.database.reading() as tx:
        assert restating.plan(tx, cms.bridge.me, cms.now_ms) is None
    cms.now_ms = right_ms + 10_000
    assert_all_is_well(federation)
