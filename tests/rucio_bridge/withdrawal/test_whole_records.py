"""Tests that a record is taken back with its own content, and with nothing else (R7.10)."""

from __future__ import annotations

import pytest
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.core.namespace.canonical_json import written
from nsync.core.namespace.keys import Attribute, Did
from nsync.core.namespace.ops import Assert
from nsync.curation import withdrawn_data
from nsync.curation.taking_back import TakingBack
from nsync.errors import ConfigError
from nsync.instance.dialogue import Dialogue
from tests.support.bridge.deleting import advice_in, delete
from tests.support.bridge.kept_copies import deleted, mirror
from tests.support.bridge.restoring import machines as machines
from tests.support.bridge.taking_back import audited, publish, taking
from tests.support.databases.instances import settle
from tests.support.databases.stored_pairs import stored_pair

C, D, E, OWN, COMMON, OPEN, OLD = (Did("atlas", name) for name in ("c", "d", "e", "own", "common", "open", "d--old"))
ALL = {"c", "d", "e", "own", "common", "open", "d--old"}


@stored_pair()
def pair(pair):
    """In a shared scope, the record c has the dataset d. One of its files is also in e, one is open
    data itself, and one was replaced."""
    atlas, cms = pair
    atlas.add_files("atlas", [file.name for file in (OWN, COMMON, OPEN, OLD)])
    atlas.add_did(*D.names)
    atlas.attach(*D.names, [file.names for file in (OWN, COMMON, OPEN, OLD)])
    atlas.detach(*D.names, [OLD.names])
    atlas.add_open_data(*OPEN.names)
    atlas.set_open_data(*OPEN.names, OpenDataDIDState.PUBLIC)
    publish(atlas, C, [D], DIDType.CONTAINER)
    publish(atlas, E, [COMMON])
    settle([atlas, cms])


@pytest.mark.parametrize("links_max", [pytest.param(1000, marks=pytest.mark.long), 1], ids=["whole", "in parts"])
def test_own_content_leaves_and_returns_with_its_record(pair, links_max):
    atlas, cms = pair
    atlas.bridge.publisher.links_max = links_max
    publish(cms, Did("cms", "theirs"), [OWN])  # this link passes no state
    settle(pair)
    record, needed = taking(atlas, C), {COMMON: "is also in atlas:e", OPEN: "is open data itself"}
    record.withdraw("", with_content=False)
    assert record.staying() == needed | dict.fromkeys((D, OWN, OLD), "is shared by its scope")
    record.withdraw("", with_content=True)
    audited(pair)
    assert (record.staying(), cms.names("atlas") - {"own"}, OWN in cms.catalogue()) == (
        needed,
        {"e", "common", "open"},
        False,
    )
    for instance, listing in ((atlas, lambda tx: withdrawn_data.report(tx, 0)), (cms, withdrawn_data.of_others)):
        with instance.bridge.database.reading() as tx:
            assert [report.did for report in listing(tx)] == [C]
    record.undo()
    settle(pair)
    assert (cms.names("atlas"), cms.children(*C.names), cms.children(*D.names)) == (
        ALL,
        {"d"},
        {"own", "common", "open"},
    )
    assert len(cms.query("SELECT 1 FROM replicas")) == 4


def test_several_records_take_what_they_share_and_a_restored_home_undoes_one(pair, machines):
    atlas, cms = pair
    backup = machines.back_up(atlas)
    with pytest.raises(ConfigError, match="has no atlas:typo"):
        taking(atlas, C, Did("atlas", "typo")).withdraw("", with_content=True)
    assert C in atlas.catalogue()
    taking(atlas, C, E).withdraw("", with_content=True)
    taking(atlas, OWN).withdraw("", with_content=False)  # for its own sake too
    settle(pair)
    pair = again, _ = machines.start(backup, atlas), cms
    settle(pair)
    audited(pair)
    assert cms.names("atlas") == {"open"}
    again.set_open_data(*E.names, OpenDataDIDState.PUBLIC)
    taking(again, E).undo()
    settle(pair)
    assert (cms.names("atlas"), cms.children(*E.names)) == ({"open", "e", "common"}, {"common"})
    taking(again, C).undo()
    settle(pair)
    assert cms.names("atlas") == ALL - {"own"}


