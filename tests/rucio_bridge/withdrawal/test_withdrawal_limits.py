"""Tests that a withdrawal and its undo do no more and no less than they say (R7.10)."""

from __future__ import annotations

import json

import pytest

from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import Retract
from nsync.errors import ConfigError
from nsync.instance.dialogue import Dialogue
from nsync.rucio_bridge.incoming import own_withdrawals
from nsync.rucio_bridge.status import withdrawal_parts
from nsync.rucio_bridge.withdrawal import own_content, unsent, withdrawing
from nsync.store.catalogue import withdrawals
from tests.support.bridge import deleting, foreign_links
from tests.support.bridge.curating import keep_private, set_open_data, signed
from tests.support.bridge.deletion_worlds import PRIVATE, build, parse
from tests.support.bridge.taking_back import change, publish, taking, withdraw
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


def states(at):
    return dict(at.query("SELECT name, state FROM dids_opendata"))


def undo(at, did):
    """Returns whether the DID is shared again, and the notes of the command."""
    notes, dialogue = [], Dialogue()
    dialogue.note = notes.append
    return taking(at, did, dialogue=dialogue).undo()[did].shared, "\n".join(notes)


def learn(at, statement):
    """Lets an instance follow a statement, as if that came from another instance of the home."""
    at.publish(statement)
    with at.bridge.database.writing_rucio() as tx:
        own_withdrawals.follow_logs(tx, [statement.key.fact])


def let_cms_publish(atlas, cms):
    foreign_links.grant(atlas, "cms", PRIVATE, (*VERB_SETS["write"], *VERB_SETS["publish"]))
    settle([atlas, cms])
    cms.bridge.update_grants(["cms"], cms.now_ms)
    cms.add_scope(PRIVATE)


@pytest.fixture
def sidecar(monkeypatch):
    """Makes each instance a sidecar that has inherited all its rows."""
    monkeypatch.setattr(withdrawing, "is_sidecar", lambda: True)


# ---- what leaves


def test_a_withdrawn_collection_holds_no_content_back(sqlite_pair):
    atlas = world(sqlite_pair, "atlas:f; atlas:d > f; atlas:d2 > f")
    for name in ("d", "d2"):
        taking(atlas, Did("atlas", name)).withdraw("", with_content=True)
        assert (Did("atlas", "f") in atlas.catalogue()) == (name == "d")


def test_content_leaves_below_a_container_that_stays_unless_it_has_another_home(sqlite_pair):
    atlas = world(sqlite_pair, "atlas:f1; cms:f2; atlas:d > f1 f2; atlas:c > d")
    record = taking(atlas, Did("atlas", "d"))
    record.withdraw("", with_content=True)
    assert {did.name for did in listed(atlas)} == {"d", "f1"}
    assert record.staying() == {Did("cms", "f2"): "belongs to another home"}


def test_content_that_a_node_shares_at_the_last_moment_gets_its_statement(sqlite_pair, monkeypatch):
    atlas = world(sqlite_pair, "atlas:f; atlas:d > f")
    monkeypatch.setattr(unsent, "shared_among", lambda *_: [])
    hold_back = withdrawing.hold_back

    def checked(*arguments):
        hold_back(*arguments)
        assert listed(atlas) == set()

    monkeypatch.setattr(withdrawing, "hold_back", checked)
    taking(atlas, Did("atlas", "d")).withdraw("", with_content=True)
    assert reasons(atlas).keys() == {"d", "f"}


