"""Tests with Rucio's own daemons that no word of another instance costs a local copy (R5.8)."""

from __future__ import annotations

import pytest
from rucio.core import did as core_did
from rucio.core import rule as core_rule
from rucio.db.sqla.constants import DIDType

from nsync.core.namespace.keys import Did, Replica, Rse, Scope
from nsync.core.namespace.ops import Assert, Grant, Retract, encode_grant
from nsync.errors import ConfigError
from nsync.rucio_bridge.capture import triggers
from nsync.rucio_bridge.diagnosis.drift.compare import Comparison
from nsync.store.sql.transactions import writing
from tests.support.bridge import storage
from tests.support.bridge.curating import causes, key
from tests.support.bridge.kept_copies import C, D, deleted, found, kept, mirror, rule_of
from tests.support.bridge.releasing import release
from tests.support.databases import foreign_keys
from tests.support.databases.instances import ROOT, settle
from tests.support.scenarios import daemons

FILES = {"d.f0", "d.f1"}


def place_of(at, rule):
    return Did(rule_of(at, rule)["scope"].external, rule_of(at, rule)["name"])


def tidy(at):
    for _ in range(2):
        at.bridge.retry_parked(at.now_ms)


def leftovers(at):
    return [
        *at.names("nsync.kept"),
        *at.query("SELECT * FROM nsync_keeping"),
        *at.query("SELECT * FROM nsync_kept_file"),
    ]


def loses(atlas):
    daemons.declare_bad(atlas, "atlas", "d.f0")
    daemons.necromancer(atlas)


def reaps(atlas):
    atlas.edit("UPDATE replicas SET tombstone = '1970-01-01 00:00:00.000000' WHERE name LIKE 'd.f%'")
    with foreign_keys.cascading(atlas.engine):
        assert len(daemons.reaper(atlas)) == 2


def detaches(atlas):
    atlas.set_open(*D[1:], True)
    atlas.detach(*D[1:], [("atlas", "d.f0")])
    atlas.set_open(*D[1:], False)


def erases(atlas):
    with atlas.session() as session:
        core_did.set_metadata(**key(D), key="lifetime", value=-86_400, session=session)
    with foreign_keys.cascading(atlas.engine):
        daemons.undertaker(atlas)


def leaves(atlas):
    with writing(atlas.engine) as connection:
        triggers.remove(connection)
    atlas.bridge.retract_everything(atlas.now_ms)


WAYS = {loses: {"d.f0"}, reaps: FILES, detaches: {"d.f0"}, erases: FILES, leaves: FILES}
"""What a home can do, with the files that this takes out of the dataset."""
ALONE = {way.__name__: (way,) for way in WAYS}


@pytest.fixture
def mirrored(either_pair):
    atlas, cms = either_pair
    atlas.publish_dataset(*D[1:], files=2)
    settle(either_pair)
    return atlas, cms, mirror(cms)


@pytest.mark.parametrize("way", WAYS)
def test_a_protected_copy_stays_whatever_its_home_does(way, either_pair):
    atlas, cms = either_pair
    atlas.publish_dataset(*D[1:], files=2)
    settle(either_pair)
    rule = mirror(cms)
    way(atlas)
    settle(either_pair)
    assert deleted(cms) == set()
    assert rule_of(cms, rule)["locks_ok_cnt"] == 2
    assert cms.children(*D[1:]) == FILES - WAYS[way], "the dataset follows its home"
    assert set(kept(cms)) == {f"atlas:{name}" for name in WAYS[way]}
    said, is_offered = found(cms, either_pair), way in (detaches, erases)
    text = said["kept-copy" if is_offered else "last-copy"]
    assert all(part in text for part in (rule, "atlas:d.f0", "at DISK", "out of atlas:d", "changeset atlas "))
    assert ("last-copy" in said) != is_offered
    settle(either_pair)
    assert "nsync.kept" not in repr(atlas.catalogue())


