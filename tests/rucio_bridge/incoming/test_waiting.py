"""Tests that a parked batch is not read until its cause changes, and is written then (R7.6)."""

from unittest.mock import patch

import pytest
from sqlalchemy import text

from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.rucio_bridge.incoming import joining
from nsync.rucio_bridge.node import retry_schedule
from nsync.rucio_bridge.status import parked
from nsync.store.sql import lock_waits
from tests.support.bridge.curating import set_meta, set_open_data
from tests.support.bridge.foreign_links import attach, collection, container, files, suspend
from tests.support.bridge.held_copies import hold
from tests.support.bridge.parking import accept, batches, left_by_a_pilot
from tests.support.bridge.storage import add_rse, protocol
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import settle

S = "atlas"
D, TOP = Did(S, "d"), Did(S, "top")
REFUSE = "CREATE TRIGGER no BEFORE INSERT ON dids WHEN NEW.name = 'd.f1' BEGIN SELECT RAISE(ABORT, 'no'); END"


@pytest.fixture
def reads():
    """Provides a function that returns the batches whose facts were read since its last call."""
    names, real = set(), parked.in_batch

    def in_batch(session, batch):
        for part in real(session, batch):
            names.add(batch)
            yield part

    with patch.object(parked, "in_batch", in_batch):
        yield lambda: {names.pop() for _ in range(len(names))}


def retry(at, after_ms=0):
    at.bridge.retry_parked(at.now_ms + after_ms)


def outdated(at):
    return {name for (name,) in at.query("SELECT name FROM nsync_outdated")}


def take_a_name(atlas, cms, name="d"):
    cms.add_files(S, [f"{name}.f1"], size=7)
    left_by_a_pilot(cms, f"{name}.f1")
    atlas.publish_dataset(S, name)
    return lambda: cms.delete_replicas(S, [f"{name}.f1"])


def take_the_doi(atlas, cms):
    cms.add_did("cms.private", "draft")
    cms.add_open_data("cms.private", "draft")
    set_open_data(cms, Did("cms.private", "draft"), doi="10.1234/a")
    atlas.publish_dataset(S, "d", doi="10.1234/a")
    return lambda: set_open_data(cms, Did("cms.private", "draft"), doi="10.1234/b")


def erase_the_parent(atlas, cms):
    container(atlas, Did(S, "gone"), [collection(atlas, Did(S, "old"), files(atlas, S, "old.f"))])
    settle([atlas, cms])
    cms.delete_did(S, "gone")
    atlas.publish_dataset(S, "d")
    atlas.attach(S, "gone", [D.names])

    def follow_the_advice():
        assert any("'nsync diff --repair'" in reason for reason in cms.parked().values())
        cms.bridge.repair_drift(None, cms.now_ms)

    return follow_the_advice


@pytest.mark.parametrize("obstruct", [take_a_name, take_the_doi, erase_the_parent])
@pytest.mark.sample("take_a_name")
def test_rounds_and_small_changes_check_only_the_cause(either_pair, reads, obstruct):
    atlas, cms = pair = either_pair
    mend = obstruct(atlas, cms)
    settle(pair)
    (batch,) = reads()
    for change in (
        lambda: set_meta(atlas, Did(S, "d.f0"), {"campaign": "later"}),
        lambda: container(atlas, TOP, [D]),
        lambda: withdraw(atlas, Did(S, "d.f2")),
        lambda: suspend(atlas, D),
    ):
        change()
        settle(pair)
        retry(cms, 10**9)
        assert batch in batches(cms).keys() - reads()
    assert outdated(cms) - {"gone"} == {"top", "d", "d.f0", "d.f1"}
    assert cms.names(S).isdisjoint({"top", "d", "d.f0"})

    mend()
    retry(cms)
    assert (cms.parked(), outdated(cms)) == ({}, set())
    assert (cms.children(*TOP.names), cms.children(*D.names)) == ({"d"}, {"d.f0", "d.f1"})
    assert cms.query("SELECT name FROM dids WHERE campaign = 'later'") == [("d.f0",)]
    assert cms.query("SELECT name FROM dids_opendata WHERE state = 'S'") == [("d",)]


def test_a_removal_of_the_cause_or_of_a_waiting_link_acts_at_once(sqlite_pair):
    atlas, cms = pair = sqlite_pair
    container(atlas, TOP, [collection(atlas, Did(S, "old"), files(atlas, S, "old.f"))])
    settle(pair)
    take_a_name(atlas, cms)
    settle(pair)
    for change, is_outdated in ((atlas.attach, True), (atlas.detach, False)):
        change(*TOP.names, [D.names])
        settle(pair)
        assert ("top" in outdated(cms)) == is_outdated
    atlas.delete_replicas(S, ["d.f1"])
    settle(pair)
    assert cms.children(*D.names) == {"d.f0", "d.f2"}
    assert cms.query("SELECT bytes FROM dids WHERE name = 'd.f1'") == [(7,)]


@pytest.mark.parametrize("first", "de")
def test_a_change_that_needs_two_batches_lets_neither_wait_for_the_other(sqlite_pair, first):
    atlas, cms = pair = sqlite_pair
    mends = {}
    for name in "de":
        mends[name] = take_a_name(atlas, cms, name)
        settle(pair)
    add_rse(atlas, protocol("davs"), name="SECOND")
    settle(pair)
    hold(atlas, "SECOND", ["d.f0", "e.f0"], S)
    atlas.edit("UPDATE dids SET campaign = 'both'")
    container(atlas, TOP, [D, Did(S, "e")])
    settle(pair)
    retry(cms)

    mends.pop(first)()
    retry(cms)
    assert cms.names(S) & {"top", "d", "e"} == {first}
    assert len(cms.query("SELECT * FROM replicas WHERE name LIKE '_.f0'")) == 2
    assert outdated(cms) & {"top", first} == {"top"}
    atlas.detach(*TOP.names, [(S, *mends)])
    settle(pair)
    retry(cms)
    assert cms.children(*TOP.names) == {first}
    assert "top" not in outdated(cms)