def test_the_plan_knows_what_stays_shared_of_the_spared_content(sqlite_pair):
    atlas = world(
        sqlite_pair,
        "f1; f2, PUBLIC; f3; f4; atlas:f5; cms:f6; d > f1 f2 f3 f4 f5 f6, PUBLIC; d2 > f3, PUBLIC; d3 > f4 f5",
    )
    foreign_links.grant(sqlite_pair[1], "atlas", "cms", VERB_SETS["publish"])  # so d passes its state on to f6
    settle(sqlite_pair)
    atlas.edit("UPDATE dids_opendata SET state = 'S' WHERE name = 'd'")
    before = set(atlas.catalogue())
    leaving = json.loads(deleting.delete(atlas, D).stdout)["deleted"]["leaving"]
    gone = {str(did) for did in before.difference(atlas.catalogue()) if isinstance(did, Did)}
    assert set(leaving) == gone == {f"{PRIVATE}:{name}" for name in ("d", "f1", "f4")}


def test_the_content_of_a_private_dataset_leaves_without_its_name(sqlite_pair):
    atlas = world(sqlite_pair, "atlas:f; dsecret > f")
    assert deleting.delete(atlas, f"{PRIVATE}:dsecret").returncode == 0
    assert (reasons(atlas), "dsecret" in signed(atlas)) == ({"f": ""}, False)


def test_private_twins_neither_add_content_nor_hold_it_back(sqlite_pair):
    pair = atlas, cms = sqlite_pair
    world(sqlite_pair, "f0; f2; f3; f4; f5; d > f0 f5; d9 > f2")
    atlas.detach(*D.names, [(PRIVATE, "f5")])
    let_cms_publish(atlas, cms)
    f1, f2, f3, f4 = files = [Did(PRIVATE, f"f{number}") for number in range(1, 5)]
    cms.add_files(PRIVATE, [file.name for file in files], adler32="00000002")
    publish(cms, D, files)
    publish(cms, Did(PRIVATE, "d2"), [f3])
    foreign_links.make_public(cms, f4)
    settle(pair)
    with atlas.bridge.database.reading() as tx:
        own, needed = own_content.own_content(tx, [D])
        assert own_content.content_since(tx, D, 0) == set()
    assert (own, needed) == ({f1: D, f2: D}, {f3: f"is also in {PRIVATE}:d2", f4: "is open data itself"})


def test_an_unsent_file_of_a_shared_scope_can_be_withdrawn(sqlite_pair):
    atlas = sqlite_pair[0]
    atlas.add_files("atlas", ["secret"])
    withdraw(atlas, Did("atlas", "secret"))
    settle(sqlite_pair)
    assert "secret" not in signed(sqlite_pair[1])


def test_a_wrong_name_is_refused_before_anything_is_changed(sqlite_pair):
    atlas = world(sqlite_pair, "f1, SUSPENDED; d; f2, PUBLIC; cms:f3")
    for done in (deleting.delete(atlas, f"{PRIVATE}:typo"), deleting.withdraw(atlas, D)):
        assert (done.returncode, "has no" in done.stderr) == (1, True)
    assert "only the home" in deleting.withdraw(atlas, F1, "cms:f3").stderr
    assert (listed(atlas), withdraw(atlas, F1).open_here) == (set(), ())
    assert "is not withdrawn" in deleting.withdraw(atlas, "--undo", F1, D).stderr
    assert listed(atlas) == {F1}


def test_an_instance_that_may_no_longer_sign_changes_nothing(sqlite_pair, monkeypatch):
    atlas, dialogue = world(sqlite_pair, "f1, PUBLIC"), Dialogue()
    dialogue.warn = lambda _: monkeypatch.setattr(atlas.bridge.publisher, "may_sign", lambda: False)
    with pytest.raises(ConfigError, match="may not sign"):
        taking(atlas, F1, dialogue=dialogue).withdraw("a reason brings a warning", with_content=False)
    assert listed(atlas) == set()


def test_a_sidecar_keeps_a_file_that_its_own_shared_dataset_contains(sqlite_pair, sidecar):
    atlas, top = world(sqlite_pair, "f1; d > f1, PUBLIC; c > d, PUBLIC; cms:d2 > f1; d3 > f1"), Did(PRIVATE, "c")
    with pytest.raises(ConfigError, match=f"{F1} is in {D}, and"):
        withdraw(atlas, F1)
    assert listed(atlas) == set()
    taking(atlas, F1, D, top).withdraw("", with_content=False)
    assert (listed(atlas), states(atlas)) == ({F1, D, top}, {"c": "S", "d": "S"})