def test_the_reaper_gets_the_own_files_and_none_that_others_need(pair):
    atlas, _ = pair
    atlas.add_files("atlas", ["7-0f.d--old", "d--saved"])
    atlas.attach(*D.names, [("atlas", "7-0f.d--old"), ("atlas", "d--saved")])
    atlas.detach(*D.names, [("atlas", "d--saved")])
    mirror(atlas, C, locked=False)  # the only rule of the files that stay
    locked, record = mirror(atlas, OWN), taking(atlas, C)
    with pytest.raises(ConfigError, match="--state suspended atlas:c"):
        record.confirm_deletion()
    atlas.set_open_data(*C.names, OpenDataDIDState.SUSPENDED)
    confirmed = record.confirm_deletion()
    record.withdraw("", with_content=True)
    done = record.delete_files(confirmed)
    assert (done.replicas, done.kept_by, deleted(atlas)) == (2, [locked], {"d--old", "7-0f.d--old"})
    atlas.edit("UPDATE rules SET locked = false")
    told = Warnings()
    TakingBack(atlas.bridge, [C], told).confirm_deletion()
    assert "atlas:d is not deleted" in told.text, "the reaper detaches a dataset that has lost a file"
    record = taking(atlas, C, D)
    done = record.delete_files(record.confirm_deletion())
    assert (done.replicas, done.kept_by, deleted(atlas)) == (1, [], {"own"})
    assert sorted(atlas.query("SELECT name, lock_cnt FROM replicas")) == [("common", 1), ("d--saved", 0), ("open", 1)]


def test_a_private_draft_is_deleted_and_its_name_stays_private(pair, caplog):
    atlas, _ = pair
    draft = Did("atlas.private", "draft")
    atlas.add_files(draft.scope, ["f"])
    atlas.add_did(*draft.names)
    atlas.add_open_data(*draft.names)
    atlas.attach(*draft.names, [(draft.scope, "f"), OWN.names])
    atlas.detach(*draft.names, [OWN.names])
    atlas.work()
    record, frames = taking(atlas, draft), atlas.frames()
    confirmed = record.confirm_deletion()
    record.withdraw("private", with_content=True)
    record.delete_files(confirmed)
    assert "the reason stays" not in caplog.text
    assert record.staying() == {OWN: "was detached from atlas.private:draft before"}
    assert (deleted(atlas), atlas.frames()) == ({"f"}, frames)


def test_a_moved_doi_stays_with_the_successor_also_at_a_holder(pair):
    atlas, cms = pair
    atlas.set_open_data(*E.names, doi="10.5072/e")
    settle(pair)
    mirror(cms, E)
    taking(atlas, E).withdraw("", with_content=False)
    settle(pair)
    atlas.edit("DELETE FROM dids_opendata_doi")
    atlas.publish_dataset("atlas", "next", doi="10.5072/e")
    for step in (lambda: None, taking(atlas, E).undo):
        step()
        settle(pair)
        assert [at.query("SELECT name FROM dids_opendata_doi") for at in pair] == [[("next",)]] * 2
    assert cms.conflicts() == {}


class Warnings(Dialogue):
    text = ""

    def warn(self, text):
        self.text += f"{text}\n"


@pytest.mark.parametrize("afterwards", ["nothing", "erased", "history emptied", "erased, history emptied"])
def test_a_file_that_was_detached_to_save_it_is_named_and_not_deleted(pair, afterwards):
    atlas, _ = pair
    record, secret, saved = (Did("atlas", name) for name in ("q", "q--secret", "q--saved"))
    atlas.add_files("atlas", [secret.name, saved.name])
    publish(atlas, record, [secret, saved])
    atlas.work()
    atlas.detach(*record.names, [saved.names])
    atlas.set_open_data(*record.names, OpenDataDIDState.SUSPENDED)
    if "erased" in afterwards:
        atlas.delete_did(*record.names)
    if "history emptied" in afterwards:
        atlas.edit("DELETE FROM contents_history")
    atlas.work()
    told = Warnings()
    confirmed = TakingBack(atlas.bridge, [record], told).confirm_deletion().choice.going
    assert confirmed == ({record} if "erased" in afterwards else {record, secret})
    assert ("atlas:q--secret is not deleted" in told.text) == (secret not in confirmed)
    assert "atlas:q--saved is not deleted" in told.text