def test_later_content_is_written_in_one_transaction_with_its_parked_dataset(sqlite_pair):
    atlas, cms = pair = sqlite_pair
    cms.add_files(S, ["f"], size=7)
    left_by_a_pilot(cms, "f")
    collection(atlas, D, files(atlas, S, "f"))
    settle(pair)
    attach(atlas, D, files(atlas, S, "later"))
    settle(pair)
    (facts,) = batches(cms).values()
    assert {D, Did(S, "later")} <= facts


def test_hiding_spares_the_local_did_that_has_the_name(sqlite_pair):
    atlas, cms = pair = sqlite_pair
    cms.add_did(S, "d.f1")
    atlas.publish_dataset(S, "d")
    settle(pair)
    with pytest.raises(ConfigError, match="local DID"):
        cms.bridge.hide(Did(S, "d.f1"), cms.now_ms)
    assert cms.query("SELECT did_type FROM dids WHERE name = 'd.f1'") == [("D",)]


def test_a_doi_that_the_same_change_frees_blocks_nothing(sqlite_pair):
    atlas, cms = pair = sqlite_pair
    atlas.publish_dataset(S, "e", files=1)
    settle(pair)
    set_open_data(cms, Did(S, "e"), doi="10.1234/a")
    atlas.publish_dataset(S, "d", doi="10.1234/a")
    settle(pair)
    assert D in cms.parked()
    set_open_data(atlas, Did(S, "e"), doi="10.1234/b")
    set_meta(atlas, D, {"campaign": "later"})
    settle(pair)
    retry(cms)
    assert not cms.parked()


@pytest.mark.postgres
@pytest.mark.parametrize("has_misfit", [False, True])
def test_a_suspension_is_written_once_its_row_is_free(prepared_postgresql, tmp_path, monkeypatch, reads, has_misfit):
    monkeypatch.setattr(lock_waits, "LONG_WAIT_S", 0.1)
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        atlas.publish_dataset(S, "d")
        settle([atlas, cms])
        if has_misfit:
            take_a_name(atlas, cms, "e")
        set_meta(atlas, D, {"campaign": "first"})
        if has_misfit:
            settle([atlas, cms])
        with cms.session() as user:
            user.execute(text("SELECT FROM dids JOIN dids_opendata USING (scope, name) FOR UPDATE"))
            suspend(atlas, D)
            settle([atlas, cms])
            retry(cms)
            reads()
            set_meta(atlas, D, {"campaign": "second"})
            settle([atlas, cms])
            retry(cms)
            assert not reads()
        retry(cms)
        rows = cms.query("SELECT CAST(state AS TEXT), campaign FROM dids JOIN dids_opendata USING (scope, name)")
        assert rows == [("S", None if has_misfit else "second")]


@pytest.fixture
def failed(federation, monkeypatch, reads):
    """Provides the members after an error has parked a batch that counts as large."""
    atlas, cms = pair = federation[:2]
    monkeypatch.setattr(joining, "SMALL_FACTS_MAX", 0)
    monkeypatch.setattr(retry_schedule, "PAUSE_MS", 10**9)
    cms.edit(REFUSE)
    atlas.publish_dataset(S, "d")
    settle(pair)
    retry(cms)
    assert reads()
    return pair


def test_a_batch_whose_cause_cannot_be_checked_pauses_up_to_the_limit(failed, reads):
    atlas, cms = failed
    set_meta(atlas, D, {"campaign": "later"})
    settle(failed)
    cms.edit("DROP TRIGGER no")
    retry(cms, retry_schedule.PAUSE_MS_MAX // 2)
    assert not reads()
    retry(cms, retry_schedule.PAUSE_MS_MAX)
    assert cms.query("SELECT name FROM dids WHERE campaign = 'later'") == [("d",)]


@pytest.mark.parametrize("act", ["removal", "command"])
def test_a_removal_and_a_command_end_the_pause(failed, act):
    atlas, cms = failed
    if act == "removal":
        atlas.delete_replicas(S, ["d.f1"])
        settle(failed)
    else:
        cms.edit("DROP TRIGGER no")
        accept(cms, *batches(cms))
    assert cms.children(*D.names) == atlas.children(*D.names)


def test_leftovers_pause_until_their_use_ends(sqlite_pair, monkeypatch, reads):
    atlas, cms = pair = sqlite_pair
    monkeypatch.setattr(joining, "SMALL_FACTS_MAX", 0)
    (file,) = files(atlas, S, "f")
    settle(pair)
    collection(cms, Did("cms.private", "mine"), [file])
    withdraw(atlas, file)
    settle(pair)
    for is_tried in (True, False):
        retry(cms)
        assert bool(reads()) == is_tried
    cms.detach("cms.private", "mine", [file.names])
    retry(cms)
    assert not cms.names(S)


def test_a_change_of_a_hidden_dataset_does_not_read_its_links(sqlite_pair, reads):
    atlas, cms = pair = sqlite_pair
    atlas.publish_dataset(S, "d")
    settle(pair)
    cms.bridge.hide(D, cms.now_ms)
    set_meta(atlas, D, {"campaign": "later"})
    container(atlas, TOP, [D])
    settle(pair)
    assert not any(name.startswith("hidden") for name in reads())
    assert cms.names(S) & {"top", "d"} == {"top"}
    cms.bridge.unhide(D)
    retry(cms)
    assert cms.rows() == atlas.rows()
