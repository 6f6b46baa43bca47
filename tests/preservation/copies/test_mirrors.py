"""Tests which rules a mirror makes and ends, with Rucio's own daemons. Each file has 10 bytes."""

from __future__ import annotations

import math

import pytest
from rucio.core import rule
from rucio.core.rse import add_rse_attribute, del_rse_attribute, get_rse_id
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.common import failpoints
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.preservation.mirrors import manage, plan, rules, tables
from tests.support.bridge import storage
from tests.support.bridge.curating import set_meta, set_open_data, settle_and_compare
from tests.support.bridge.mirroring import revoke_by_hand, run_nodes
from tests.support.bridge.mirrors import Heard, add, copy_all, host, problems, publish, remove, report, ruled, run_node
from tests.support.databases.instances import Instance
from tests.support.scenarios import daemons


def reap(at: Instance) -> list[str]:
    daemons.judge_cleaner(at)
    return [one.name for one in daemons.reaper(at)]


def allow_mirrors(instances: list[Instance]) -> None:
    instances[0].bridge.grants.option = ("all",)
    run_nodes(instances)
    settle_and_compare(instances)


def test_a_mirror_copies_present_and_later_data_and_its_removal_needs_a_word(either: list[Instance]) -> None:
    atlas, cms, belle2 = either
    atlas.publish_dataset("atlas", "a", files=2)
    belle2.publish_dataset("belle2", "other", files=1)
    settle_and_compare(either)
    heard = Heard()
    assert add(cms, organisation="atlas", rse_expression="*", name=None, heard=heard)[1:3] == (True, 1)
    assert "1 dataset, 2 files, 20 B, to DISK" in heard.text
    assert "'nsync grant add cms atlas replica'" in heard.text
    assert add(cms, organisation="atlas", rse_expression="*", name=None, heard=(heard := Heard()))[1:3] == (False, 0)
    assert heard.text == ""
    assert report(cms, "atlas").amounts[:2] == ((1, 2, 20), (0, 0, 0))

    atlas.publish_dataset("atlas", "b", files=1)
    run_node(cms, either)
    copy_all(cms, either)
    assert ruled(cms) == ["a", "b"]
    assert report(cms, "atlas").amounts[:2] == ((2, 3, 30), (2, 3, 30))
    assert cms.query("SELECT DISTINCT s.rse FROM locks k JOIN rses s ON s.id = k.rse_id") == [("DISK",)]
    allow_mirrors(either)
    assert [one.code for one in report(cms, "atlas").problems] == ["node-down"]

    with pytest.raises(ConfigError, match=r"only one organisation would be left with 3 files.*--second-copies"):
        remove(cms, "atlas")
    assert reap(cms) == []
    assert remove(cms, "atlas", second_too=True).rules.ended == 2
    assert reap(cms) == ["a.f0", "a.f1", "b.f0"]
    assert manage.reports(host(cms)) == []


@pytest.mark.long
def test_the_budget_counts_a_shared_file_once_and_growth_deletes_nothing(either: list[Instance]) -> None:
    atlas, cms, _ = either
    atlas.publish_dataset("atlas", "a", files=3)
    atlas.publish_dataset("atlas", "b", files=2)
    atlas.add_files("atlas", ["x", "y"])
    publish(atlas, "c", ["a.f0", "a.f1", "x"])
    settle_and_compare(either)
    assert add(cms, scope="atlas", budget=40).report.amounts[::2] == ((2, 4, 40), (1, 2, 20))
    assert ruled(cms) == ["a", "c"]
    assert "atlas:b (20 B)" in problems(cms)["left-out"].text

    atlas.set_open("atlas", "a", True)
    atlas.attach("atlas", "a", [("atlas", "y")])
    atlas.set_open("atlas", "a", False)
    run_node(cms, either)
    assert "10 B" in problems(cms)["over-budget"].text
    assert ruled(cms) == ["a", "c"]

    with cms.session() as session:
        rule.delete_rule(str(cms.query("SELECT id FROM rules WHERE name = 'a'")[0][0]), session=session)
    run_node(cms)
    assert ruled(cms) == ["c"]
    assert report(cms).amounts.taken == (1, 3, 30)
    assert problems(cms).keys() == {"deleted", "left-out"}
    assert add(cms, budget=math.inf).report.amounts.taken == (3, 7, 70)
    assert ruled(cms) == ["a", "b", "c"]
    assert problems(cms) == {}