def test_a_withdrawal_says_that_no_node_tells_the_peers(pair):
    told = Warnings()
    TakingBack(pair[0].bridge, [E], told).withdraw("", with_content=False)
    assert "no node is working" in told.text
    assert "document" not in told.text


@pytest.mark.parametrize(
    ("document", "advice"),
    [
        ({"_nsync": {"paths": {"common": "salary of a person.txt"}}}, "nsync upload --publish atlas:e"),
        ({"files": [{"uri": "root://eos.example.org//open/common"}]}, "'files'"),
    ],
)
def test_a_withdrawal_names_the_document_that_still_has_the_name_of_a_file(pair, document, advice):
    atlas, _ = pair
    atlas.detach(*E.names, [COMMON.names])
    atlas.work()
    atlas.publish(Assert(Attribute(E, "opendata_meta"), written(document)))
    told = Warnings()
    TakingBack(atlas.bridge, [COMMON], told).withdraw("", with_content=False)
    assert "document of atlas:e" in told.text
    assert advice in told.text


@pytest.mark.long
def test_a_typo_among_several_dids_says_that_none_is_withdrawn(pair):
    atlas, _ = pair
    with pytest.raises(ConfigError, match=r"none of the 2 DIDs is changed: .*atlas:typo"):
        taking(atlas, C, Did("atlas", "typo")).withdraw("", with_content=False)
    assert C in atlas.catalogue()


def test_the_deletion_of_an_attached_file_says_how_its_datasets_stay_whole(pair):
    atlas, _ = pair
    from_open = "rucio did content remove --from-did atlas:d atlas:common"
    from_closed = [
        "rucio did update --open atlas:e",
        "rucio did content remove --from-did atlas:e atlas:common",
        "rucio did update --close atlas:e",
    ]
    assert advice_in(delete(atlas, COMMON, "--reason", "a person").stderr) == [
        "nsync did withdraw '--reason=a person' --with-content atlas:common",
        from_open,
        *from_closed,
        "nsync did withdraw '--reason=a person' --delete-files atlas:common",
    ]
    for record in (C, E):
        atlas.set_open_data(*record.names, OpenDataDIDState.SUSPENDED)
    assert advice_in(delete(atlas, C, COMMON).stderr)[1:-1] == from_closed, "the other dataset is deleted too"


@pytest.mark.parametrize("state", [OpenDataDIDState.PUBLIC, OpenDataDIDState.SUSPENDED, None])
def test_a_deletion_erases_no_container_that_was_not_named(pair, state):
    atlas, _ = pair
    container, record, file = (Did("atlas", name) for name in ("all", "q", "q--f"))
    atlas.add_files("atlas", [file.name])
    publish(atlas, record, [file])
    atlas.add_did(*container.names, DIDType.CONTAINER)
    atlas.attach(*container.names, [record.names])
    atlas.set_open(*container.names, False)
    if state is not None:
        atlas.add_open_data(*container.names)
        atlas.set_open_data(*container.names, OpenDataDIDState.PUBLIC)
        atlas.set_open_data(*container.names, state)
    atlas.set_open_data(*record.names, OpenDataDIDState.SUSPENDED)
    taking_back = taking(atlas, record)
    with pytest.raises(ConfigError, match=r"--from-did atlas:all atlas:q &&\s+rucio did update --close atlas:all\n"):
        taking_back.confirm_deletion()

    atlas.set_open(*container.names, True)
    atlas.detach(*container.names, [record.names])
    atlas.set_open(*container.names, False)
    confirmed = taking_back.confirm_deletion()
    taking_back.withdraw("", with_content=True)
    taking_back.delete_files(confirmed)
    assert file.name in deleted(atlas)
    assert atlas.query("SELECT name FROM dids WHERE name IN ('all', 'q')") == [("all",)]


def test_the_upload_that_is_advised_for_a_suspended_record_does_not_publish(pair):
    atlas, _ = pair
    atlas.set_open_data(*E.names, OpenDataDIDState.SUSPENDED)
    atlas.detach(*E.names, [COMMON.names])
    atlas.work()
    atlas.publish(Assert(Attribute(E, "opendata_meta"), written({"_nsync": {"paths": {"common": "a person"}}})))
    told = Warnings()
    TakingBack(atlas.bridge, [COMMON], told).withdraw("", with_content=False)
    assert f"nsync upload --record {E}" in told.text