@pytest.mark.parametrize("with_dids", [False, True])
def test_a_home_that_signs_what_no_command_would_deletes_no_protected_copy(with_dids, mirrored):
    atlas, cms, rule = mirrored
    atlas.bridge.publish_ops([encode_grant(Grant("cms", "atlas", "", ("replica",), None))], atlas.now_ms)
    settle([atlas, cms])
    cms.publish(*(Assert(Replica(Did("atlas", name), Rse("cms", "DISK")), f"atlas/{name}") for name in sorted(FILES)))
    settle([atlas, cms])
    facts = [Replica(Did("atlas", name), Rse(at, "DISK")) for name in sorted(FILES) for at in ("atlas", "cms")]
    facts.append(Rse("cms", "DISK"))
    if with_dids:
        facts += [*(Did("atlas", name) for name in sorted(FILES)), D, Scope("atlas")]
    atlas.publish(*map(Retract, facts))
    assert cms.fetch(atlas) == ()
    cms.work()
    assert deleted(cms) == set()
    assert rule_of(cms, rule)["locks_ok_cnt"] == 2
    assert {name for (name,) in cms.query("SELECT name FROM replicas WHERE lock_cnt > 0")} == FILES


def test_the_owner_lets_the_copies_go_by_ending_the_rule(mirrored):
    atlas, cms, rule = mirrored
    erases(atlas)
    settle([atlas, cms])
    with cms.session() as session:
        core_rule.update_rule(rule, {"locked": False}, session=session)
        core_rule.delete_rule(rule, purge_replicas=True, session=session)
    assert deleted(cms) == FILES
    assert kept(cms) == {}
    tidy(cms)
    assert leftovers(cms) == []
    assert "d" not in cms.names("atlas")
    assert cms.parked() == {}
    assert cms.query("SELECT coalesce(sum(files), 0) FROM account_usage") == [(0,)]


def test_the_operator_releases_a_last_copy_only_on_purpose(mirrored):
    atlas, cms, rule = mirrored
    loses(atlas)
    settle([atlas, cms])
    with cms.session() as session:  # a rule that ends soon is no reason to let go
        brief = [key(Did("atlas", "d.f0"))]
        (other,) = core_rule.add_rule(brief, ROOT, 1, "DISK", "NONE", None, 60, False, None, session=session)
    with pytest.raises(ConfigError, match=r"may be the last copy of 1 file.*--last-copies"):
        release(cms, "atlas:d.f0")
    with pytest.raises(ConfigError, match=r"nothing is kept for atlas:d\.f1"):
        release(cms, "atlas:d.f0", "atlas:d.f1", last_too=True)
    assert deleted(cms) == set()
    assert set(kept(cms)) == {"atlas:d.f0"}
    assert release(cms, "atlas:d.f0", last_too=True) == (1, 1)
    with cms.session() as session:
        core_rule.delete_rule(other, session=session)
    assert deleted(cms) == {"d.f0"}
    assert leftovers(cms) == []
    assert (place_of(cms, rule), rule_of(cms, rule)["locks_ok_cnt"]) == (D, 1)


@pytest.mark.long
def test_kept_files_can_be_given_a_rule_of_their_own(mirrored):
    atlas, cms, rule = mirrored
    loses(atlas)
    settle([atlas, cms])
    dataset = Did(*kept(cms)["atlas:d.f0"].dataset.split(":"))
    own = mirror(cms, dataset)
    with pytest.raises(ConfigError, match="a rule or a parent of its own that would lose the file"):
        release(cms, "atlas:d.f0")
    assert release(cms, "atlas:d") == (1, 0)
    assert deleted(cms) == set()
    assert kept(cms) == {}
    assert "last-copy" not in found(cms, [atlas, cms])
    assert (place_of(cms, rule), rule_of(cms, own)["locks_ok_cnt"]) == (D, 1)
    erases(atlas)
    settle([atlas, cms])
    assert set(kept(cms)) == {"atlas:d.f1"}, "the dataset that was taken over is not used again"
    later = mirror(cms, Did(*kept(cms)["atlas:d.f1"].dataset.split(":")))
    assert release(cms, "atlas:d") == (1, 0)
    assert deleted(cms) == set()
    assert [rule_of(cms, one)["locks_ok_cnt"] for one in (rule, own, later)] == [0, 1, 1]


def test_a_rule_on_the_kept_files_gets_later_ones_and_loses_none(mirrored):
    atlas, cms, rule = mirrored
    detaches(atlas)
    settle([atlas, cms])
    own = mirror(cms, Did(*kept(cms)["atlas:d.f0"].dataset.split(":")))
    atlas.set_open(*D[1:], True)
    atlas.attach(*D[1:], [("atlas", "d.f0")])
    atlas.detach(*D[1:], [("atlas", "d.f1")])
    atlas.set_open(*D[1:], False)
    settle([atlas, cms])
    assert deleted(cms) == set()
    assert [rule_of(cms, one)["locks_ok_cnt"] for one in (rule, own)] == [2, 2]