@pytest.mark.long
def test_the_rarest_data_come_first_and_a_third_copy_goes_without_a_word(federation: list[Instance]) -> None:
    atlas, cms, belle2 = federation
    for name in "abc":
        atlas.publish_dataset("atlas", name, files=1)
    atlas.edit("UPDATE replicas SET state = 'U' WHERE name = 'b.f0'")
    cms.publish_dataset("cms", "own", files=1)
    allow_mirrors(federation)
    add(belle2, "atlas:a")
    copy_all(belle2, federation)
    for budget, taken in ((10, ["c"]), (20, ["a", "c"]), (99, ["a", "b", "c"])):
        add(cms, is_rare_first=True, budget=budget)
        assert ruled(cms) == taken
    copy_all(cms, federation)
    assert remove(belle2).loss[:3] == (1, 0, 0)

    add(belle2, "atlas:a")
    revoke_by_hand(atlas, "cms", "atlas")  # cms can no longer say that its copy is gone
    settle_and_compare(federation)
    with pytest.raises(ConfigError, match="only one organisation"):
        remove(belle2)


def test_a_mirror_ends_only_its_own_rules_and_none_that_somebody_locked(federation: list[Instance]) -> None:
    atlas, cms, _ = federation
    for name in "abc":
        atlas.publish_dataset("atlas", name, files=1)
    settle_and_compare(federation)
    cms.add_rule("atlas", "a")
    add(cms, "atlas:a", "atlas:b", name="other")
    add(cms, "atlas:*")
    copy_all(cms, federation)
    cms.edit("UPDATE rules SET locked = true WHERE name = 'c'")
    removed = remove(cms)
    assert (removed.rules.ended, len(removed.rules.locked), removed.loss.files) == (2, 1, 0)
    assert reap(cms) == []
    assert ruled(cms) == ["a", "a", "b", "c"]
    assert remove(cms, "other", second_too=True).loss[:3] == (1, 0, 1)
    add(cms, "atlas:b", name="again")  # while the old rule is still there
    assert reap(cms) == []
    assert ruled(cms) == ["a", "b", "c"]


@pytest.mark.long
def test_a_mirror_on_tape_can_be_removed_although_rucio_locks_its_rules(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "a", files=1)
    settle_and_compare(sqlite_pair)
    storage.update(cms, "DISK", rse_type="TAPE")
    add(cms, "atlas:a")
    assert cms.query("SELECT locked FROM rules") == [(True,)]
    assert remove(cms).rules == (1, ())
    reap(cms)
    assert ruled(cms) == []


def test_nothing_that_the_home_says_costs_a_copy(either: list[Instance]) -> None:
    atlas, cms, _ = either
    atlas.publish_dataset("atlas", "lost", files=2)
    atlas.publish_dataset("atlas", "suspended", files=1)
    settle_and_compare(either)
    add(cms, organisation="atlas")
    copy_all(cms, either)
    atlas.set_open_data("atlas", "suspended", state=OpenDataDIDState.SUSPENDED)
    daemons.declare_bad(atlas, "atlas", "lost.f0")
    daemons.necromancer(atlas)
    run_node(cms, either)
    daemons.judge_evaluator(cms)
    run_node(cms)
    assert reap(cms) == []
    assert len(ruled(cms)) == 2
    assert report(cms).amounts[:2] == ((2, 3, 30), (2, 3, 30))
    assert "atlas:suspended" in problems(cms).pop("not-public").text
    assert len(problems(cms)) == 1
    with pytest.raises(ConfigError, match=r"last copy of 1 file, such as atlas:lost\.f0.*--last-copies"):
        remove(cms, second_too=True)

    atlas.bridge.retract_everything(atlas.now_ms + 1000)
    cms.fetch(atlas)
    run_node(cms)
    daemons.judge_evaluator(cms)
    assert reap(cms) == []
    assert "and 1 more" in problems(cms)["not-public"].text
    assert remove(cms, last_too=True).loss[:3] == (3, 3, 0)
    assert reap(cms) == ["lost.f0", "lost.f1", "suspended.f0"]