def test_a_sidecar_leaves_the_state_of_an_imported_record_to_its_source(sqlite_pair, sidecar):
    atlas = world(sqlite_pair, "f1; d > f1, PUBLIC")
    atlas.edit(f"INSERT INTO nsync_imported_part VALUES ('{PRIVATE}', 'd', 1, true, false, '2020-01-01', x'')")
    withdraw(atlas, D)
    assert states(atlas) == {"d": "P"}


def test_a_dataset_counts_with_its_files_for_the_size_of_a_part(sqlite_pair):
    atlas = world(sqlite_pair, "f1; f2; d1; d2 > f1 f2; d3; d4; c > d1 d2 d3 d4")
    with atlas.bridge.database.writing_rucio() as tx:
        withdrawal_parts.request(tx.session, withdrawal_parts.RETURNS, [Did(PRIVATE, "c")], links_max=3)
        parts = []
        while part := withdrawal_parts.next_part(tx.connection):
            parts.append([link.child.name for link in part.links])
            withdrawal_parts.finish(tx.connection, part)
    assert parts == [["d1"], ["d2"], ["d3", "d4"]]


# ---- what returns


@pytest.mark.parametrize("names", [("d", "f"), ("f", "d")], ids=" before ".join)
def test_one_undo_can_name_a_collection_and_its_content(sqlite_pair, names):
    atlas = world(sqlite_pair, "atlas:f; atlas:d > f")
    taking(atlas, Did("atlas", "d")).withdraw("", with_content=True)
    results = taking(atlas, *(Did("atlas", name) for name in names)).undo()
    assert ([result.shared for result in results.values()], listed(atlas)) == ([True, True], set())


def test_an_undo_ends_the_withdrawal_of_detached_content_and_none_of_another_home(sqlite_pair):
    pair = atlas, cms = world(sqlite_pair, "atlas:f1; cms:f2; atlas:d > f1 f2, ruled; cms:d2 > f2"), sqlite_pair[1]
    dataset = Did("atlas", "d")
    for at, did in ((cms, Did("cms", "d2")), (atlas, dataset)):
        taking(at, did).withdraw("", with_content=True)
        settle(pair)
    atlas.detach(*dataset.names, [("atlas", "f1")])
    assert undo(atlas, dataset) == (True, "")
    settle(pair)
    assert (cms.names("atlas"), reasons(cms).keys()) == ({"d", "f1"}, {"d2", "f2"})
    assert repr(Retract(withdrawals.key(Did("cms", "f2")))) not in signed(atlas)


def test_a_large_record_that_was_reopened_returns_at_once_and_without_its_late_file(sqlite_pair):
    pair = atlas, cms = world(sqlite_pair, "f1; f2; f3; d > f1 f2, PUBLIC"), sqlite_pair[1]
    withdraw(atlas, D)
    atlas.set_open(*D.names, True)
    atlas.attach(*D.names, [(PRIVATE, "f3")])
    atlas.bridge.publisher.links_max = 1
    assert undo(atlas, D) == (True, ""), "in parts, readers would get it without all its files"
    settle(pair)
    assert (cms.children(*D.names), states(cms), "f3" in signed(cms)) == ({"f1", "f2"}, {"d": "P"}, False)


def test_an_undo_waits_for_a_mistyped_option(sqlite_pair):
    atlas = world(sqlite_pair, "f1, PUBLIC")
    withdraw(atlas, F1)
    keep_private(atlas, misread={"private_metadata": "private_metdata"})
    with pytest.raises(ConfigError, match="nothing is shared again"):
        undo(atlas, F1)
    assert listed(atlas) == {F1}