def test_a_lost_file_goes_back_to_its_home_as_the_manual_says(mirrored):
    atlas, cms, rule = mirrored
    loses(atlas)
    daemons.reaper(atlas)
    settle([atlas, cms])
    atlas.edit("UPDATE dids SET availability = 'A' WHERE scope = 'atlas' AND name = 'd.f0'")
    atlas.add_files("atlas", ["d.f0"])
    atlas.set_open(*D[1:], True)
    atlas.attach(*D[1:], [("atlas", "d.f0")])
    atlas.set_open(*D[1:], False)
    assert causes([atlas, cms], D) == ["", ""]
    assert place_of(cms, rule) == D
    assert deleted(cms) == set()


def test_the_rule_covers_later_files_and_goes_back_when_the_kept_ones_do(mirrored):
    atlas, cms, rule = mirrored
    detaches(atlas)
    settle([atlas, cms])
    assert deleted(cms) == set()
    assert place_of(cms, rule).scope == "nsync.kept"
    for name in ("new", "d.f0"):
        atlas.add_files("atlas", [name] if name == "new" else [])
        atlas.set_open(*D[1:], True)
        atlas.attach(*D[1:], [("atlas", name)])
        atlas.set_open(*D[1:], False)
        settle([atlas, cms])
        assert deleted(cms) == set()
        assert [one.name for one in daemons.conveyor(cms)] == ([name] if name == "new" else [])
        assert rule_of(cms, rule)["locks_ok_cnt"] == 3
    assert place_of(cms, rule) == D
    assert leftovers(cms) == []


@pytest.mark.parametrize("grouping", ["ALL", pytest.param("NONE", marks=pytest.mark.long)])
def test_a_rule_on_a_container_keeps_a_dataset_that_leaves_and_ignores_a_move(either_pair, grouping):
    atlas, cms = either_pair
    atlas.add_files("atlas", ["f", "g"])
    atlas.add_did(*C[1:], DIDType.CONTAINER)
    for name, file in (("one", "f"), ("two", "g")):
        atlas.add_did("atlas", name)
        atlas.attach("atlas", name, [("atlas", file)])
        atlas.attach(*C[1:], [("atlas", name)])
    settle(either_pair)
    rule, second = mirror(cms, C, grouping=grouping), mirror(cms, Did("atlas", "one"), locked=False)
    atlas.detach("atlas", "one", [("atlas", "f")])
    atlas.attach("atlas", "two", [("atlas", "f")])
    settle(either_pair)
    assert place_of(cms, rule) == C
    assert kept(cms)["atlas:f"].rule == second
    release(cms, "atlas:one")
    atlas.detach(*C[1:], [("atlas", "two")])
    settle(either_pair)
    assert deleted(cms) == set()
    assert {did: one.rule for did, one in kept(cms).items()} == {
        "atlas:f": rule,
        "atlas:g": rule,
    }
    assert release(cms, "atlas:f") == (1, 0)
    assert deleted(cms) == {"f"}
    assert release(cms, "atlas:c") == (1, 0)
    assert deleted(cms) == {"g"}
    assert place_of(cms, rule) == C
    assert leftovers(cms) == []


def test_a_locked_rule_still_holds_off_the_undertaker(either_pair):
    atlas, cms = either_pair
    atlas.publish_dataset(*D[1:], files=2)
    settle(either_pair)
    rule = mirror(cms)
    with cms.session() as session:
        core_did.set_metadata(**key(D), key="lifetime", value=-86_400, session=session)
    detaches(atlas)
    settle([atlas, cms])
    assert deleted(cms) == deleted(cms) == set()
    assert rule_of(cms, rule)["locks_ok_cnt"] == 2
    release(cms, "atlas:d")
    assert cms.query("SELECT expired_at IS NOT NULL FROM dids WHERE name = 'd'") == [(True,)]


