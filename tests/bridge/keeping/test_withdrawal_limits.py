"""Tests that a withdrawal and its undo do no more and no less than they say (R7.10)."""

from __future__ import annotations

import json

import pytest

from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import Retract
from nsync.errors import ConfigError
from nsync.instance.dialogue import Dialogue
from nsync.rucio_bridge.withdrawal import own_content, own_withdrawals, unsent, withdrawing
from nsync.store.catalogue import withdrawals
from tests.support.bridge import deleting, foreign_links
from tests.support.bridge.curating import signed
from tests.support.bridge.deletion_worlds import PRIVATE, build, parse
from tests.support.bridge.taking_back import publish, taking, withdraw
from tests.support.databases.instances import settle

D, F1 = Did(PRIVATE, "d"), Did(PRIVATE, "f1")


def world(instances, text):
    build(*instances[:2], parse(text))
    return instances[0]


def listed(at):
    return {Did(*row) for row in at.query("SELECT scope, name FROM nsync_withdrawn")}


def reasons(at):
    with at.bridge.database.reading() as tx:
        return {did.name: stated.reason for did, stated in withdrawals.in_effect(tx.catalogue).items()}


# ---- what leaves


def test_a_withdrawn_collection_holds_no_content_back(federation):
    atlas = world(federation, "atlas:f; atlas:d > f; atlas:d2 > f")
    for name in ("d", "d2"):
        taking(atlas, Did("atlas", name)).withdraw("", with_content=True)
        assert (Did("atlas", "f") in atlas.catalogue()) == (name == "d")


def test_content_leaves_below_a_container_that_stays_unless_it_has_another_home(federation):
    atlas = world(federation, "atlas:f1; cms:f2; atlas:d > f1 f2; atlas:c > d")
    record = taking(atlas, Did("atlas", "d"))
    record.withdraw("", with_content=True)
    assert {did.name for did in listed(atlas)} == {"d", "f1"}
    assert record.staying() == {Did("cms", "f2"): "belongs to another home"}


def test_content_that_a_node_shares_at_the_last_moment_gets_its_statement(federation, monkeypatch):
    atlas = world(federation, "atlas:f; atlas:d > f")
    monkeypatch.setattr(unsent, "shared_among", lambda *_: [])
    hold_back = withdrawing.hold_back

    def checked(*arguments):
        hold_back(*arguments)
        assert listed(atlas) == set()

    monkeypatch.setattr(withdrawing, "hold_back", checked)
    taking(atlas, Did("atlas", "d")).withdraw("", with_content=True)
    assert reasons(atlas).keys() == {"d", "f"}


def test_the_plan_knows_what_stays_shared_of_the_spared_content(federation):
    atlas = world(
        federation,
        "f1; f2, PUBLIC; f3; f4; atlas:f5; d > f1 f2 f3 f4 f5, PUBLIC; d2 > f3, PUBLIC; d3 > f4 f5",
    )
    atlas.edit("UPDATE dids_opendata SET state = 'S' WHERE name = 'd'")
    before = set(atlas.catalogue())
    leaving = json.loads(deleting.delete(atlas, D).stdout)["deleted"]["leaving"]
    gone = {str(did) for did in before.difference(atlas.catalogue()) if isinstance(did, Did)}
    assert set(leaving) == gone == {f"{PRIVATE}:{name}" for name in ("d", "f1", "f4")}


def test_the_content_of_a_private_dataset_leaves_without_its_name(federation):
    atlas = world(federation, "atlas:f; dsecret > f")
    assert deleting.delete(atlas, f"{PRIVATE}:dsecret").returncode == 0
    assert (reasons(atlas), "dsecret" in signed(atlas)) == ({"f": ""}, False)