@pytest.mark.parametrize("links_max", [1000, 1], ids=["whole", "in parts"])
@pytest.mark.parametrize("state", ["PUBLIC", "SUSPENDED"])
@pytest.mark.sample("PUBLIC-whole", "SUSPENDED-in parts")
def test_a_sidecar_shares_an_inherited_record_again_in_its_last_state(sqlite_pair, sidecar, state, links_max):
    pair = atlas, cms = world(sqlite_pair, "f1; f2; d > f1 f2, PUBLIC"), sqlite_pair[1]
    atlas.edit("UPDATE dids_opendata SET state = :state", state=state[0])
    settle(pair)
    atlas.bridge.publisher.links_max = links_max
    for _ in range(2):  # the clock stands, so the second withdrawal has the time of the first undo
        withdraw(atlas, D)
        is_shared, notes = undo(atlas, D)
        assert (is_shared, f"--state public {D}" in notes) == (True, state == "SUSPENDED")
    settle(pair)
    assert (states(atlas), states(cms), cms.children(*D.names)) == ({"d": state[0]}, {"d": state[0]}, {"f1", "f2"})


def test_a_sidecar_restores_a_publication_that_has_the_time_of_the_withdrawal(sqlite_pair, sidecar):
    atlas = world(sqlite_pair, "d, closed")
    foreign_links.make_public(atlas, D)
    atlas.bridge.work(atlas.now_ms)
    withdraw(atlas, D)
    assert (undo(atlas, D), states(atlas)) == ((True, ""), {"d": "P"})


def test_a_sidecar_does_not_lift_what_a_curator_has_suspended_after_the_withdrawal(sqlite_pair, sidecar):
    pair = atlas, cms = world(sqlite_pair, "atlas.shared:d, PUBLIC"), sqlite_pair[1]
    withdraw(atlas, record := Did("atlas.shared", "d"))
    cms.now_ms = atlas.now_ms
    foreign_links.suspend(cms, record)
    cms.work()
    settle(pair)
    assert (undo(atlas, record)[0], states(atlas)) == (True, {"d": "S"})


def test_a_sidecar_shares_one_file_again_that_was_withdrawn_as_content(sqlite_pair, sidecar):
    atlas, dataset = world(sqlite_pair, "atlas:f; atlas:d > f"), Did("atlas", "d")
    taking(atlas, dataset).withdraw("", with_content=True)
    atlas.bridge.share([])  # only the old instance has shared the scope
    assert (undo(atlas, Did("atlas", "f"))[0], listed(atlas)) == (True, {dataset})


def test_an_undo_at_a_sidecar_shares_and_names_nothing_that_was_never_shared(sqlite_pair, sidecar):
    atlas = world(sqlite_pair, "f1; dsecret > f1, SUSPENDED")
    withdraw(atlas, secret := Did(PRIVATE, "dsecret"))
    assert (undo(atlas, secret)[0], "dsecret" in signed(atlas), states(atlas)) == (False, False, {"dsecret": "S"})


def test_a_sidecar_refuses_an_undo_for_which_it_has_no_rows(sqlite_pair, sidecar):
    atlas = world(sqlite_pair, "d, PUBLIC")
    withdraw(atlas, D)
    atlas.delete_did(*D.names)
    with pytest.raises(ConfigError, match="has no rows of"):
        undo(atlas, D)
    assert (listed(atlas), reasons(atlas).keys()) == ({D}, {"d"})


def test_a_sidecar_does_not_lift_a_state_that_it_does_not_know(sqlite_pair, sidecar):
    atlas = world(sqlite_pair, "f1; d > f1, PUBLIC")
    withdraw(atlas, D)
    with atlas.engine.begin() as connection:
        connection.exec_driver_sql("PRAGMA ignore_check_constraints = true")
        connection.exec_driver_sql("UPDATE dids_opendata SET state = 'E'")
    undo(atlas, D)
    assert states(atlas) == {"d": "E"}


