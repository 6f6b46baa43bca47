"""Tests the withdrawal of data that the node has yet to share (R7.10)."""

from __future__ import annotations

import pytest
from rucio.db.sqla.constants import DIDType

from nsync.core.namespace.keys import Did
from nsync.curation import withdrawn_data
from nsync.errors import ConfigError
from tests.support.bridge.taking_back import audited, publish, taking
from tests.support.databases.instances import settle

SHARED, PRIVATE = "atlas", "atlas.private"


@pytest.fixture
def pair(either_pair):
    atlas, cms = either_pair
    settle([atlas, cms])
    return atlas, cms


def record(at, scope, name, count=2):
    files = [Did(scope, f"{name}--{number}") for number in range(count)]
    at.add_files(scope, [file.name for file in files])
    publish(at, Did(scope, name), files)
    return Did(scope, name), files


@pytest.mark.parametrize(("scope", "count"), [(SHARED, 2), (SHARED, 300), (PRIVATE, 2)])
def test_unsent_records_reach_no_log_until_the_undo(pair, scope, count):
    atlas, cms = pair
    record(atlas, scope, "other", 1)
    audited(pair)
    frames = atlas.frames()
    (first, files), (second, _) = record(atlas, scope, "a", count), record(atlas, scope, "b")
    taking(atlas, first, second).withdraw("", with_content=True)
    audited(pair)
    assert (cms.names(scope), atlas.frames()) == ({"other", "other--0"}, frames)
    with atlas.bridge.database.reading() as tx:
        assert [report.did for report in withdrawn_data.report(tx, 0)] == [first, second]

    taking(atlas, first).undo()
    settle(pair)
    names = {file.name for file in files}
    assert (cms.names(scope), cms.children(*first.names)) == ({"other", "other--0", "a", *names}, names)
    assert len(cms.query("SELECT 1 FROM replicas")) == count + 1


@pytest.mark.parametrize("scope", [SHARED, PRIVATE])
@pytest.mark.parametrize("together", [True, False])
@pytest.mark.sample("True-atlas", "False-atlas.private")
def test_a_file_that_was_named_does_not_return_with_its_record(pair, scope, together):
    atlas, cms = pair
    dataset, (secret, harmless) = record(atlas, scope, "a")
    for dids in [(dataset, secret)] if together else [(dataset,), (secret,)]:
        taking(atlas, *dids).withdraw("", with_content=True)
    taking(atlas, dataset).undo()
    audited(pair)
    assert cms.names(scope) == {dataset.name, harmless.name}


def test_the_newest_file_of_a_shared_draft_stays_at_home(pair):
    atlas, cms = pair
    draft = Did(SHARED, "draft")
    atlas.add_did(*draft.names)
    for name in ("old", "new"):
        settle(pair)
        atlas.add_files(SHARED, [name])
        atlas.attach(*draft.names, [(SHARED, name)])
    taking(atlas, draft).withdraw("", with_content=True)
    audited(pair)
    assert cms.names(SHARED) == set()
    assert cms.query("SELECT name FROM nsync_did WHERE name IN ('old', 'new')") == [("old",)]
    taking(atlas, draft).undo()
    settle(pair)
    assert cms.children(*draft.names) == {"old", "new"}


def test_a_refused_withdrawal_holds_nothing_back(pair):
    atlas, cms = pair
    dataset, _ = record(atlas, SHARED, "a")
    atlas.add_files(PRIVATE, ["private"])
    with pytest.raises(ConfigError, match="nothing to withdraw"):
        taking(atlas, dataset, Did(PRIVATE, "private")).withdraw("", with_content=True)
    with pytest.raises(ConfigError, match="one line"):
        taking(atlas, dataset).withdraw("two\nlines", with_content=True)
    settle(pair)
    assert cms.names(SHARED) == {"a", "a--0", "a--1"}


@pytest.mark.parametrize("scope", [SHARED, PRIVATE])
def test_no_waiting_change_is_signed_of_anything_that_one_command_withdraws(pair, scope):
    atlas, cms = pair
    (first, _), second, part = record(atlas, scope, "a"), Did(scope, "b"), Did(scope, "part")
    atlas.add_did(*part.names)
    publish(atlas, second, [part], DIDType.CONTAINER)
    settle(pair)
    atlas.add_files(scope, ["secret"])
    atlas.attach(*part.names, [(scope, "secret")])
    atlas.edit("UPDATE dids SET campaign = 'a person' WHERE name IN ('a--0', 'b', 'part')")
    taking(atlas, first, second).withdraw("", with_content=True)
    audited(pair)
    with cms.bridge.database.reading() as tx:
        stated = str(tx.catalogue.about([Did(scope, name) for name in ("a--0", "b", "part")]))
        assert not tx.catalogue.about([Did(scope, "secret")])[Did(scope, "secret")].claims
    assert (cms.names(scope), "campaign" in stated) == (set(), False)
    taking(atlas, first, second).undo()
    settle(pair)
    assert (cms.children(*part.names), cms.children(*first.names)) == ({"secret"}, {"a--0", "a--1"})