def test_private_twins_neither_add_content_nor_hold_it_back(federation):
    pair = atlas, cms = federation[:2]
    world(federation, "f0; f2; f3; f4; d > f0; d9 > f2")
    foreign_links.grant(atlas, "cms", PRIVATE, (*VERB_SETS["write"], *VERB_SETS["publish"]))
    settle(pair)
    cms.bridge.update_grants(["cms"], cms.now_ms)
    cms.add_scope(PRIVATE)
    f1, f2, f3, f4 = files = [Did(PRIVATE, f"f{number}") for number in range(1, 5)]
    cms.add_files(PRIVATE, [file.name for file in files], adler32="00000002")
    publish(cms, D, files)
    publish(cms, Did(PRIVATE, "d2"), [f3])
    foreign_links.make_public(cms, f4)
    settle(pair)
    with atlas.bridge.database.reading() as tx:
        own, needed = own_content.own_content(tx, [D])
    assert (own, needed) == ({f1: D, f2: D}, {f3: f"is also in {PRIVATE}:d2", f4: "is open data itself"})


def test_an_unsent_file_of_a_shared_scope_can_be_withdrawn(federation):
    atlas = federation[0]
    atlas.add_files("atlas", ["secret"])
    withdraw(atlas, Did("atlas", "secret"))
    settle(federation[:2])
    assert "secret" not in signed(federation[1])


def test_a_wrong_name_is_refused_before_anything_is_changed(federation):
    atlas = world(federation, "f1, SUSPENDED; d; f2, PUBLIC; cms:f3")
    for done in (deleting.delete(atlas, f"{PRIVATE}:typo"), deleting.withdraw(atlas, D)):
        assert (done.returncode, "shows no" in done.stderr) == (1, True)
    assert "only the home" in deleting.withdraw(atlas, F1, "cms:f3").stderr
    assert (listed(atlas), withdraw(atlas, F1).open_here) == (set(), ())
    assert "is not withdrawn" in deleting.withdraw(atlas, "--undo", F1, D).stderr
    assert listed(atlas) == {F1}


def test_an_instance_that_may_no_longer_sign_changes_nothing(federation, monkeypatch):
    atlas, dialogue = world(federation, "f1, PUBLIC"), Dialogue()
    dialogue.warn = lambda _: monkeypatch.setattr(atlas.bridge.publisher, "may_sign", lambda: False)
    with pytest.raises(ConfigError, match="may not sign"):
        taking(atlas, F1, dialogue=dialogue).withdraw("a reason brings a warning", with_content=False)
    assert listed(atlas) == set()


def test_a_sidecar_keeps_a_file_that_its_own_shared_dataset_contains(federation, monkeypatch):
    atlas = world(federation, "f1; d > f1, PUBLIC; cms:d2 > f1")
    monkeypatch.setattr("nsync.rucio_bridge.withdrawal.withdrawing.is_sidecar", lambda: True)
    with pytest.raises(ConfigError, match=f"{F1} is in {D}, and"):
        withdraw(atlas, F1)
    assert listed(atlas) == set()
    taking(atlas, F1, D).withdraw("", with_content=False)
    assert (listed(atlas), atlas.query("SELECT name, state FROM dids_opendata")) == ({F1, D}, [("d", "S")])


# ---- reasons


def test_a_reason_stays_until_another_is_given_and_is_not_signed_twice(federation):
    atlas = world(federation, "atlas:f; atlas:d > f")
    record = taking(atlas, Did("atlas", "d"))
    record.withdraw("first", with_content=False)
    record.withdraw("", with_content=True)
    assert reasons(atlas) == {"d": "first", "f": "first"}
    frames = atlas.frames()
    record.withdraw("first", with_content=True)
    assert atlas.frames() == frames
    record.withdraw("second", with_content=False)
    assert reasons(atlas)["d"] == "second"


# ---- what a log may end


def test_the_undo_of_an_earlier_withdrawal_ends_no_later_one(federation):
    atlas = world(federation, "f1, PUBLIC")
    withdraw(atlas, F1)
    atlas.edit("UPDATE nsync_withdrawn SET since_ms = since_ms + 30000")  # withdrawn anew, and not stated
    atlas.now_ms += 60_000
    atlas.publish(Retract(withdrawals.key(F1)))
    with atlas.bridge.database.writing_rucio() as tx:  # as if that had come from another instance of the home
        tx.catalogue.changed_withdrawals.add(F1)
        own_withdrawals.follow_logs(tx)
    assert (reasons(atlas), listed(atlas)) == ({}, {F1})