@pytest.mark.parametrize("is_locked", [True, False])
def test_a_locked_rule_that_has_moved_prevents_erasing_its_collection(either_pair, is_locked):
    atlas, cms = either_pair
    atlas.publish_dataset(*D[1:], files=2)
    settle(either_pair)
    mirror(cms, locked=is_locked)
    detaches(atlas)
    settle([atlas, cms])
    with cms.session() as session:
        core_did.set_metadata(**key(D), key="lifetime", value=-86_400, session=session)
    tidy(cms)
    foreign_keys.set_action(cms.engine, foreign_keys.CASCADE)  # or no undertaker could erase it
    daemons.undertaker(cms)
    assert deleted(cms) == (set() if is_locked else {"d.f1"})


def test_a_file_that_was_not_copied_yet_is_not_kept(either_pair):
    atlas, cms = either_pair
    atlas.publish_dataset(*D[1:], files=2)
    settle(either_pair)
    rule = cms.add_rule(*D[1:])
    detaches(atlas)
    settle(either_pair)
    daemons.judge_evaluator(cms)
    assert place_of(cms, rule) == D
    assert rule_of(cms, rule)["locks_replicating_cnt"] == 1


def test_a_replica_that_a_transfer_reads_holds_back_only_its_row(either_pair):
    atlas, cms = either_pair
    atlas.add_files("atlas", ["f"])
    settle(either_pair)
    daemons.allow_transfers(cms)
    rule = cms.add_rule("atlas", "f")
    assert len(daemons.submitter(cms)) == 1
    atlas.delete_replicas("atlas", ["f"])
    atlas.publish_dataset(*D[1:])
    settle(either_pair)
    assert len(cms.children(*D[1:])) == 3
    assert "parked" not in found(cms, either_pair)
    assert any("since a transfer reads it" in reason for reason in cms.parked().values())
    at_atlas = "SELECT state FROM replicas r JOIN rses s ON s.id = r.rse_id WHERE name = 'f' AND rse = 'ATLAS_DISK'"
    assert cms.query(at_atlas) == [("U",)], "no new reader gets it"
    daemons.finisher(cms)
    tidy(cms)
    assert cms.query(at_atlas) == []
    assert rule_of(cms, rule)["state"].name == "OK"


def test_a_foreign_file_that_the_necromancer_here_has_marked_lost_is_found_and_repaired(either_pair):
    atlas, cms = either_pair
    atlas.publish_dataset(*D[1:], files=2)
    settle(either_pair)
    daemons.declare_bad(cms, "atlas", "d.f0", "ATLAS_DISK")
    daemons.necromancer(cms)
    assert causes(either_pair, D) == ["", "removed"]
    with cms.bridge.database.reading() as tx:
        lost = [one[:5] for one in Comparison(tx).differences() if one.field == "availability"]
    assert lost == [(Did("atlas", "d.f0"), "other value", "availability", "AVAILABLE", "LOST")]
    assert cms.bridge.repair_drift(None, cms.now_ms).left == {}
    assert cms.query("SELECT DISTINCT availability FROM dids WHERE scope = 'atlas'") == [("A",)]
    assert cms.query("SELECT DISTINCT state, tombstone FROM replicas WHERE scope = 'atlas'") == [("A", None)]
    assert causes(either_pair, D) == ["", ""]
    assert rule_of(cms, mirror(cms))["locks_ok_cnt"] == 2


def test_the_copies_that_an_earlier_installation_has_kept_are_listed(mirrored):
    atlas, cms, rule = mirrored
    detaches(atlas)
    settle([atlas, cms])
    cms.edit("DELETE FROM nsync_keeping", "DELETE FROM nsync_kept_file")
    storage.restart(cms)
    assert {did: file.rule for did, file in kept(cms).items()} == {"atlas:d.f0": rule}
    assert release(cms, "atlas:d") == (1, 0)
    assert place_of(cms, rule) == D


def test_a_rule_that_an_earlier_installation_has_moved_goes_on_keeping(either_pair):
    atlas, cms = either_pair
    atlas.publish_dataset("atlas", "d", files=2)
    settle([atlas, cms])
    mirror(cms)
    detaches(atlas)
    settle([atlas, cms])
    cms.edit("DELETE FROM nsync_keeping", "DELETE FROM nsync_kept_file")
    atlas.set_open(*D[1:], True)
    atlas.detach(*D[1:], [("atlas", "d.f1")])
    atlas.set_open(*D[1:], False)
    settle([atlas, cms])
    assert not deleted(cms)
    assert set(kept(cms)) == {"atlas:d.f0", "atlas:d.f1"}
