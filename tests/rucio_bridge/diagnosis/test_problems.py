"""Tests that a finding is a problem where it can be repaired, and a note elsewhere."""

from __future__ import annotations

import pytest
from rucio.db.sqla.constants import DIDType

from nsync.common import metrics
from nsync.core.namespace.keys import Did
from nsync.instance.checks import LiveNode, Subject
from nsync.monitoring.checks import data, outputs
from nsync.rucio_bridge.status import parked
from nsync.store.parked_codes import Reason, ReasonCode
from tests.support.bridge import held_copies
from tests.support.bridge.curating import PUBLIC, settle_and_compare, status

pytestmark = [pytest.mark.postgres]


def found(at, instances, code):
    """Returns for each finding with this code whether it is a note, who else acts, and its size."""
    summary = status(at, instances)
    return [(one.is_note, one.who, one.things) for one in (*summary.problems, *summary.notes) if one.code == code]


def park(at, batch, name, code):
    did = Did("atlas", name)
    with at.bridge.database.writing() as tx:
        parked.park(tx.session, batch, [did], {did: Reason(code, "too long")}, 1)


def test_a_parked_batch_without_an_author_is_left_to_this_instance(cms):
    park(cms, parked.Batch("atlas is its first word"), "d1", ReasonCode.BAD_VALUE)
    assert found(cms, [cms], "parked") == [(False, "", 1)]
    with cms.bridge.database.reading() as tx:
        assert parked.newest_cause(tx.connection, "atlas") is None, "no peer is told that it must act"


@pytest.mark.parametrize(
    ("code", "at_home", "at_peer"),
    [
        (ReasonCode.BAD_VALUE, (False, "", 1), (True, "atlas", 1)),
        (ReasonCode.LOCAL, (True, "cms", 1), (False, "", 1)),
        (ReasonCode.LOCKED, (False, "", 1), (False, "", 1)),  # suspended data may still be read there
    ],
)
def test_parked_data_are_a_problem_for_whoever_can_free_them(pair, code, at_home, at_peer):
    atlas, cms = pair
    park(cms, parked.Batch("atlas 1-2", author="atlas"), "d1", code)
    assert (found(atlas, pair, "parked-at-peer"), found(cms, pair, "parked")) == ([at_home], [at_peer])
    with cms.engine.connect() as connection:
        outputs.set_gauges(Subject(connection, cms.now_ms, held_copies.settings_of(cms), LiveNode("", None)))
    assert (metrics.FOUND.problems["parked"], metrics.FOUND.notes["parked"]) == ((0, 1) if at_peer[0] else (1, 0))


def test_conflicts_are_one_problem_at_their_loser_and_what_is_not_read_stays_a_problem(pair, monkeypatch):
    for at in pair:
        for number in range(3):
            at.add_did(at.name, f"c{number}", DIDType.CONTAINER)
            at.add_open_data(at.name, f"c{number}")
            at.set_open_data(at.name, f"c{number}", doi=f"10.5072/{number}")
            at.set_open(at.name, f"c{number}", False)
            at.set_open_data(at.name, f"c{number}", PUBLIC)
    settle_and_compare(pair)
    ((loser,),) = pair[0].query("SELECT DISTINCT loser_instance FROM nsync_conflict")
    keeps, loses = sorted(pair, key=lambda at: at.name == loser)
    assert found(loses, pair, "conflict") == [(False, "", 3)]
    assert found(keeps, pair, "conflict") == [(True, loses.name, 3)]
    monkeypatch.setattr(data, "CONFLICTS_READ_MAX", 2)
    assert found(keeps, pair, "conflict") == [(False, "", 1), (True, loses.name, 2)]
