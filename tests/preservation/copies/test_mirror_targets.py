"""Tests where a mirror may keep its copies, and how they get to another RSE."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from rucio.core import permission, rule
from rucio.core.permission import PermissionResult

from nsync.errors import ConfigError
from nsync.preservation.mirrors import manage, rules
from nsync.rucio_bridge.storage.settings import StorageSettings
from tests.support.bridge import storage
from tests.support.bridge.curating import settle_and_compare
from tests.support.bridge.mirrors import Heard, add, add_only, copy_all, host, problems, remove, report, ruled, run_node
from tests.support.databases.instances import Instance
from tests.support.scenarios import daemons


def published(instances: list[Instance], files: int = 1) -> list[Instance]:
    """Lets atlas publish the dataset `a`."""
    instances[0].publish_dataset("atlas", "a", files=files)
    settle_and_compare(instances)
    return instances


def add_disk(at: Instance, name: str, folder: str = "") -> None:
    storage.add_rse(at, storage.protocol("file", tpc=1, prefix=folder or f"/{name}/"), name=name)


def folder_of(at: Instance) -> str:
    return at.query("SELECT prefix FROM rse_protocols p JOIN rses s ON s.id = p.rse_id AND s.rse = 'DISK'")[0][0]


def reap(at: Instance) -> list[tuple[str, str]]:
    daemons.judge_cleaner(at)
    return [(deleted.rse, deleted.name) for deleted in daemons.reaper(at)]


# ---- refusals


def test_a_target_in_the_folder_of_a_source_gets_no_rule_now_or_later(either: list[Instance]) -> None:
    atlas, cms, _ = either
    add_disk(cms, "TWIN", folder_of(atlas))
    add(cms, organisation="atlas", rse_expression="TWIN")
    run_node(cms, published(either))
    assert ruled(cms) == []
    assert "TWIN overlaps the source ATLAS_DISK" in problems(cms)["refused"].text
    with pytest.raises(ConfigError, match="TWIN overlaps the source ATLAS_DISK"):
        add(cms, "atlas:a", rse_expression="DISK|TWIN", name="other")
    add(cms, rse_expression="DISK")
    assert ruled(cms) == ["a"]
    assert len(manage.reports(host(cms))) == 1


def test_a_target_is_refused_until_the_conveyor_has_a_way_there(federation: list[Instance]) -> None:
    def check_refused(said: str) -> None:
        with pytest.raises(ConfigError, match=f"no transfer can reach SE: .*{said}"):
            add_only(cms, "atlas:a", rse_expression="SE")
        assert manage.reports(host(cms)) == []

    _, cms, _ = published(federation)
    storage.add_rse(cms, storage.protocol("davs", impl="rucio.rse.protocols.webdav.Default"))
    check_refused("SE has no attribute fts")
    storage.set_attribute(cms, "fts", daemons.FTS)
    check_refused(r"set '\[nsync\] fts'")
    storage.set_attribute(cms, "oidc_support", True)
    storage.restart(cms, StorageSettings(daemons.FTS))
    check_refused("SE has oidc_support.*X.509")
    storage.set_attribute(cms, "oidc_support", None)
    check_refused("by file, which SE does not accept")

    both = [storage.protocol(scheme, tpc=1, prefix="/hop/") for scheme in ("file", "https")]
    storage.add_rse(cms, *both, name="HOP")
    daemons.allow_transfers(cms)
    check_refused("by file, which SE does not accept")
    storage.set_attribute(cms, "available_for_multihop", True, "HOP")
    add_only(cms, "atlas:a", rse_expression="SE")
    assert any(transfer.destination.startswith("davs://") for transfer in daemons.submitter(cms))


@pytest.mark.long
def test_data_without_a_way_wait_for_one_and_hold_up_no_others(federation: list[Instance]) -> None:
    _, cms, belle2 = published(federation)
    daemons.allow_transfers(cms)
    belle2.publish_dataset("belle2", "b", files=1)
    settle_and_compare(federation)
    add_only(cms, is_rare_first=True, heard=(heard := Heard()))
    assert ruled(cms) == ["a"]
    assert "no rule for 1 dataset: no transfer can reach DISK" in heard.text
    daemons.allow_transfers(cms)
    run_node(cms)
    assert ruled(cms) == ["a", "b"]
    assert problems(cms) == {}


def test_a_mirror_obeys_the_permissions_of_the_site(
    federation: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    def has_permission(issuer: Any, action: str, kwargs: dict[str, Any], session: Any) -> PermissionResult:
        assert (issuer, action) == (kwargs["account"], "add_rule")
        return PermissionResult(kwargs["ask_approval"] or kwargs["lifetime"] is not None, "DISK requires approval")

    _, cms, _ = federation
    add(cms, organisation="atlas")
    published(federation)
    with monkeypatch.context() as strict:
        strict.setitem(permission.permission_modules, "def", SimpleNamespace(has_permission=has_permission))
        with pytest.raises(ConfigError, match=r"do not let root .*DISK requires approval.*--account"):
            add(cms, "atlas:a", name="other")
        run_node(cms)
        assert ruled(cms) == []
        assert "requires approval" in problems(cms)["refused"].text
    run_node(cms)
    assert ruled(cms) == ["a"]


# ---- moves


@pytest.mark.long
def test_a_mirror_moves_and_its_old_copies_stay_until_they_are_removed(either: list[Instance]) -> None:
    atlas, cms, _ = published(either)
    add_disk(cms, "NEW")
    add(cms, organisation="atlas", budget=20)
    copy_all(cms, either)
    assert add(cms, rse_expression="NEW", heard=(heard := Heard())).added == 1
    assert "as mirror m@old1" in heard.text
    assert "does not have all files of atlas:a" in problems(cms, "m@old1")["left-behind"].text
    with pytest.raises(ConfigError, match="--second-copies"):
        remove(cms, "m@old1")

    atlas.publish_dataset("atlas", "b", files=1)
    run_node(cms, either)
    copy_all(cms, either)
    assert reap(cms) == []
    assert ruled(cms) == ["a", "a", "b"]
    assert report(cms).amounts.copied == (2, 2, 20)
    assert "'nsync mirror remove m@old1'" in problems(cms, "m@old1")["left-behind"].fix
    remove(cms, "m@old1")
    assert reap(cms) == [("DISK", "a.f0")]
    assert problems(cms) == {}


@pytest.mark.long
def test_a_move_costs_no_copy_of_a_file_that_its_home_has_lost(federation: list[Instance]) -> None:
    atlas, cms, _ = published(federation, files=2)
    add_disk(cms, "NEW")
    add(cms, "atlas:a")
    copy_all(cms, federation)
    daemons.declare_bad(atlas, "atlas", "a.f0")
    daemons.necromancer(atlas)
    run_node(cms, federation)
    add(cms, rse_expression="NEW")
    daemons.judge_evaluator(cms)
    copy_all(cms, federation)
    run_node(cms)
    assert reap(cms) == []
    assert "does not have all files" in problems(cms, "m@old1")["left-behind"].text
    with pytest.raises(ConfigError, match="--last-copies"):
        remove(cms, "m@old1", second_too=True)


@pytest.mark.long
def test_a_node_makes_no_rule_at_the_rse_that_a_mirror_has_just_left(
    federation: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, cms, _ = published(federation)
    add_disk(cms, "NEW")
    monkeypatch.setattr(manage, "_make_rules", lambda *_: None)
    before = add(cms, "atlas:a").report.mirror
    pending = rules.examined(cms.bridge.database, before, before.choice.dids)
    add(cms, rse_expression="NEW")
    assert rules.make_some(cms.bridge.database, before, pending) == 0


@pytest.mark.long
@pytest.mark.parametrize("is_there_already", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_mirror_follows_a_rule_that_somebody_has_moved(either: list[Instance], is_there_already: bool) -> None:
    _, cms, _ = published(either)
    add_disk(cms, "NEW")
    add(cms, "atlas:a")
    copy_all(cms, either)
    if is_there_already:  # Rucio then does not link the two rules
        storage.copy(cms, ["a.f0"], "NEW")
    override = {} if is_there_already else {"comment": "rebalanced"}
    ((old_rule,),) = cms.query("SELECT id FROM rules")
    with cms.session() as session:
        rule.move_rule(str(old_rule), "NEW", override, session=session)
    assert problems(cms).keys() == {"moved"}
    copy_all(cms, either)
    assert reap(cms) == [("DISK", "a.f0")]
    assert problems(cms).keys() == {"moved"}
    run_node(cms)
    assert problems(cms) == {}
    assert report(cms).amounts.copied == (1, 1, 10)
    assert add(cms).added == 0
    assert remove(cms, last_too=True).rules.ended == 1
    assert reap(cms) == [("NEW", "a.f0")]