TOMBSTONES = {
    "no tombstone": ("f1; d > f1, PUBLIC", {"title": "Muons"}, set()),
    "a draft": ("f1; d > f1, DRAFT; c > d, PUBLIC", {"tombstone": "wrong"}, set()),
    "never shared": ("d, SUSPENDED", {"tombstone": "wrong"}, set()),
    "a new file that is withdrawn": ("f1; f2, SUSPENDED; d > f1, PUBLIC", {"tombstone": "wrong"}, {"d", "f1"}),
}


@pytest.mark.postgres
@pytest.mark.parametrize("case", TOMBSTONES)
def test_only_a_suspended_record_that_was_shared_returns_for_its_tombstone(pair, case):
    text, document, expected = TOMBSTONES[case]
    atlas, cms = world(pair, text), pair[1]
    withdraw(atlas, D)
    set_open_data(atlas, D, meta=document)
    if case == "a draft":
        change(atlas, Did(PRIVATE, "c"), detach=[D])
    else:
        atlas.edit("UPDATE dids_opendata SET state = 'S'")
    if expected:
        withdraw(atlas, Did(PRIVATE, "f2"))
        change(atlas, D, attach=[Did(PRIVATE, "f2")])
    undo(atlas, D)
    settle(pair)
    assert cms.names(PRIVATE) - {"c"} == expected


@pytest.mark.postgres
@pytest.mark.parametrize("names", [("d", "f2"), ("f2", "d")])
def test_one_undo_of_a_tombstone_and_of_its_new_file_shares_no_such_file(pair, names):
    atlas, cms = world(pair, "f1; f2, SUSPENDED; d > f1, PUBLIC"), pair[1]
    withdraw(atlas, D)
    set_open_data(atlas, D, meta={"tombstone": "wrong"})
    atlas.edit("UPDATE dids_opendata SET state = 'S'")
    withdraw(atlas, Did(PRIVATE, "f2"))
    change(atlas, D, attach=[Did(PRIVATE, "f2")])
    taking(atlas, *(Did(PRIVATE, name) for name in names)).undo()
    settle(pair)
    assert listed(atlas) == set()
    assert "f2" not in cms.names(PRIVATE)


# ---- reasons


def test_a_reason_stays_until_another_is_given_and_is_not_signed_twice(sqlite_pair):
    atlas = world(sqlite_pair, "atlas:f; atlas:d > f")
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


def test_the_undo_of_an_earlier_withdrawal_ends_no_later_one(sqlite_pair):
    atlas = world(sqlite_pair, "f1, PUBLIC")
    withdraw(atlas, F1)
    atlas.edit("UPDATE nsync_withdrawn SET since_ms = since_ms + 30000")  # withdrawn anew, and not stated
    atlas.now_ms += 60_000
    learn(atlas, Retract(withdrawals.key(F1)))
    assert (reasons(atlas), listed(atlas)) == ({}, {F1})


def test_a_withdrawal_from_a_log_suspends_only_open_data_and_no_private_twin(sqlite_pair):
    pair = atlas, cms = world(sqlite_pair, "f0; d > f0, closed; atlas:f; d2, closed"), sqlite_pair[1]
    let_cms_publish(atlas, cms)
    foreign_links.make_public(atlas, D)
    twin = Did(PRIVATE, "d2")
    publish(cms, twin, foreign_links.files(cms, PRIVATE, "f1"))
    settle(pair)
    foreign_links.make_public(atlas, twin)
    for did in (D, Did("atlas", "f"), twin):
        learn(atlas, withdrawals.statement(did, "", is_finished=True))
    assert (len(listed(atlas)), states(atlas)) == (3, {"d": "S", "d2": "P"})


def test_only_the_home_lists_a_withdrawal(sqlite_pair):
    pair = atlas, cms = world(sqlite_pair, "f1, PUBLIC"), sqlite_pair[1]
    withdraw(atlas, F1)
    settle(pair)
    assert (listed(atlas), listed(cms)) == ({F1}, set())
