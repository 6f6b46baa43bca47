"""Tests that the rounds of tests/support/scenarios/daemons.py do the work of Rucio's daemons, on
the database of the right instance. A round that did nothing would let every other test pass."""

from __future__ import annotations

import pytest
from rucio.common.types import InternalScope
from rucio.core import replica, rule
from rucio.db.sqla.constants import BadPFNStatus

from tests.support.databases.instances import ROOT, Instance, settle
from tests.support.scenarios import daemons

STATES = "SELECT r.name, r.state FROM replicas r JOIN rses s ON s.id = r.rse_id WHERE s.rse = 'DISK' ORDER BY 1"


def test_a_rule_is_stuck_without_a_distance_and_copies_with_one(either_pair: list[Instance]) -> None:
    atlas, cms = either_pair
    atlas.publish_dataset("atlas", "d", files=2)
    settle(either_pair)
    made = cms.add_rule("atlas", "d")
    daemons.allow_transfers(cms, foreign=False)
    assert daemons.conveyor(cms) == []
    assert cms.query("SELECT state FROM rules") == [("S",)]

    daemons.allow_transfers(cms)
    daemons.boost_rules(cms)
    daemons.judge_repairer(cms)
    copied = daemons.conveyor(cms)
    assert [(one.name, len(one.sources)) for one in copied] == [("d.f0", 1), ("d.f1", 1)]
    assert cms.query("SELECT state FROM rules") == [("O",)]
    assert cms.query(STATES) == [("d.f0", "A"), ("d.f1", "A")]
    daemons.abacus(cms)
    assert cms.query("SELECT files FROM account_usage WHERE files > 0") == [(2,)]
    daemons.transmogrifier(cms)
    assert cms.query("SELECT name FROM dids WHERE is_new") == []

    assert daemons.reaper(cms) == []
    with cms.session() as session:
        rule.update_rule(made, {"lifetime": -1}, session=session)
    daemons.judge_cleaner(cms)
    assert daemons.reaper(cms) == [("DISK", "atlas", "d.f0"), ("DISK", "atlas", "d.f1")]
    assert cms.query(STATES) == []
    assert len(atlas.query(STATES)) == 2


def test_a_file_whose_only_copy_is_declared_bad_by_its_address_is_lost(either_pair: list[Instance]) -> None:
    atlas, _ = either_pair
    atlas.publish_dataset("atlas", "d", files=2)
    atlas.add_rule("atlas", "d")
    with daemons.as_rucio(atlas), atlas.session() as session:
        (found,) = replica.list_replicas([{"scope": InternalScope("atlas"), "name": "d.f0"}], session=session)
        replica.add_bad_pfns(list(found["pfns"]), ROOT, BadPFNStatus.BAD, "unreadable", session=session)
    daemons.minos(atlas)
    assert atlas.query(STATES) == [("d.f0", "D"), ("d.f1", "A")]
    daemons.necromancer(atlas)
    assert atlas.children("atlas", "d") == {"d.f1"}
    daemons.declare_bad(atlas, "atlas", "d.f1")
    daemons.necromancer(atlas)
    assert atlas.query("SELECT name FROM dids WHERE availability = 'L' ORDER BY 1") == [("d.f0",), ("d.f1",)]


def test_an_error_that_a_daemon_only_logs_fails_the_test(sqlite_pair: list[Instance]) -> None:
    atlas, _ = sqlite_pair
    with atlas.engine.begin() as connection:
        connection.exec_driver_sql("ALTER TABLE dids RENAME COLUMN expired_at TO other")
    with pytest.raises(daemons.DaemonFailed, match="undertaker at atlas"):
        daemons.undertaker(atlas)