@pytest.mark.long
def test_a_filter_and_containers_choose_under_another_name_of_the_scope(either: list[Instance]) -> None:
    atlas, cms, _ = either
    cms.bridge.map_scopes({"atlas.open": "far"})
    atlas.add_scope("atlas.open")
    for name in "abcd":
        atlas.add_files("atlas.open", [f"{name}.f"])
        atlas.add_did("atlas.open", name)
        atlas.attach("atlas.open", name, [("atlas.open", f"{name}.f")])
        atlas.set_open("atlas.open", name, False)
    for name, children in {"inner": "c", "one": "ab", "two": ["inner"], "three": "d"}.items():
        atlas.add_did("atlas.open", name, DIDType.CONTAINER)
        atlas.attach("atlas.open", name, [("atlas.open", one) for one in children])
        atlas.set_open("atlas.open", name, False)
    for name in ("one", "two", "three", "d.f"):
        atlas.add_open_data("atlas.open", name)
        atlas.set_open_data("atlas.open", name, state=OpenDataDIDState.PUBLIC, doi=f"10.5072/ATLAS.{name}")
    set_meta(atlas, Did("atlas.open", "b"), {"datatype": "AOD"})
    settle_and_compare(either)
    add(cms, filter="datatype=AOD;energy=8TeV")
    assert ruled(cms) == ["b"]
    if atlas.engine.dialect.name == "sqlite":  # Rucio keeps no documents there
        set_meta(atlas, Did("atlas.open", "three"), {"datatype": "AOD"})
    else:
        set_open_data(atlas, Did("atlas.open", "three"), meta={"energy": "8TeV"})
    run_node(cms, either)
    assert ruled(cms) == ["b", "d"]
    named = add(cms, "far:inner", "https://doi.org/10.5072/atlas.d.f", "10.5072/atlas.three", scope="far", name="named")
    assert named.report.amounts.taken == (3, 2, 20)
    assert ruled(cms) == ["b", "c", "d", "d", "d.f"]
    assert cms.query("SELECT DISTINCT scope FROM rules") == [("far",)]


def test_an_interrupted_command_is_finished_and_makes_no_rule_twice(
    sqlite_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    def killed_at(wanted: str):
        def watch(point: str) -> None:
            if point == wanted:
                raise KeyboardInterrupt

        return failpoints.watched(watch)

    atlas, cms = sqlite_pair
    for name in "ab":
        atlas.publish_dataset("atlas", name, files=1)
    settle_and_compare(sqlite_pair)
    for point in ("mirror-stored", "mirror-rules"):
        with killed_at(point), pytest.raises(KeyboardInterrupt):
            add(cms, organisation="atlas")
    assert ruled(cms) == []
    run_node(cms)
    assert ruled(cms) == ["a", "b"]

    monkeypatch.setattr(rules, "PAGE_ROWS", 1)
    with killed_at("mirror-ending"), pytest.raises(KeyboardInterrupt):
        remove(cms)
    reap(cms)
    run_node(cms)
    assert ruled(cms) == ["b"]
    assert problems(cms).keys() == {"ending"}
    with pytest.raises(ConfigError, match="is being removed"):
        add(cms)
    assert remove(cms).rules.ended == 1
    assert cms.query("SELECT count(*) FROM nsync_mirrored") == [(0,)]


@pytest.mark.long
def test_a_plan_is_not_stored_over_a_newer_one_nor_after_a_removal(sqlite_pair: list[Instance]) -> None:
    def store(planned: plan.MirrorPlan) -> bool:
        with cms.bridge.database.writing_rucio() as tx:
            return plan.store(tx, planned)

    _, cms = sqlite_pair
    old = plan.MirrorPlan(add(cms, organisation="atlas").report.mirror, {}, {})
    new = old._replace(mirror=add(cms, budget=10).report.mirror)
    assert not store(old)
    assert not store(old._replace(mirror=tables.Mirror("m", tables.MirrorChoice(), "DISK")))
    assert report(cms).mirror.budget == 10
    remove(cms)
    assert not store(new)
    assert manage.reports(host(cms)) == []


def test_a_mirror_can_be_removed_after_its_expression_has_lost_all_rses(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "a", files=1)
    settle_and_compare(sqlite_pair)
    with cms.session() as session:
        add_rse_attribute(get_rse_id("DISK", session=session), "pool", "old", session=session)
    add(cms, "atlas:a", rse_expression="pool=old")
    with cms.session() as session:
        del_rse_attribute(get_rse_id("DISK", session=session), "pool", session=session)
    assert remove(cms).rules == (1, ())
    assert cms.query("SELECT name FROM rules WHERE expires_at IS NOT NULL AND NOT locked") == [("a",)]
